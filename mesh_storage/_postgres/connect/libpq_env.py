"""Keep libpq's environment variables from redirecting the bundled server's connections, or changing the date style."""

import functools
import os
import re
from collections.abc import Collection, Mapping
from typing import Any

from psycopg import pq

from mesh_storage.errors import ConfigurationError

_OTHER_DATE_STYLE = re.compile("german|postgres|sql", re.IGNORECASE)
# These variables identify the user and locate executables, libraries, time zones, certificates and Kerberos tickets.
_NEEDED = (
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "LANG",
    "LANGUAGE",
    "TZ",
    "TZDIR",
    "TMPDIR",
    "ICU_DATA",
    "LOCPATH",
)
_NEEDED_ON_WINDOWS = ("SYSTEMROOT", "APPDATA", "USERPROFILE", "TEMP", "TMP")
NEEDED_KINDS = ("LC_", "LD_", "DYLD_", "SSL_CERT_", "OPENSSL_", "KRB5", "NSS_WRAPPER_")
# These parameters cannot be disabled with an empty string, so they get explicit values. For an empty string, libpq
# would either use that string as the value or read one of the user's files.
_NEUTRAL = {
    "connect_timeout": "0",
    "gssencmode": "disable",
    "max_protocol_version": "3.0",
    "min_protocol_version": "3.0",
    "passfile": f"{os.devnull}/none",
    "sslcertmode": "disable",
    "sslmode": "disable",
}


@functools.cache
def neutral_parameters() -> Mapping[str, str]:
    """Return a default value for each libpq parameter, to override the parameter's environment variable.

    An explicit parameter overrides the corresponding environment variable and the service file. `service` is omitted
    because it has no value that means "no service". `password` is omitted because the bundled server never requests a
    password.
    """
    return {
        name: _NEUTRAL.get(name, (option.compiled or b"").decode())
        for option in pq.Conninfo.get_defaults()
        if option.envvar and (name := option.keyword.decode()) not in ("service", "password")
    }


def overrides_environment(arguments: Mapping[str, Any], *, besides: Collection[str] = ()) -> bool:
    """Return whether the connection arguments override all libpq environment variables.

    The connection arguments of the bundled server always override them.
    """
    return neutral_parameters().keys() <= {*arguments, *besides}


def for_programs() -> dict[str, str]:
    """Return the environment for PostgreSQL binaries, without application secrets or libpq variables."""
    needed = (*_NEEDED, *_NEEDED_ON_WINDOWS)
    return {name: value for name, value in os.environ.items() if name in needed or name.startswith(NEEDED_KINDS)}


def check_date_style() -> None:
    """Reject a `PGDATESTYLE` that is not ISO. libpq sends it after the connection options, so it would prevail."""
    if _OTHER_DATE_STYLE.search(os.environ.get("PGDATESTYLE", "")):
        raise ConfigurationError(
            "invalid setting 'PGDATESTYLE': the library needs ISO dates; unset it, or set it to ISO"
        )
