"""Print the objects that a release's models need but that are missing or too narrow in the database.

Empty output means that the release is compatible.
"""

import math
import os
from typing import Any

import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from mesh_storage.models import Base


def is_used(item: Any, _name: str | None, kind: str, reflected: bool, compared: Any) -> bool:
    """Exclude objects that are not in the models, and indexes that cannot be compared."""
    if kind == "index" and item.info.get("not_reflected"):
        return False
    return not reflected or compared is not None


def has_more_room(difference: Any) -> bool:
    """Return whether the only difference is a string column that is wider than the release needs."""
    return isinstance(difference, list) and all(
        change == "modify_type"
        and isinstance(reflected, sqlalchemy.String)
        and isinstance(needed, sqlalchemy.String)
        and (reflected.length or math.inf) >= (needed.length or math.inf)
        for change, *_, reflected, needed in difference
    )


url = sqlalchemy.make_url(os.environ["MESH_STORAGE_URL"]).set(drivername="postgresql+psycopg")
with sqlalchemy.create_engine(url).connect() as connection:
    # Without the last option, the release takes this for an application, and skips the library's tables.
    options = {"include_object": is_used, "compare_type": True, "compares_mesh_storage": True}
    for difference in compare_metadata(MigrationContext.configure(connection, opts=options), Base.metadata):
        if not has_more_room(difference):
            print(difference)
