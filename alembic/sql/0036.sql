-- The statements of revision 0036, each below the name of its part. Never edit this file after its release.
--
-- A transaction that writes directly to a worker's shards calls `mesh_guard_shards` first. Citus takes a shard's
-- metadata lock exclusively before it completes a move or a split, and holds it until the worker's metadata has
-- changed. A shard that is local under the share lock therefore stays local until the commit.
--
-- Only a table's owner may take that lock, so the function runs as the owner. It takes only the share lock, and only
-- for a role that could get the same lock by writing through Citus.

-- part: upgrade
DO $do$
DECLARE
    namespace text := pg_catalog.quote_ident(pg_catalog.current_schema());
    is_new boolean := pg_catalog.to_regproc(namespace || '.mesh_guard_shards') IS NULL;
BEGIN
    IF pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NULL THEN
        RETURN;
    END IF;
    IF 2 > (
        SELECT count(*) FROM pg_catalog.pg_dist_partition
        WHERE partmethod = 'h' AND logicalrelid IN ('mesh_messages'::regclass, 'mesh_node_state'::regclass)
    ) THEN
        RETURN;
    END IF;
    PERFORM pg_catalog.set_config('citus.multi_shard_modify_mode', 'sequential', true);

    -- For a client, a worker's address may lead to another cluster with the same shard ids. A worker may also have
    -- another version of Citus, or another default role. A client therefore compares this text with the coordinator's.
    IF pg_catalog.to_regproc(namespace || '.mesh_session_identity') IS NULL THEN
        EXECUTE format(
            'CREATE FUNCTION mesh_session_identity() RETURNS text LANGUAGE sql STABLE AS %L',
            format($body$
                SELECT concat_ws(
                    ' ', %L, split_part(current_setting('citus.version'), '.', 1),
                    coalesce(nullif(current_setting('role'), 'none'), session_user)
                )
            $body$, gen_random_uuid())
        );
        GRANT EXECUTE ON FUNCTION mesh_session_identity() TO PUBLIC;
    END IF;

    -- `shards` has the shard to which the caller will write each of the `names`. They are shards of the node states or
    -- of the deliveries, whose lock also covers the colocated tables. A shard's range never changes, so it can be
    -- checked before the lock. Its placement needs a snapshot from after the lock.
    EXECUTE format($create$
        CREATE OR REPLACE FUNCTION mesh_guard_shards(of_states boolean, names varchar[], shards bigint[])
        RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS %L
    $create$, format($body$
        DECLARE
            target regclass := CASE WHEN of_states THEN %L::regclass ELSE %L::regclass END;
            shard bigint;
        BEGIN
            IF NOT has_table_privilege(
                coalesce(nullif(current_setting('role'), 'none'), session_user), target, 'INSERT, UPDATE, DELETE'
            ) THEN
                RAISE insufficient_privilege USING MESSAGE = 'permission denied for table ' || target;
            END IF;
            FOR place IN 1 .. cardinality(names) LOOP
                IF (get_shard_id_for_distribution_column(target, names[place]) = shards[place]) IS NOT TRUE THEN
                    RAISE serialization_failure USING MESSAGE = 'a row belongs to another shard';
                END IF;
                CONTINUE WHEN shard = shards[place];
                -- Mode 5 is the share lock. Unlike PERFORM, an assignment does not start the executor.
                shard := CASE WHEN lock_shard_metadata(5, ARRAY[shards[place]]) IS NOT NULL THEN shards[place] END;
                PERFORM FROM pg_dist_placement
                WHERE shardid = shard AND groupid = (SELECT groupid FROM pg_dist_local_group);
                IF NOT FOUND OR current_setting('transaction_isolation') <> 'read committed' THEN
                    RAISE serialization_failure USING MESSAGE = 'a shard may have left this worker';
                END IF;
            END LOOP;
        END
    $body$, namespace || '.mesh_node_state', namespace || '.mesh_deliveries'));
    IF is_new THEN
        GRANT EXECUTE ON FUNCTION mesh_guard_shards(boolean, varchar[], bigint[]) TO PUBLIC;
    END IF;
END $do$

-- part: downgrade
DO $do$
BEGIN
    IF pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NULL THEN
        RETURN;
    END IF;
    PERFORM pg_catalog.set_config('citus.multi_shard_modify_mode', 'sequential', true);
    DROP FUNCTION IF EXISTS mesh_guard_shards, mesh_session_identity;
    IF EXISTS (
        SELECT FROM pg_catalog.pg_dist_partition WHERE partmethod = 'h' AND logicalrelid = 'mesh_outcomes'::regclass
    ) THEN
        PERFORM undistribute_table('mesh_outcomes');
        PERFORM citus_add_local_table_to_metadata('mesh_outcomes');
    END IF;
END $do$
