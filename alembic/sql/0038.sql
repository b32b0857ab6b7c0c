-- The statements of revision 0038, each below the name of its part. Never edit this file after its release.
--
-- A call that Citus delegates to a worker takes no lock on the coordinator, which is the only place where several of
-- its maintenance functions block writes. The functions that write therefore lose their distribution argument, and run
-- on the coordinator. This also protects the previous release.

-- part: functions
DO $do$
BEGIN
    IF pg_catalog.to_regproc('mesh_worker_poll') IS NULL THEN
        RETURN;
    END IF;
    PERFORM pg_catalog.set_config('citus.multi_shard_modify_mode', 'sequential', true);

    -- A delegated call does not have the planner settings of the coordinator's session.
    ALTER FUNCTION mesh_worker_poll SET enable_seqscan = off SET enable_sort = off SET enable_incremental_sort = off;

    -- A standby may have missed numbers that the workers have stored. They are all below the time in microseconds, so
    -- the first draw after a start or a promotion advances the sequence to that time, as the triggers do.
    EXECUTE format($create$
        CREATE OR REPLACE FUNCTION mesh_delivery_numbers(amount integer) RETURNS bigint[]
        LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS %L
    $create$, format($body$
        DECLARE
            lowest bigint := 1000000 * extract(
                epoch FROM least(greatest(pg_postmaster_start_time(), pg_last_xact_replay_timestamp()), now())
            );
        BEGIN
            IF NOT has_table_privilege(coalesce(nullif(current_setting('role'), 'none'), session_user), %1$L, 'INSERT') THEN
                RAISE insufficient_privilege USING MESSAGE = 'permission denied for table mesh_deliveries';
            END IF;
            WHILE coalesce(pg_sequence_last_value(%2$L), 0) < lowest LOOP
                IF NOT pg_try_advisory_xact_lock(7882833614896788845) THEN
                    PERFORM pg_sleep(0.001);
                ELSIF coalesce(pg_sequence_last_value(%2$L), 0) < lowest THEN
                    PERFORM setval(%2$L, (1000000 * extract(epoch FROM clock_timestamp()))::bigint);
                END IF;
            END LOOP;
            RETURN ARRAY(SELECT nextval(%2$L) FROM generate_series(1, least(amount, 10000)));
        END
    $body$, quote_ident(current_schema()) || '.mesh_deliveries', pg_get_serial_sequence('mesh_deliveries', 'seq')));

    -- A result is listed only if its token is not older than its message, which a worker's faster clock may have dated.
    EXECUTE replace(
        pg_get_functiondef('mesh_worker_claim'::regproc), 'token + 1, first_token)',
        'token + 1, first_token, (extract(epoch FROM message.created_at) * 1000000)::bigint + 1)'
    );

    PERFORM create_distributed_function(name::regproc::oid::regprocedure)
    FROM unnest(ARRAY['mesh_worker_write_states', 'mesh_worker_send', 'mesh_worker_claim', 'mesh_worker_ack']) AS name;
END $do$

-- part: guard
DO $do$
DECLARE
    namespace text := pg_catalog.quote_ident(pg_catalog.current_schema());
BEGIN
    IF pg_catalog.to_regproc(namespace || '.mesh_guard_shards') IS NULL THEN
        RETURN;
    END IF;
    PERFORM pg_catalog.set_config('citus.multi_shard_modify_mode', 'sequential', true);

    -- This extends the guard of revision 0036. It reads the distributed table, so that LOCK TABLE blocks direct writes.
    -- It also fails while a clone is registered, because a promotion takes no lock on any worker.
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
            IF of_states THEN
                PERFORM FROM %1$s WHERE false;
            ELSE
                PERFORM FROM %2$s WHERE false;
            END IF;
            IF EXISTS (SELECT FROM pg_dist_node WHERE noderole = 'unavailable') THEN
                RAISE serialization_failure USING MESSAGE = 'a clone may be promoted';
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
END $do$

-- part: commit
DO $do$
BEGIN
    IF pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NULL THEN
        RETURN;
    END IF;
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = 'mesh_consensus_log_stale'::regclass) THEN
        RETURN;
    END IF;
    PERFORM pg_catalog.set_config('citus.multi_shard_modify_mode', 'sequential', true);

    -- Citus commits a single worker before the coordinator, unless the transaction has also modified one of Citus's
    -- local tables. A DELETE of no row counts. It runs as the owner, so that atomicity depends on no privilege.
    EXECUTE format(
        'CREATE OR REPLACE FUNCTION mesh_require_two_phases() RETURNS void LANGUAGE plpgsql SECURITY DEFINER '
        'SET search_path = pg_catalog, pg_temp AS %L',
        format($body$BEGIN EXECUTE $$DELETE FROM %I.mesh_consensus_log_stale WHERE ctid = '(0,0)'$$; END$body$, current_schema())
    );
    GRANT EXECUTE ON FUNCTION mesh_require_two_phases() TO PUBLIC;
END $do$

-- part: downgrade
DO $do$
BEGIN
    DROP FUNCTION IF EXISTS mesh_require_two_phases;
END $do$
