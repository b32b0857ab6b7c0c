"""The pause between the polls that notifications cause."""

import pytest

from mesh_storage._features.queue.poll_pacing import INTERVAL_S, PollPacing


@pytest.mark.parametrize(
    ("is_distributed", "waiters", "expected"), [(False, 5000, 0), (True, 5000, INTERVAL_S), (True, 10, 0.001)]
)
def test_idle_process_pauses_only_on_citus_and_by_its_number_of_waits(is_distributed, waiters, expected):
    pacing = PollPacing()
    if is_distributed:
        pacing.mark_distributed()
    pacing.adjust_pause(0.001, waiters)
    assert pacing.pause == pytest.approx(expected)
