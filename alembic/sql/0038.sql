-- The statements of revision 0038, each below the name of its part. Never edit this file after its release.
--
-- A call that Citus delegates to a worker does not have the planner settings of the coordinator's session.

-- part: upgrade
DO $do$
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY['mesh_worker_send', 'mesh_worker_claim', 'mesh_worker_ack', 'mesh_worker_poll'] LOOP
        CONTINUE WHEN pg_catalog.to_regproc(name) IS NULL;
        EXECUTE pg_catalog.format(
            'ALTER FUNCTION %I SET enable_seqscan = off SET enable_sort = off SET enable_incremental_sort = off '
            'SET jit = off', name
        );
    END LOOP;
END $do$
