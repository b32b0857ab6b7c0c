-- The statements of revision 0032, each below the name of its part. Never edit this file after its release.
--
-- Citus delegates a call of a `mesh_worker_` function to the worker that stores the name `anchor`. The functions write
-- through the distributed tables, so they also work on the coordinator, and for a row whose shard has moved.
--
-- They must not reuse a generic plan for those tables. Citus 13.2.2 adds about 40 KB to such a plan each time that it
-- runs on a local shard, which would exhaust a worker's memory within minutes.

-- part: upgrade
DO $do$
DECLARE
    previous_path text := pg_catalog.current_setting('search_path');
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
    PERFORM pg_catalog.set_config('search_path', pg_catalog.quote_ident(pg_catalog.current_schema()) || ', pg_temp', true);

    -- Services have no privilege on the sequence, and a worker's copy of it would number deliveries out of order.
    EXECUTE format($create$
        CREATE OR REPLACE FUNCTION mesh_delivery_numbers(amount integer) RETURNS bigint[]
        LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS %L
    $create$, format($body$
        BEGIN
            IF NOT has_table_privilege(coalesce(nullif(current_setting('role'), 'none'), session_user), %L, 'INSERT') THEN
                RAISE insufficient_privilege USING MESSAGE = 'permission denied for table mesh_deliveries';
            END IF;
            RETURN ARRAY(SELECT nextval(%L) FROM generate_series(1, least(amount, 10000)));
        END
    $body$, quote_ident(current_schema()) || '.mesh_deliveries', pg_get_serial_sequence('mesh_deliveries', 'seq')));

    CREATE OR REPLACE FUNCTION mesh_limit_lock_waits(wait_ms integer) RETURNS void LANGUAGE plpgsql AS $$
    BEGIN
        PERFORM set_config('citus.propagate_set_commands', 'local', true);
        EXECUTE 'SET LOCAL lock_timeout = ' || wait_ms;
        PERFORM set_config('citus.propagate_set_commands', 'none', true);
    END $$;

    -- `given` is a JSON object of states by node id. One text argument and one result row cost the coordinator least.
    CREATE OR REPLACE FUNCTION mesh_worker_write_states(anchor text, wait_ms integer, merges boolean, given text)
    RETURNS TABLE (nodes text[], merged text[], created timestamptz[], updated timestamptz)
    LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
    DECLARE
        written record;
    BEGIN
        PERFORM mesh_limit_lock_waits(wait_ms);
        nodes := '{}';
        merged := '{}';
        created := '{}';
        updated := now();
        FOR written IN EXECUTE format(
            'INSERT INTO mesh_node_state AS s (node_id, state, created_at, updated_at) VALUES %s '
            'ON CONFLICT (node_id) DO UPDATE SET updated_at = excluded.updated_at, lost_at = NULL, state = %s',
            (SELECT string_agg(format('(%L, %L, $1, $1)', key, value), ',') FROM json_each(given::json)),
            CASE WHEN merges
                THEN 's.state || excluded.state WHERE jsonb_typeof(s.state) = ''object'' RETURNING state,'
                ELSE 'excluded.state RETURNING NULL::jsonb AS state,'
            END || ' node_id::text, created_at'
        ) USING updated LOOP
            nodes := array_append(nodes, written.node_id);
            merged := array_append(merged, written.state::text);
            created := array_append(created, written.created_at);
        END LOOP;
        RETURN NEXT;
    END $$;

    -- Without `numbers`, the messages are stored but not queued.
    CREATE OR REPLACE FUNCTION mesh_worker_send(
        anchor text, wait_ms integer, ids text[], senders text[], receivers text[], contents bytea[], times bigint[],
        delays interval[], lifetimes interval[], keys text[], positions integer[], numbers bigint[]
    ) RETURNS TABLE (given_id text, sent_at bigint, created timestamptz, given_key text)
    LANGUAGE plpgsql SET search_path FROM CURRENT SET plan_cache_mode = force_custom_plan AS $$
    DECLARE
        moment timestamptz := clock_timestamp();
        is_queued boolean := cardinality(numbers) > 0;
        sender text;
        target mesh_messages.to_node%TYPE;
        body bytea;
        due timestamptz;
        expiry timestamptz;
        number bigint;
        last_number bigint;
        new_state text;
    BEGIN
        PERFORM mesh_limit_lock_waits(wait_ms);
        created := now();
        FOR given_id, sender, target, body, sent_at, due, expiry, given_key, number IN
            SELECT id, from_node, to_node, content, coalesce(stamp, floor(extract(epoch FROM now()))::bigint),
                moment + coalesce(delay, '0'), moment + lifetime, key, numbers[place + 1]
            FROM unnest(ids, senders, receivers, contents, times, delays, lifetimes, keys, positions)
                AS given (id, from_node, to_node, content, stamp, delay, lifetime, key, place)
            ORDER BY to_node COLLATE "C", key COLLATE "C", id COLLATE "C"
        LOOP
            INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, created_at, queued)
            VALUES (given_id, sender, target, body, sent_at, created, is_queued) ON CONFLICT DO NOTHING;
            CONTINUE WHEN NOT FOUND;
            new_state := 'queued';
            IF given_key IS NOT NULL THEN
                INSERT INTO mesh_delivery_lanes (receiver, key) VALUES (target, given_key)
                ON CONFLICT (receiver, key) DO UPDATE SET key = excluded.key;
                SELECT seq INTO last_number FROM mesh_deliveries WHERE receiver = target AND key = given_key
                ORDER BY seq DESC LIMIT 1;
                IF last_number > number THEN  -- Another sender has overtaken this one, which needs a new number.
                    DELETE FROM mesh_messages WHERE to_node = target AND id = given_id;
                    CONTINUE;
                ELSIF last_number IS NOT NULL THEN
                    new_state := 'waiting';
                END IF;
            END IF;
            IF is_queued THEN
                INSERT INTO mesh_deliveries (message_id, receiver, seq, state, available_at, expires_at, key)
                VALUES (given_id, target, number, new_state, due, expiry, given_key);
            END IF;
            RETURN NEXT;
        END LOOP;
    END $$;

    -- If a due delivery is expired, orphaned, out of attempts or too large, its receiver gets a row with only its name.
    CREATE OR REPLACE FUNCTION mesh_worker_claim(
        anchor text, receivers text[], counts integer[], leases interval[], attempt_limits bigint[], largest integer
    ) RETURNS TABLE (
        claimer text, new_attempts bigint, new_token bigint, leased_until timestamptz, its_key text, no_reason text,
        no_dead_at timestamptz, new_state text, claimed_id text, number bigint,
        its_id text, sender text, recipient text, body bytea, sent_at bigint, created timestamptz, is_queued boolean
    ) LANGUAGE plpgsql SET search_path FROM CURRENT SET plan_cache_mode = force_custom_plan AS $$
    DECLARE
        moment timestamptz := clock_timestamp();
        first_token bigint := extract(epoch FROM moment) * 1000000;
        target mesh_messages.to_node%TYPE;
        wanted bigint;
        attempt_limit bigint;
        is_plain boolean;
        message mesh_messages;
        messages mesh_messages[];
    BEGIN
        new_state := 'leased';
        <<each_receiver>>
        FOR target, wanted, leased_until, attempt_limit IN
            SELECT name, amount, moment + lease, most
            FROM unnest(receivers, counts, leases, attempt_limits) AS given (name, amount, lease, most)
        LOOP
            claimer := target;
            messages := '{}';
            FOR claimed_id, is_plain IN
                SELECT message_id, attempts < attempt_limit AND (expires_at <= moment) IS NOT TRUE FROM mesh_deliveries
                WHERE receiver = target AND state IN ('queued', 'leased') AND available_at <= moment
                ORDER BY available_at, seq LIMIT wanted FOR UPDATE SKIP LOCKED
            LOOP
                SELECT * INTO message FROM mesh_messages
                WHERE to_node = target AND id = claimed_id AND octet_length(content) <= largest;
                IF NOT (FOUND AND is_plain) THEN
                    new_attempts := NULL;
                    body := NULL;
                    RETURN NEXT;
                    CONTINUE each_receiver;
                END IF;
                messages := messages || message;
            END LOOP;
            FOREACH message IN ARRAY messages LOOP
                claimed_id := message.id;
                UPDATE mesh_deliveries SET
                    state = 'leased', attempts = attempts + 1, reason = NULL, dead_at = NULL,
                    token = greatest(token + 1, first_token), available_at = leased_until
                WHERE receiver = target AND message_id = claimed_id
                RETURNING attempts, token, key, seq INTO new_attempts, new_token, its_key, number;
                its_id := message.id;
                sender := message.from_node;
                recipient := message.to_node;
                body := message.content;
                sent_at := message.timestamp;
                created := message.created_at;
                is_queued := message.queued;
                RETURN NEXT;
            END LOOP;
        END LOOP;
    END $$;

    CREATE OR REPLACE FUNCTION mesh_worker_ack(
        anchor text, wait_ms integer, receivers text[], ids text[], tokens bigint[]
    ) RETURNS TABLE (claimer text, given_id text)
    LANGUAGE plpgsql SET search_path FROM CURRENT SET plan_cache_mode = force_custom_plan AS $$
    DECLARE
        moment timestamptz;
        target mesh_messages.to_node%TYPE;
        given_token bigint;
        its_key text;
        number bigint;
        next_id text;
    BEGIN
        PERFORM mesh_limit_lock_waits(wait_ms);
        FOR target, given_id, given_token IN SELECT * FROM unnest(receivers, ids, tokens) LOOP
            moment := clock_timestamp();
            -- IS TRUE keeps the planner from preferring a partial index to the primary key.
            DELETE FROM mesh_deliveries WHERE receiver = target AND message_id = given_id
            AND (token = given_token AND state = 'leased' AND available_at > moment AND key IS NULL) IS TRUE;
            IF NOT FOUND THEN
                SELECT key INTO its_key FROM mesh_deliveries WHERE receiver = target AND message_id = given_id;
                CONTINUE WHEN its_key IS NULL;
                PERFORM key FROM mesh_delivery_lanes WHERE receiver = target AND key = its_key FOR UPDATE;
                DELETE FROM mesh_deliveries WHERE receiver = target AND message_id = given_id
                AND (token = given_token AND state = 'leased' AND available_at > moment AND key = its_key) IS TRUE
                RETURNING seq INTO number;
                CONTINUE WHEN NOT FOUND;
                SELECT message_id INTO next_id FROM mesh_deliveries
                WHERE receiver = target AND key = its_key AND seq > number ORDER BY seq LIMIT 1;
                IF FOUND THEN
                    UPDATE mesh_deliveries SET
                        state = CASE WHEN state = 'waiting' THEN 'queued' ELSE state END,
                        available_at = CASE WHEN state = 'waiting' THEN greatest(available_at, moment) ELSE available_at END
                    WHERE receiver = target AND message_id = next_id;
                ELSE
                    DELETE FROM mesh_delivery_lanes WHERE receiver = target AND key = its_key;
                END IF;
            END IF;
            claimer := target;
            RETURN NEXT;
        END LOOP;
    END $$;

    -- No query on a distributed table can be limited to one worker, so this function reads the worker's shards directly.
    -- Planning that query costs ten times as much as running it, so it is prepared once for each set of shards.
    CREATE OR REPLACE FUNCTION mesh_worker_poll(anchor text, since timestamptz, names text[], most integer)
    RETURNS TABLE (moment timestamptz, origin text, snapshot text, unlisted integer, recent text[], looked_up text[])
    LANGUAGE plpgsql SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan SET jit = off
    SET citus.enable_manual_changes_to_shards = on AS $$
    DECLARE
        shards bigint[] := ARRAY(
            SELECT shardid FROM pg_dist_shard JOIN pg_dist_placement USING (shardid)
            WHERE logicalrelid = 'mesh_deliveries'::regclass AND groupid = (SELECT groupid FROM pg_dist_local_group)
            ORDER BY shardid
        );
        query text := 'mesh_poll_' || to_hex(hashtextextended(shards::text, 0));
    BEGIN
        IF shards = '{}' THEN
            RETURN;
        END IF;
        IF NOT EXISTS (SELECT FROM pg_prepared_statements WHERE name = query) THEN
            EXECUTE (
                SELECT format(
                    'PREPARE %I (timestamptz, timestamptz, text[], integer) AS SELECT ARRAY(%s LIMIT $4), ARRAY(%s)',
                    query,
                    string_agg(format($sql$
                        SELECT receiver::text FROM (
                            SELECT receiver FROM %s WHERE state COLLATE "C" IN ('queued', 'leased')
                            AND available_at >= $1 AND available_at <= $2 ORDER BY available_at, seq LIMIT $4
                        ) AS due
                    $sql$, shard_name(logicalrelid, shardid)), 'UNION ALL'),
                    string_agg(format($sql$
                        SELECT name FROM unnest($3) AS name CROSS JOIN LATERAL (
                            SELECT FROM %s WHERE receiver = name AND state IN ('queued', 'leased') AND available_at <= $2
                            ORDER BY available_at, seq LIMIT (SELECT 1000)
                        ) AS due WHERE hashtext(name) BETWEEN %s AND %s
                    $sql$, shard_name(logicalrelid, shardid), shardminvalue, shardmaxvalue), 'UNION ALL')
                ) FROM pg_dist_shard WHERE shardid = ANY(shards)
            );
        END IF;
        moment := clock_timestamp();
        origin := query || extract(epoch FROM pg_postmaster_start_time());
        SELECT pg_current_snapshot(), age(pg_snapshot_xmax(pg_current_snapshot())::xid) INTO snapshot, unlisted;
        EXECUTE format('EXECUTE %I (%L, %L, %L, %L)', query, since, moment, names, most) INTO recent, looked_up;
        RETURN NEXT;
    EXCEPTION WHEN undefined_table THEN
        RAISE serialization_failure USING MESSAGE = 'a shard was moved during the poll';
    END $$;

    PERFORM create_distributed_function(
        name::regproc::oid::regprocedure, 'anchor', colocate_with => colocated,
        force_delegation => name = 'mesh_worker_poll'
    ) FROM (VALUES
        ('mesh_worker_write_states', 'mesh_node_state'),
        ('mesh_worker_send', 'mesh_deliveries'), ('mesh_worker_claim', 'mesh_deliveries'),
        ('mesh_worker_ack', 'mesh_deliveries'), ('mesh_worker_poll', 'mesh_deliveries')
    ) AS functions (name, colocated);
    PERFORM pg_catalog.set_config('search_path', previous_path, true);
END $do$

-- part: downgrade
DO $do$
BEGIN
    IF pg_catalog.to_regproc('mesh_worker_poll') IS NOT NULL THEN
        DROP FUNCTION IF EXISTS mesh_worker_write_states, mesh_worker_send, mesh_worker_claim,
            mesh_worker_ack, mesh_worker_poll, mesh_limit_lock_waits, mesh_delivery_numbers;
    END IF;
END $do$
