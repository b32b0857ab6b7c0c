"""Keep autovacuum away from `nodes` while a transaction loads the first fleet.

Autovacuum would count the new pages but not their uncommitted rows. The planner then rates all indexes that contain
`node_id` alike, and may scan a whole index for each foreign key check. Adding 50,000 routes then took over 30 s.
"""

from mesh_storage.postgres.statement import Statement

MANY_NODES = 1000

# The lock blocks neither reads nor writes. It only protects a plan, so it is not worth a wait or an error.
# Citus would also take it on every worker, where a refusal aborts the transaction.
DEFER_AUTOVACUUM = Statement(
    f"""
    DO $$ BEGIN
        IF (SELECT reltuples < {MANY_NODES} FROM pg_class WHERE oid = CAST('nodes' AS regclass))
        AND NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'citus') THEN
            LOCK TABLE nodes IN SHARE UPDATE EXCLUSIVE MODE NOWAIT;
        END IF;
    EXCEPTION WHEN lock_not_available OR insufficient_privilege THEN NULL;
    END $$
    """
)
