"""The SQL of the Raft store: a log, and the state of its group in a row of its own.

Every change of a log also changes the row of its group, from the version that the statement has seen. So of two writers
at once one changes nothing, also if it has waited for the other: PostgreSQL then looks at the new row again, but not at
the log (manual, 13.2.1).

A log has no gaps, so its ends are those in the row as long as there is an entry at each and none beyond. Where the Go
service or an earlier release has written since, they are looked up, and the next writer corrects the row.
"""

from __future__ import annotations

import re

from mesh_storage.postgres.statement import Identity, Parameters, Statement
from mesh_storage.raft.types import StoredState
from mesh_storage.tables import validation
from mesh_storage.tables.sql import CLOCK_TIMESTAMP

_TYPES = {
    **dict.fromkeys(("group", "vote", "text"), "text"),
    **dict.fromkeys(("snapshot", "content"), "bytea"),
    "terms": "bigint[]",
    "texts": "text[]",
    "data": "bytea[]",
}
_LAST = validation.INT64_MAX
_NAMES = StoredState._fields[1:-1]
_STATE = ", ".join(_NAMES)
STEP = 1_000
"""Compacted entries that one transaction deletes at most, beside appends that wait for the same disk."""
_ENTRY = "log.term, log.index, log.entry, log.created_at, log.data"
# Of a log whose commit index is unknown nothing was compacted: what was before it is gone.
_COMPACTED = "CASE WHEN commit_index > 0 THEN snapshot_index ELSE 0 END"
_NEWEST = "FROM mesh_consensus_state WHERE group_name = :group ORDER BY version DESC LIMIT 1"
# The version is compared with a subquery, not with a joined row: so it is a condition of the index, beside which a long
# transaction may keep many earlier versions.
_UPDATE = "UPDATE mesh_consensus_state AS state SET version = state.version + 1,"


def _statement(sql: str) -> Statement:
    """Return a statement whose parameters are numbers, except for those in `_TYPES`."""
    types = dict.fromkeys(re.findall(r"(?<!:):(\w+)", sql), "bigint") | _TYPES
    statement = Statement(sql, planned_by_length=False, **types)
    statement.may_write = _may_write
    return statement


def _may_write(parameters: Parameters, identity: Identity) -> bool:
    """Return whether a statement with these parameters may write a log entry."""
    _, index = identity
    first = parameters.get("start", parameters.get("index", parameters.get("previous_index", -1) + 1))
    return bool(first <= index <= parameters.get("end", index))


LOCK = _statement(f"SELECT version {_NEWEST} FOR UPDATE")
"""Keeps other writers of the group out until the transaction ends; selects nothing if there is no such group yet."""
CREATE = _statement(
    """
    WITH made AS (
        INSERT INTO mesh_consensus_groups (group_name) VALUES (:group) ON CONFLICT DO NOTHING RETURNING group_name
    )
    INSERT INTO mesh_consensus_state (group_name, version) SELECT group_name, generate_series(0, 1) FROM made
    """
)
"""Creates a group with two rows, of which the first never changes. Since PostgreSQL then expects several, it takes the
newest one by the index, rather than sort all versions that a long transaction keeps."""
ALL_GROUPS = _statement("SELECT '' UNION SELECT group_name FROM mesh_consensus_groups ORDER BY 1")
SAVE = _statement(
    f"{_UPDATE} {', '.join(f'{name} = :{name}' for name in _NAMES)} WHERE group_name = :group AND version = :version"
)
SNAPSHOT = _statement(
    """
    SELECT snapshot_index, snapshot_term, snapshot FROM mesh_consensus_groups
    WHERE group_name = :group AND snapshot IS NOT NULL
    """
)
KEEP_SNAPSHOT = _statement(
    f"""
    UPDATE mesh_consensus_groups SET snapshot_index = :index, snapshot_term = :term, snapshot = :snapshot,
        installed_at = {CLOCK_TIMESTAMP}
    WHERE group_name = :group
    """
)


