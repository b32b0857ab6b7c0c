"""Keep autovacuum away from `nodes` while a transaction loads the first fleet.

Autovacuum would count the new pages but not their uncommitted rows. The planner then rates all indexes that contain
`node_id` alike, and may scan a whole index for each foreign key check. Adding 50,000 routes then took over 30 s.
"""

from mesh_storage.postgres.statement import Statement

MANY_NODES = 1000

# Citus would also take the lock on every worker, where a refusal aborts the transaction.
SHOULD_DEFER_AUTOVACUUM = Statement(
    f"""
    SELECT true FROM pg_class WHERE oid = CAST('nodes' AS regclass) AND reltuples < {MANY_NODES}
    AND has_language_privilege('plpgsql', 'USAGE') AND NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'citus')
    """
)
# The lock blocks neither reads nor writes. It only protects a plan, so it is not worth a wait or an error.
DEFER_AUTOVACUUM = Statement(
    """
    DO $$ BEGIN
        LOCK TABLE nodes IN SHARE UPDATE EXCLUSIVE MODE NOWAIT;
    EXCEPTION WHEN lock_not_available OR insufficient_privilege THEN NULL;
    END $$
    """
)
