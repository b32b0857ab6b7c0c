"""All cases in the order in which they run. Those that commit or invalidate plans come last."""

from tests.history import (
    cases_consumers,
    cases_direct,
    cases_entries,
    cases_messages,
    cases_models,
    cases_raft,
    cases_triggers,
)

CASES = [
    *cases_models.CASES,
    *cases_entries.CASES,
    *cases_raft.CASES,
    *cases_messages.READS,
    *cases_consumers.READS,
    *cases_messages.WRITES,
    *cases_consumers.WRITES,
    *cases_direct.CASES,
    *cases_triggers.CASES,
]
