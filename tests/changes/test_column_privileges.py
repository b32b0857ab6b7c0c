"""A role may have only column privileges on the change log, which do not cover the system column `xmin`."""

import pytest

from mesh_storage import CompactedError
from tests.support import both_apis, roles
from tests.support.processes import eventually
from tests.support.schema_helpers import execute

pytestmark = [both_apis.without_pooler, pytest.mark.one_server]


def restrict(url, service, columns):
    service_url = service.url(url)
    execute(url, f"REVOKE SELECT ON mesh_changes, mesh_changes_epoch FROM {roles.NAME}")
    execute(url, f"GRANT SELECT ({columns}) ON mesh_changes TO {roles.NAME}")
    execute(url, f"GRANT SELECT (id, epoch, compacted) ON mesh_changes_epoch TO {roles.NAME}")
    return service_url


def test_role_that_cannot_read_keys_maintains_the_log(open_storage, mesh_storage_url, service):
    with open_storage(restrict(mesh_storage_url, service, "xid, number, changed_at")) as storage:
        storage.state.put("k", b"")
        assert eventually(lambda: storage.maintain(changes_older_than=0).changes)


def test_role_with_column_privileges_follows_changes(open_storage, mesh_storage_url, service, redis_url):
    with open_storage(restrict(mesh_storage_url, service, "xid, number, changed_at, aggregate, key")) as storage:
        with storage.begin() as uow:
            cursor = uow.changes.cursor()
        storage.state.put("k", b"1")
        assert [change.key for change in next(storage.watch("state", after=cursor)).changes] == ["k"]
        assert storage.cached(redis_url).state.get("k").value == b"1"

        assert eventually(lambda: storage.maintain(changes_older_than=0).changes)
        with storage.begin() as uow, pytest.raises(CompactedError):
            uow.changes.since(cursor, ["state"])
