"""SQL statements that delete old messages and their results, in steps of a bounded size."""

from __future__ import annotations

from mesh_storage._mapping.validation import INT64_MAX
from mesh_storage._postgres.index_access import as_filter
from mesh_storage._postgres.statement import Statement, StatementVariants

_OLD = """
    FROM mesh_messages AS m WHERE timestamp < :before AND (timestamp, id) >= (:timestamp, :id)
    AND (:receiver IS NOT NULL OR id <> :id)
"""
_IS_YOUNG = ":result_age IS NOT NULL AND settled_at > (SELECT now() - :result_age)"
# `steps` has a row for each result, or one for a message without results. A CTE is evaluated on demand, so the limit on
# these rows also ends the scan of `old`. A message is deleted in the step that finds no more of its results.
# The results of a kept message count toward that limit too, because the search for a young one may have read them all.
_PURGE_ON_SERVER = f"""
    WITH old AS MATERIALIZED (SELECT ctid AS place, timestamp, id, queued {_OLD} ORDER BY timestamp, id LIMIT :step),
    steps AS MATERIALIZED (
        SELECT free.timestamp, free.id, locked.place, CASE WHEN NOT is_kept THEN o.result_place END AS result_place,
            CASE WHEN NOT is_kept THEN o.receiver END AS receiver
        FROM (
            SELECT *, EXISTS (SELECT FROM mesh_outcomes WHERE message_id = old.id AND {_IS_YOUNG} OFFSET 0) AS is_kept
            FROM old
            WHERE (SELECT true FROM mesh_deliveries WHERE message_id = old.id ORDER BY receiver LIMIT 1) IS NULL
            LIMIT :limit
        ) AS free LEFT JOIN LATERAL (
            SELECT ctid AS place, id FROM mesh_messages WHERE ctid = free.place AND queued = free.queued AND NOT is_kept
            FOR UPDATE SKIP LOCKED
        ) AS locked ON true LEFT JOIN LATERAL (
            SELECT ctid AS result_place, receiver FROM mesh_outcomes
            WHERE message_id = CASE WHEN is_kept THEN free.id ELSE locked.id END
            AND receiver > CASE WHEN free.id = :id THEN :receiver ELSE '' END
            ORDER BY receiver LIMIT :step
        ) AS o ON true LIMIT :step
    ),
    cut AS MATERIALIZED (SELECT timestamp, id, receiver FROM steps OFFSET :step - 1),
    finished AS MATERIALIZED (
        SELECT DISTINCT timestamp, id, place FROM steps
        WHERE id IS DISTINCT FROM (SELECT id FROM cut WHERE receiver IS NOT NULL)
    ),
    deleted AS (DELETE FROM mesh_messages WHERE ctid = ANY(ARRAY(SELECT place FROM finished)) RETURNING 1),
    forgotten AS (DELETE FROM mesh_outcomes WHERE ctid = ANY(ARRAY(SELECT result_place FROM steps)))
    SELECT (SELECT count(*) FROM deleted), (SELECT count(*) FROM finished), next.* FROM (SELECT) AS always LEFT JOIN (
        SELECT * FROM cut
        UNION ALL (SELECT timestamp, id, NULL FROM finished ORDER BY timestamp, id OFFSET :limit - 1)
        UNION ALL (SELECT timestamp, id, NULL FROM old OFFSET :step - 1)
        LIMIT 1
    ) AS next ON true
"""
# Here, a message has at most one result. However, thousands of messages may have the same position, so a step that
# reaches its limit is continued at its last message, and not after it.
_PURGE_ON_SHARDS = f"""
    WITH edge AS MATERIALIZED (SELECT timestamp, id {_OLD} ORDER BY timestamp, id OFFSET :step - 1 LIMIT 1),
    old AS MATERIALIZED (
        SELECT id, timestamp, to_node, queued {_OLD}
        AND timestamp <= coalesce((SELECT timestamp FROM edge), {INT64_MAX})
        AND ((timestamp, id) > ((SELECT timestamp FROM edge), (SELECT id FROM edge))) IS NOT TRUE
        AND NOT EXISTS (SELECT FROM mesh_deliveries AS d WHERE d.receiver = m.to_node AND d.message_id = m.id OFFSET 0)
        ORDER BY timestamp, id LIMIT :limit
    ),
    kept AS MATERIALIZED (
        SELECT DISTINCT message_id FROM mesh_outcomes WHERE message_id = ANY(ARRAY(SELECT id FROM old)) AND {_IS_YOUNG}
    ),
    deleted AS (
        DELETE FROM mesh_messages WHERE id = ANY(ARRAY(SELECT id FROM old EXCEPT SELECT message_id FROM kept))
        AND {as_filter("(id, to_node, queued) IN (SELECT id, to_node, queued FROM old)")} RETURNING id, to_node
    ),
    forgotten AS (
        DELETE FROM mesh_outcomes WHERE message_id = ANY(ARRAY(SELECT id FROM deleted))
        AND {as_filter("(message_id, receiver) IN (SELECT id, to_node FROM deleted)")}
    )
    SELECT (SELECT count(*) FROM deleted), (SELECT count(*) FROM old), next.* FROM (SELECT) AS always LEFT JOIN (
        (SELECT timestamp, id, (SELECT '' FROM deleted LIMIT 1) FROM old ORDER BY timestamp, id OFFSET :limit - 1)
        UNION ALL SELECT timestamp, id, NULL FROM edge LIMIT 1
    ) AS next ON true
"""


def _build_purge(sql: str) -> Statement:
    return Statement(
        sql,
        before="bigint",
        timestamp="bigint",
        id="text",
        receiver="text",
        step="int",
        limit="int",
        result_age="interval",
    )


PURGE = StatementVariants(single_server=_build_purge(_PURGE_ON_SERVER), distributed=_build_purge(_PURGE_ON_SHARDS))
"""SQL statements that delete old messages and their results, in steps of a bounded size.

A step examines at most `:step` messages after a `MessagePosition`. It deletes the first `:limit` of those that have no
delivery, and at most `:step` results. It returns the number of messages that it deleted, the number that it tried to
delete, and the next position, whose columns are NULL at the end.

A message is kept if it has a result younger than `:result_age`, which may be NULL.

A message that was queued after the snapshot is not deleted, because PostgreSQL rechecks `queued` once it has the lock.
"""
