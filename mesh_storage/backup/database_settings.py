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
    refused: list[str] = []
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
        if not is_empty:
            left_out.append(described)
        elif (error := _store(connection, setting[0])) is not None:
            is_role_missing = bool(role) and isinstance(error, psycopg.errors.UndefinedObject)
            (left_out if is_role_missing else refused).append(described)
    if refused:
        # A value may be a secret, so the message only says where to find it.
        raise ConfigurationError(
            f"this role cannot store these settings of the backup's database here: {', '.join(refused)}; {UNCHANGED}. "
            "Restore as a superuser, or first let one run their statements, which are at the top of the output of "
            "`pg_restore --create --schema-only --file=- BACKUP/dump`"
        )
    if left_out:
        logger.warning(
            "the backup's database had settings that this one lacks: %s; set them with ALTER DATABASE or ALTER ROLE",
            ", ".join(left_out),
            extra={"event": "restore", "left_out": left_out},
        )
    return in_session


def _store(connection: Driver, statement: bytes) -> psycopg.Error | None:
    """Store one setting, or return the reason why the server has refused it."""
    try:
        with connection.transaction():
            connection.execute(dump_script.rename_database(statement, connection.info.dbname))
    except (psycopg.ProgrammingError, psycopg.DataError) as error:
        return error
    return None
