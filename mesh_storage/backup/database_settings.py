"""Apply the backup's `ALTER DATABASE` settings to the target, which may have another name."""

import logging
import re

import psycopg

from mesh_storage.backup import dump_script
from mesh_storage.backup.dump_script import Entry
from mesh_storage.backup.overwriting import UNCHANGED
from mesh_storage.errors import ConfigurationError
from mesh_storage.schema.sql_helpers import Driver, rows

logger = logging.getLogger("mesh_storage")

_AFFECTS_VALUES = re.compile(r"timezone|datestyle|intervalstyle|default_text_search_config|lc_(?!messages).*|.*\..*")
"""The settings on which the result of a check, a generated column or a materialized view may depend."""
_OWN_SETTINGS = """
    SELECT coalesce((SELECT rolname::text FROM pg_roles WHERE oid = setrole), ''), lower(split_part(setting, '=', 1))
    FROM pg_db_role_setting, unnest(setconfig) AS setting
    WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
"""


def apply(connection: Driver, entry: Entry, *, is_empty: bool, is_trial: bool) -> list[bytes]:
    """Store the settings for which the target has no value of its own, and return SQL that sets them in this session.

    Only an empty database gets them, because other applications may be using any other one.
    """
    own = {*rows(connection, _OWN_SETTINGS)}
    left_out: list[str] = []
    in_session: list[bytes] = []
    for setting in dump_script.DATABASE_SETTING.finditer(entry.sql):
        (role,) = dump_script.split_identifiers((setting["role"] or b"").decode()) or [""]
        name = ".".join(dump_script.split_identifiers(setting["name"].decode())).lower()
        if (role, name) in own:
            continue
        described = f"{name} of the role {role}" if role else name
        if not role and _AFFECTS_VALUES.fullmatch(name) and is_empty:
            in_session.append(setting["assignment"])
        if is_trial:
            continue
        if not is_empty or not _store(connection, setting[0], described, is_of_role=bool(role)):
            left_out.append(described)
    if left_out:
        logger.warning(
            "the backup's database had settings that this one lacks: %s; set them with ALTER DATABASE or ALTER ROLE",
            ", ".join(left_out),
            extra={"event": "restore", "left_out": left_out},
        )
    return in_session


def _store(connection: Driver, statement: bytes, described: str, *, is_of_role: bool) -> bool:
    """Store one setting, or return False if its role is missing."""
    try:
        with connection.transaction():
            connection.execute(dump_script.rename_database(statement, connection.info.dbname))
    except (psycopg.ProgrammingError, psycopg.DataError) as error:
        if is_of_role and isinstance(error, psycopg.errors.UndefinedObject):
            return False
        raise ConfigurationError(
            f"the backup's database has the setting {described}, which this role cannot set here (SQLSTATE "
            f"{error.sqlstate}); {UNCHANGED}. Restore as a superuser, or first give it a value with ALTER DATABASE or "
            "ALTER ROLE IN DATABASE",
            sqlstate=error.sqlstate,
        ) from error
    return True
