"""Complete `Base.metadata.drop_all`, which knows only the tables that have a model."""

from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa

from mesh_storage.models.table_names import COMMITS, GO_TABLES, LOG_TABLES, REVISION_TABLE, VERSION_TABLE


def drop_revision(_metadata: sa.MetaData, connection: sa.Connection, tables: Sequence[sa.Table], **_: Any) -> None:
    """Drop the recorded revision and the change log together with the library's tables.

    Otherwise, an upgrade would find nothing to do, and `open` would accept the tables of a later `create_all`, which
    lack the triggers that row versions depend on.
    """
    if {table.fullname for table in tables}.issuperset(GO_TABLES):
        names = ", ".join((*LOG_TABLES, COMMITS, REVISION_TABLE, VERSION_TABLE))
        # If `nodes` is still there, the tables were dropped in another schema.
        drop = f"IF to_regclass('nodes') IS NULL THEN DROP TABLE IF EXISTS {names}; END IF"
        connection.execute(sa.text(f"DO $$ BEGIN {drop}; END $$"))
