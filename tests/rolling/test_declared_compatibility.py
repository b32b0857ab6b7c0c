"""What each revision declares: the oldest release that goes on working, which must be out by then."""

from __future__ import annotations

from itertools import pairwise

import pytest

from mesh_storage import schema
from mesh_storage.schema.migrations import compatibility
from tests.rolling.conftest import HEAD


@pytest.mark.parametrize("revision", schema.revisions())
def test_the_newest_release_goes_on_working(revision: str) -> None:
    oldest = compatibility.oldest_release(revision)
    assert oldest in schema.revisions(), f"revision {revision} must say which release is the oldest that works on it"
    assert oldest <= min(revision, HEAD), (
        f"revision {revision} needs the release of {oldest}, which is not out: the newest one is of {HEAD}. First add "
        "what is new, and take away what is old after a release that does without it"
    )


def test_what_ended_the_work_of_a_release_is_not_undone_by_a_later_revision() -> None:
    declared = [compatibility.oldest_release(revision) for revision in schema.revisions()]
    assert all(former <= later for former, later in pairwise(declared))


@pytest.mark.parametrize("revision", schema.revisions())
def test_a_downgrade_that_drops_tables_or_columns_says_what_is_lost(revision: str) -> None:
    exceptions = getattr(compatibility.module(revision), "DOWNGRADE_EXCEPTIONS", {})
    if {"ban-drop-table", "ban-drop-column"} & {*exceptions}:
        assert compatibility.lost_by_downgrade(revision)