class Log:
    """The statements for one table of logs."""

    def __init__(self, table: str, *, shared: bool) -> None:
        """Build the statements; a shared table has the logs of several groups."""
        self._table, self._shared = table, shared
        self._mine = "log.group_name = :group AND " if shared else ""
        self._column, self._name = ("group_name, ", ":group, ") if shared else ("", "")
        self._entries = entries = f"FROM {table} AS log WHERE {self._mine}log.index"
        kept = f"coalesce((SELECT {_COMPACTED} {_NEWEST}), 0)"
        self.state = self._state()
        """Selects a `StoredState`, as it is whoever has written the log."""
        self.find = _statement(f"SELECT {_ENTRY} {entries} = :index AND log.index > {kept}")
        self.term = _statement(f"SELECT log.term {entries} = :index AND log.index > {kept}")
        self.count = _statement(f"SELECT count(*) {entries} > {kept}")
        between = f"BETWEEN :start AND :end AND log.index > {kept}"
        self.range = _statement(f"SELECT {_ENTRY} {entries} {between} ORDER BY log.index")
        self.range_within = self._range_within(between)
        self.delete = _statement(f"DELETE {entries} BETWEEN :start AND :end")
        self.sweep = _statement(
            f"DELETE {entries} = ANY(ARRAY(SELECT log.index {entries} <= :end ORDER BY log.index LIMIT :limit))"
        )
        """Deletes the first entries up to an index."""
        self.clean = self._clean()
        self.verify = self._verify()
        self.extend = self._extend(
            ":previous_index", ":new_first_term", ":new_last_index", ":new_last_term", self._append("0")
        )
        self.extend_by_one = self._extend(":index - 1", ":term", ":index", ":term", self._append_one())
        """The same for a single entry, without arrays."""
        self.follow = self._follow()

    @property
    def _is_known(self) -> str:
        """The condition that the ends of the log are those in the row."""
        return f"""CASE WHEN last_index = 0
            THEN (SELECT log.index {self._entries} > last_index ORDER BY log.index LIMIT 1) IS NULL
            ELSE {self._term(f"least(last_index, {_LAST - 1}) + 1")} IS NULL AND (
                last_index = snapshot_index OR {self._term("last_index")} IS NOT DISTINCT FROM last_term
                AND (commit_index > 0 OR snapshot_index = 0 OR {self._term("snapshot_index")} IS NULL)
                AND (commit_index > 0 OR {self._term("snapshot_index + 1")} IS NOT NULL)
            ) END"""

    def _term(self, index: str) -> str:
        """Return the term of an entry, NULL if there is none.

        With EXISTS in its place, PostgreSQL may read the whole log into a hash table, for a single look.
        """
        return f"(SELECT log.term {self._entries} = {index})"

    def _state(self) -> Statement:
        return _statement(
            f"""
            WITH stored AS MATERIALIZED (
                SELECT * FROM (
                    (SELECT version, {_STATE} {_NEWEST}) UNION ALL SELECT -1, 0, NULL, 0, 0, 0, 0, 0
                ) AS found ORDER BY version DESC LIMIT 1
            ),
            known AS MATERIALIZED (SELECT *, {_COMPACTED} AS compacted, {self._is_known} AS is_known FROM stored),
            found AS (
                SELECT version, term, vote, commit_index,
                    CASE WHEN is_known OR compacted > 0 THEN snapshot_index ELSE coalesce(first_found - 1, 0)
                        END AS snapshot_index,
                    CASE WHEN is_known OR compacted > 0 THEN snapshot_term WHEN coalesce(first_found, 1) = 1 THEN 0
                        END AS snapshot_term,
                    CASE WHEN is_known THEN last_index ELSE coalesce(last_found, compacted) END AS last_index,
                    CASE WHEN is_known THEN last_term WHEN last_found IS NULL AND compacted > 0 THEN snapshot_term
                        ELSE coalesce(term_found, 0) END AS last_term,
                    is_known
                FROM known LEFT JOIN LATERAL (
                    SELECT log.index {self._entries} > compacted AND NOT is_known ORDER BY log.index LIMIT 1
                ) AS first (first_found) ON true LEFT JOIN LATERAL (
                    SELECT log.index, log.term {self._entries} > compacted AND NOT is_known
                    ORDER BY log.index DESC LIMIT 1
                ) AS last (last_found, term_found) ON true
            )
            SELECT version, greatest(term, last_term), CASE WHEN term >= last_term THEN vote END, commit_index,
                snapshot_index, snapshot_term, last_index, last_term, is_known
            FROM found
            """
        )

    def _range_within(self, between: str) -> Statement:
        """Return the statement that selects the entries of a range with up to so many bytes, but at least one."""
        size = "coalesce(octet_length(log.data), octet_length(log.entry::text))"
        return _statement(
            f"""
            WITH RECURSIVE taken (index, bytes) AS (
                (SELECT log.index, {size}::bigint {self._entries} {between} ORDER BY log.index LIMIT 1)
                UNION ALL
                SELECT log.index, taken.bytes + {size} FROM taken JOIN {self._table} AS log
                ON {self._mine}log.index = taken.index + 1 AND log.index <= :end AND taken.bytes + {size} <= :max_bytes
            )
            SELECT {_ENTRY} FROM taken JOIN {self._table} AS log ON {self._mine}log.index = taken.index
            ORDER BY log.index
            """
        )

    def _clean(self) -> Statement:
        """Return the statement that deletes some of what was compacted, of all groups in the table."""
        same = "log.group_name = state.group_name AND " if self._shared else ""
        return _statement(
            f"""
            DELETE FROM {self._table} WHERE ctid = ANY(ARRAY(
                SELECT old.ctid FROM mesh_consensus_state AS state CROSS JOIN LATERAL (
                    SELECT log.ctid FROM {self._table} AS log
                    WHERE {same}log.index <= state.snapshot_index ORDER BY log.index LIMIT :limit
                ) AS old
                WHERE state.commit_index > 0 AND state.group_name {">" if self._shared else "="} '' LIMIT :limit
            ))
            """
        )

    def _verify(self) -> Statement:
        """Return the statement that selects what is wrong with a log: a name, the index, and two numbers about it."""
        return _statement(
            f"""
            WITH head AS MATERIALIZED (
                SELECT {_COMPACTED} AS compacted, snapshot_term, commit_index {_NEWEST}
            ),
            entries (index, term) AS (
                SELECT compacted, snapshot_term FROM head WHERE compacted > 0 OR commit_index > 0
                UNION ALL SELECT log.index, log.term {self._entries} > coalesce((SELECT compacted FROM head), 0)
            ),
            pairs AS (
                SELECT index, term, lag(index) OVER by_index AS index_before, lag(term) OVER by_index AS term_before
                FROM entries WINDOW by_index AS (ORDER BY index)
            )
            SELECT * FROM (
                SELECT 'gap' AS name, index, index_before AS found, 0 AS expected FROM pairs
                WHERE index > index_before + 1
                UNION ALL SELECT 'falling term', index, term, term_before FROM pairs WHERE term < term_before
                UNION ALL SELECT 'lost entry', last + 1, last, commit_index
                FROM head, (SELECT max(index) FROM entries) AS ends (last) WHERE last < commit_index
                UNION ALL SELECT 'lost boundary', groups.snapshot_index, compacted, 0
                FROM head JOIN mesh_consensus_groups AS groups ON group_name = :group
                WHERE groups.snapshot_index > compacted
                UNION ALL SELECT 'lost state', 0, 0, 0 FROM mesh_consensus_groups
                WHERE group_name = :group AND NOT EXISTS (SELECT FROM head)
            ) AS wrong ORDER BY index, name LIMIT :limit
            """
        )

    def _extend(self, previous_index: str, first_term: str, last_index: str, last_term: str, added: str) -> Statement:
        """Return the statement that appends entries behind the last one, if the row has the ends of the log."""
        return _statement(
            f"""
            WITH head AS MATERIALIZED (SELECT *, {self._is_known} AS is_known {_NEWEST}),
            saved AS (
                {_UPDATE} last_index = {last_index}, last_term = {last_term},
                    term = greatest(state.term, {last_term}),
                    vote = CASE WHEN state.term >= {last_term} THEN state.vote END
                FROM head WHERE is_known AND state.group_name = :group AND state.version = (SELECT version FROM head)
                AND head.last_index = {previous_index} AND head.last_term <= {first_term}
                RETURNING 1
            ),
            added AS ({added})
            SELECT now() FROM saved
            """
        )

    def _follow(self) -> Statement:
        """Return the statement that does what a leader asks of a follower (Raft, 5.3).

        It selects whether the row was as expected, whether that is allowed, whether the previous entry is there, the
        first index with an entry of another term, and the state. `:previous_index` is compared first with the last
        index, which is where a leader mostly goes on.
        """
        entries = self._entries
        return _statement(
            f"""
            WITH head AS MATERIALIZED (SELECT *, {self._is_known} AS is_known {_NEWEST}),
            compared AS MATERIALIZED (
                SELECT head.*, CASE
                    WHEN :previous_index = last_index THEN :previous_term = last_term
                    WHEN :previous_index < snapshot_index THEN true
                    WHEN :previous_index = snapshot_index THEN coalesce(:previous_term = snapshot_term, true)
                    ELSE {self._term(":previous_index")} IS NOT DISTINCT FROM :previous_term
                END AS follows, (
                    SELECT min(:previous_index + given.number)
                    FROM unnest(:terms) WITH ORDINALITY AS given (term, number)
                    WHERE :previous_index + given.number BETWEEN snapshot_index AND last_index
                    AND CASE WHEN :previous_index + given.number = snapshot_index THEN given.term <> snapshot_term
                        ELSE {self._term(":previous_index + given.number")} IS DISTINCT FROM given.term END
                ) AS cut_from
                FROM head
            ),
            plan AS MATERIALIZED (
                SELECT *, is_known AND :leader_term >= term AND follows
                        AND coalesce(cut_from > greatest(commit_index, snapshot_index), true) AS is_allowed,
                    :new_last_index > coalesce(cut_from - 1, last_index) AS grows,
                    greatest(commit_index, least(:commit_index, :new_last_index)) AS new_commit_index
                FROM compared
            ),
            saved AS (
                {_UPDATE} term = :leader_term, vote = CASE WHEN :leader_term = plan.term THEN plan.vote END,
                    commit_index = new_commit_index,
                    last_index = CASE WHEN grows THEN :new_last_index ELSE plan.last_index END,
                    last_term = CASE WHEN grows THEN :new_last_term ELSE plan.last_term END
                FROM plan WHERE is_allowed AND state.group_name = :group AND state.version = (SELECT version FROM head)
                AND (grows OR :leader_term > plan.term OR new_commit_index > plan.commit_index)
                RETURNING state.version, {", ".join(f"state.{name}" for name in _NAMES)}
            ),
            cut AS (
                DELETE {entries} BETWEEN (SELECT cut_from FROM plan) AND (SELECT last_index FROM plan)
                AND EXISTS (SELECT FROM saved) RETURNING 1
            ),
            added AS (
                {self._append("(SELECT coalesce(cut_from - 1, last_index) FROM plan)")}
                AND (SELECT count(*) FROM cut) >= 0
            )
            SELECT true, true, true, NULL, saved.* FROM saved
            UNION ALL
            SELECT is_known AND NOT (
                    is_allowed AND (grows OR :leader_term > term OR new_commit_index > commit_index)
                ), is_allowed, follows, cut_from, version, {_STATE}
            FROM plan WHERE NOT EXISTS (SELECT FROM saved)
            """
        )

    def _append_one(self) -> str:
        """Return the INSERT of one entry, if the state was saved."""
        return f"""
                INSERT INTO {self._table} ({self._column}term, index, entry, data)
                SELECT {self._name}:term, :index, (:text)::jsonb, :content WHERE EXISTS (SELECT FROM saved)
        """

    def _append(self, behind: str) -> str:
        """Return the INSERT of the given entries behind an index, if the state was saved."""
        return f"""
                INSERT INTO {self._table} ({self._column}term, index, entry, data)
                SELECT {self._name}given.term, :previous_index + given.number, given.entry::jsonb, given.data
                FROM unnest(:terms, :texts, :data) WITH ORDINALITY AS given (term, entry, data, number)
                WHERE :previous_index + given.number > {behind} AND EXISTS (SELECT FROM saved)
        """


SEED = Log("mesh_consensus_log", shared=False)
"""The log of the group "", which others write too."""
GROUPS = Log("mesh_consensus_entries", shared=True)
"""The logs of all other groups."""
