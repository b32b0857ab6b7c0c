"""The reset after a use of `uow.session` clears the state of the server session."""

import pytest
from sqlalchemy import text

from tests.support import both_apis
from tests.support.both_apis import without_pooler

open_storage = both_apis.open_storage  # Shared fixture

pytestmark = without_pooler


@pytest.fixture
def single(open_storage, mesh_storage_url):
    with open_storage(mesh_storage_url, pool_size=1) as storage:
        yield storage


@pytest.mark.parametrize("ending", ["commit", "rollback"])
@pytest.mark.parametrize(
    ("change", "is_changed"),
    [
        ("SET work_mem = '77MB'", "current_setting('work_mem') = '77MB'"),
        ("CREATE TEMPORARY TABLE leftover ()", "to_regclass('leftover') IS NOT NULL"),
        ("SELECT pg_advisory_lock(5)", "EXISTS (SELECT FROM pg_locks WHERE objid = 5 AND pid = pg_backend_pid())"),
        ("LISTEN leftover", "EXISTS (SELECT FROM pg_listening_channels())"),
    ],
)
def test_no_session_state_survives(single, change, is_changed, ending):
    with single.unit_of_work() as uow:
        uow.session.execute(text(change))
        getattr(uow, ending)()
    with single.begin() as uow:
        assert not uow.session.scalar(text(f"SELECT {is_changed}"))
