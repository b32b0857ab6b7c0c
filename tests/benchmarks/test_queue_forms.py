"""The comparison of the queue statements' forms keeps working when their parameters change."""

from benchmarks.queue_forms import measure


def test_each_form_finds_its_rows_and_is_rolled_back(storage):
    assert "ACK_ONE" in measure(storage, rounds=1)
    assert storage.messages.backlog().leased == 100
