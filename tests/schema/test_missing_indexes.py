"""`health` names the indexes that are missing, and `repair` builds them again."""

import pytest

from mesh_storage import MeshStorage, schema
from tests.support.schema_helpers import execute, rows

DEFINITIONS = "SELECT indexname, indexdef FROM pg_indexes WHERE schemaname = 'public' ORDER BY 1"
DROPPABLE = """
    SELECT indexrelid::regclass::text FROM pg_index JOIN pg_class ON pg_class.oid = indrelid
    WHERE relnamespace = 'public'::regnamespace AND relname !~ '^mesh_(changes|commits)'
    AND NOT EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid)
"""


@pytest.mark.one_server
def test_dropped_indexes_are_reported_and_rebuilt(mesh_storage_url):
    before = rows(mesh_storage_url, DEFINITIONS)
    names = sorted(name for (name,) in rows(mesh_storage_url, DROPPABLE))
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().missing_indexes == ()
        execute(mesh_storage_url, f"DROP INDEX {', '.join(names)}")
        health = storage.health()
        assert (health.ok, [*health.missing_indexes]) == (True, names)
        assert names[0] in health.advice[0]
        assert schema.repair(mesh_storage_url) == tuple(f"index {name}" for name in names)
        assert storage.health().advice == ()
    assert rows(mesh_storage_url, DEFINITIONS) == before
