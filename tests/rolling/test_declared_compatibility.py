"""Tests for the oldest compatible release that each revision declares, which must already be published."""

from itertools import pairwise

import pytest

from mesh_storage import schema
from mesh_storage.schema.migrations import compatibility
from tools.archives import PREVIOUS_HEAD


@pytest.mark.parametrize("revision", schema.revisions())
def test_every_revision_stays_compatible_with_latest_release(revision: str) -> None:
    oldest = compatibility.oldest_release(revision)
    assert oldest in schema.revisions(), f"revision {revision} must say which release is the oldest that works on it"
    assert oldest <= min(revision, PREVIOUS_HEAD), (
        f"revision {revision} needs the release of {oldest}, which is not out: the newest one is of {PREVIOUS_HEAD}. "
        "First add what is new, and take away what is old after a release that does without it"
    )


def test_oldest_compatible_release_never_decreases_across_revisions() -> None:
    declared = [compatibility.oldest_release(revision) for revision in schema.revisions()]
    assert all(former <= later for former, later in pairwise(declared))


@pytest.mark.parametrize("revision", schema.revisions())
def test_destructive_downgrades_declare_their_data_loss(revision: str) -> None:
    exceptions = getattr(compatibility.module(revision), "DOWNGRADE_EXCEPTIONS", {})
    if {"ban-drop-table", "ban-drop-column"} & {*exceptions}:
        assert hasattr(compatibility.module(revision), "LOST_BY_DOWNGRADE")
