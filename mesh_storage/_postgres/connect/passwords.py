"""Get the password of a new connection from `Settings.password_provider`."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from copy import copy
from typing import Any

from pydantic import SecretStr

from mesh_storage._redaction import Secret
from mesh_storage._util.clock import now
from mesh_storage._util.fork_safety import renew_after_fork
from mesh_storage.errors import UnavailableError
from mesh_storage.settings import PasswordProvider, required_arguments

SOURCE = "password_source"
"""The connection argument that holds a `PasswordSource`. It is not passed to libpq."""
_TOO_SLOW = (
    "password_provider did not return within connect_timeout or the call's timeout; let it cache the password, or "
    "raise the limit"
)
_DEFAULT_PORT = 5432
_FREE_FAILURES = 3
"""The number of consecutive failures after which calls are spaced out."""
_FIRST_PAUSE_S = 0.25
_MAX_PAUSE_S = 2.0
_MAX_PAUSE_IF_HANGING_S = 60.0
"""Each hanging call keeps a thread, but the calls must not stop, because the earlier ones may never return."""


class ProviderBackoff:
    """Spaces out the calls of a failing provider for one set of arguments."""

    def __init__(self) -> None:
        self.running: set[Future[Secret]] = set()
        self.error: UnavailableError | None = None
        self._failures = 0
        self._pause = 0.0
        self._paused_at = 0.0

    def call(self, start: Callable[[], Future[Secret]], seconds: float) -> Secret:
        """Start a call and wait for its result. During a pause, raise the previous error instead."""
        if (error := self.error) is not None and self._failures >= _FREE_FAILURES:
            pause = min(self._pause, _MAX_PAUSE_IF_HANGING_S if self.running else _MAX_PAUSE_S)
            if now() < self._paused_at + pause:
                raise copy(error) from error.__cause__
            self._paused_at = now()
            self._pause = 2 * pause or _FIRST_PAUSE_S
        fetching = start()
        self.running.add(fetching)
        fetching.add_done_callback(self._note_end)
        try:
            return fetching.result(seconds)
        except UnavailableError as failure:
            error = failure
        except TimeoutError:
            error = UnavailableError(_TOO_SLOW)
        self.error = error
        self._failures += 1
        raise error

    def _note_end(self, fetching: Future[Secret]) -> None:
        self.running.discard(fetching)
        if fetching.exception() is None:
            self.running.clear()  # The provider works, even if earlier calls never return.
            self.error = None
            self._failures = 0
            self._pause = 0.0


class PasswordSource:
    """Calls a password provider. It also hides the provider's `repr`, which may show credentials to error trackers."""

    def __init__(self, provider: PasswordProvider) -> None:
        self._provider = provider
        self._required = required_arguments(provider)
        self.backoffs = defaultdict[tuple[object, ...], ProviderBackoff](ProviderBackoff)
        """The state of the calls, by their arguments."""
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Forget the parent's calls, whose threads do not exist in a child, and would therefore never end."""
        self.backoffs.clear()

    @property
    def is_stalled(self) -> bool:
        """Whether a call is still running, or the latest one has failed."""
        return any(backoff.running or backoff.error for backoff in [*self.backoffs.values()])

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
