"""Get the password of a new connection from `Settings.password_provider`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import SecretStr

from mesh_storage.errors import UnavailableError
from mesh_storage.settings.password_provider import PasswordProvider, required_arguments
from mesh_storage.util.redaction import Secret

SOURCE = "password_source"
"""The connection argument that holds a `PasswordSource`. It is not passed to libpq."""
_DEFAULT_PORT = 5432


class PasswordSource:
    """Calls a password provider. It also hides the provider's `repr`, which may show credentials to error trackers."""

    def __init__(self, provider: PasswordProvider) -> None:
        self._provider = provider
        self._required = required_arguments(provider)

    def arguments_for(self, parameters: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments that the provider requires, given the connection parameters for one host."""
        available = {
            "host": parameters.get("host") or parameters.get("hostaddr"),
            "port": int(parameters.get("port") or _DEFAULT_PORT),
            "user": parameters.get("user"),
        }
        return {name: available[name] for name in self._required}

    def fetch(self, parameters: Mapping[str, Any]) -> Secret:
        """Call the provider, which may block.

        Raises:
            UnavailableError: The provider raised an exception, or returned something other than a password.
        """
        try:
            password = _as_password(self._provider(**self.arguments_for(parameters)))
        except Exception as error:
            # The provider's own message is left to the cause, because it may quote credentials.
            raise UnavailableError(
                f"password_provider raised {type(error).__name__}, so no connection was opened; see the cause"
            ) from error
        if password is None:
            raise UnavailableError("password_provider returned no password; it must return a str of valid text")
        return password


def _as_password(result: object) -> Secret | None:
    text = result.get_secret_value() if isinstance(result, SecretStr) else result
    if not isinstance(text, str) or any(character == "\0" or "\ud800" <= character <= "\udfff" for character in text):
        return None
    return Secret(text.rstrip("\r\n")) or None  # A token that was read from a file ends with a newline.
