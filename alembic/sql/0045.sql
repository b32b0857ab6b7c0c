-- The statements of revision 0045, each below the name of its part. Never edit this file after its release.

-- part: triggers
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$#variable_conflict use_variable
DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.node_id OPERATOR(pg_catalog.=) NEW.node_id THEN
                
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'nodes', OLD.node_id);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'nodes', NEW.node_id);
            END IF;
            
            IF TG_OP = 'DELETE' AND current_setting('session_replication_role') <> 'replica' THEN
                DECLARE
                    restore_settings text := concat_ws('; ', 'SET LOCAL enable_seqscan = ' || current_setting('enable_seqscan'), 'SET LOCAL enable_sort = ' || current_setting('enable_sort'), 'SET LOCAL enable_incremental_sort = ' || current_setting('enable_incremental_sort'), 'SET LOCAL jit = ' || current_setting('jit'), 'SET LOCAL plan_cache_mode = ' || current_setting('plan_cache_mode'));
                    target record; address text; tenant_values jsonb; message_values jsonb;
                    pending record; lanes text[]; lane text; removed jsonb; cancelled jsonb[]; copied text[];
                BEGIN
                    SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off; SET LOCAL enable_incremental_sort = off; SET LOCAL jit = off; SET LOCAL plan_cache_mode = force_generic_plan;
                    FOR target IN
                        SELECT oid, relname FROM pg_class
                        WHERE relname IN ('mesh_node_state', 'mesh_routing_table', 'mesh_deliveries')
                        AND relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = TG_RELID)
                        AND EXISTS (
                            SELECT FROM pg_index WHERE indisprimary AND indnkeyatts = 1
                            AND indrelid = to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.mesh_messages')
                        )
                    LOOP
                        tenant_values := (
        SELECT jsonb_object_agg(attname, to_jsonb(OLD) -> attname::text) FROM pg_depend AS used
        JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid JOIN pg_class ON pg_class.oid = attrelid
        WHERE classid = 'pg_policy'::regclass AND refclassid = 'pg_class'::regclass AND refobjid = target.oid
        AND relrowsecurity AND NOT (attname IN ('node_id', 'destination', 'receiver') AND EXISTS (
            SELECT FROM pg_depend WHERE classid = used.classid AND objid = used.objid AND refobjid = TG_RELID
        ))
    );
                        CONTINUE WHEN NOT to_jsonb(OLD) ?& ARRAY(SELECT jsonb_object_keys(tenant_values));
                        message_values := NULL;
                        IF target.relname = 'mesh_deliveries' AND tenant_values IS NULL THEN
                            message_values := nullif(
                                jsonb_strip_nulls((
        SELECT jsonb_object_agg(attname, to_jsonb(OLD) -> attname::text) FROM pg_depend AS used
        JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid JOIN pg_class ON pg_class.oid = attrelid
        WHERE classid = 'pg_policy'::regclass AND refclassid = 'pg_class'::regclass AND refobjid = to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.mesh_messages')
        AND relrowsecurity AND NOT (attname IN ('node_id', 'destination', 'receiver') AND EXISTS (
            SELECT FROM pg_depend WHERE classid = used.classid AND objid = used.objid AND refobjid = TG_RELID
        ))
    )), jsonb_build_object()
                            );
                        END IF;
                        FOREACH address IN ARRAY ARRAY[OLD.node_id, OLD.node_name]::text[] LOOP
                            CONTINUE WHEN address <> OLD.node_id AND coalesce(tenant_values, message_values) IS NULL
                                AND row_security_active(TG_RELID);
                            CONTINUE WHEN (SELECT true FROM %1$s.nodes AS d WHERE node_id = ANY(ARRAY[address]) AND (tenant_values IS NULL OR to_jsonb(d.*) @> tenant_values) ORDER BY node_id LIMIT 1) IS NOT NULL OR (SELECT true FROM %1$s.nodes AS d WHERE node_name = ANY(ARRAY[address]) AND (tenant_values IS NULL OR to_jsonb(d.*) @> tenant_values) ORDER BY node_name LIMIT 1) IS NOT NULL;
                            IF target.relname = 'mesh_node_state' THEN
                                DELETE FROM %1$s.mesh_node_state AS d WHERE node_id = address AND (tenant_values IS NULL OR to_jsonb(d.*) @> tenant_values);
                            ELSIF target.relname = 'mesh_routing_table' THEN
                                DELETE FROM %1$s.mesh_routing_table AS d
                                WHERE destination = address AND (tenant_values IS NULL OR to_jsonb(d.*) @> tenant_values);
                            ELSE
                                CONTINUE WHEN NOT EXISTS (
        SELECT own.* FROM unnest(ARRAY['queued', 'leased', 'waiting', 'dead']) AS stored, LATERAL (
            SELECT message_id, key FROM %1$s.mesh_deliveries AS d
            WHERE state COLLATE "C" = stored AND state COLLATE "C" > '' AND receiver BETWEEN address AND address AND receiver = CAST(address AS text) COLLATE "POSIX" AND (tenant_values IS NULL OR to_jsonb(d.*) @> tenant_values) AND (message_values IS NULL OR (
                SELECT to_jsonb(m.*) @> message_values FROM %1$s.mesh_messages AS m WHERE m.id = d.message_id
            )) ORDER BY receiver, seq OFFSET 0
        ) AS own
    );
                                lanes := ARRAY(
                                    SELECT key FROM (
        SELECT own.* FROM unnest(ARRAY['queued', 'leased', 'waiting', 'dead']) AS stored, LATERAL (
            SELECT message_id, key FROM %1$s.mesh_deliveries AS d
            WHERE state COLLATE "C" = stored AND state COLLATE "C" > '' AND receiver BETWEEN address AND address AND receiver = CAST(address AS text) COLLATE "POSIX" AND (tenant_values IS NULL OR to_jsonb(d.*) @> tenant_values) AND (message_values IS NULL OR (
                SELECT to_jsonb(m.*) @> message_values FROM %1$s.mesh_messages AS m WHERE m.id = d.message_id
            )) ORDER BY receiver, seq OFFSET 0
        ) AS own
    ) AS keyed WHERE key IS NOT NULL
                                    GROUP BY key ORDER BY key COLLATE "C"
                                );
                                FOREACH lane IN ARRAY lanes LOOP
                                    PERFORM FROM %1$s.mesh_delivery_lanes WHERE receiver = ANY(ARRAY[address]) AND key BETWEEN lane AND lane AND key = CAST(lane AS text) COLLATE "POSIX" FOR UPDATE;
                                END LOOP;
                                FOR pending IN
                                    SELECT * FROM (
        SELECT own.* FROM unnest(ARRAY['queued', 'leased', 'waiting', 'dead']) AS stored, LATERAL (
            SELECT message_id, key FROM %1$s.mesh_deliveries AS d
            WHERE state COLLATE "C" = stored AND state COLLATE "C" > '' AND receiver BETWEEN address AND address AND receiver = CAST(address AS text) COLLATE "POSIX" AND (tenant_values IS NULL OR to_jsonb(d.*) @> tenant_values) AND (message_values IS NULL OR (
                SELECT to_jsonb(m.*) @> message_values FROM %1$s.mesh_messages AS m WHERE m.id = d.message_id
            )) ORDER BY receiver, seq OFFSET 0
        ) AS own
    ) AS listed
                                    ORDER BY message_id COLLATE "C"
                                LOOP
                                    PERFORM FROM %1$s.mesh_deliveries WHERE message_id = ANY(ARRAY[pending.message_id]) AND receiver = address FOR UPDATE;
                                    DELETE FROM %1$s.mesh_deliveries AS d
                                    WHERE message_id = ANY(ARRAY[pending.message_id]) AND receiver = address AND (state = 'leased' AND available_at > clock_timestamp() OR state <> 'dead' AND expires_at <= clock_timestamp()) IS NOT TRUE
                                    RETURNING to_jsonb(d.*) INTO removed;
                                    IF FOUND THEN
                                        cancelled := array_append(cancelled, removed);
                                        CONTINUE;
                                    END IF;
                                    UPDATE %1$s.mesh_deliveries
                                    SET expires_at = least(expires_at, clock_timestamp()) WHERE message_id = ANY(ARRAY[pending.message_id]) AND receiver = address;
                                END LOOP;
                                IF cancelled IS NOT NULL THEN
                                    copied := ARRAY['token', 'result'] || (
    SELECT array_agg(quote_ident(o.attname) ORDER BY o.attnum) FROM pg_attribute AS o
    JOIN pg_attribute AS d ON d.attrelid = to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.mesh_deliveries') AND d.attname = o.attname
    WHERE o.attrelid = to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.mesh_outcomes') AND o.attnum > 6 AND NOT o.attisdropped
    AND o.attgenerated = '' AND (
        EXISTS (
            SELECT FROM pg_depend WHERE classid = 'pg_policy'::regclass AND refclassid = 'pg_class'::regclass
            AND (refobjid, refobjsubid) IN ((o.attrelid, o.attnum), (d.attrelid, d.attnum)) OFFSET 0
        ) OR EXISTS (
            SELECT FROM pg_attrdef WHERE adrelid = o.attrelid AND adnum = o.attnum
            AND strpos(pg_get_expr(adbin, adrelid), 'current_setting') > 0 OFFSET 0
        )
    )
    );
                                    EXECUTE concat(
                                        'INSERT INTO ', quote_ident(TG_TABLE_SCHEMA), '.mesh_outcomes ',
                                        '(message_id, receiver, state, settled_at, ', array_to_string(copied, ', '),
                                        ') SELECT o.message_id, o.receiver, $2, $3, o.',
                                        array_to_string(copied, ', o.'),
                                        ' FROM unnest($1) AS given, jsonb_populate_record(NULL::',
                                        quote_ident(TG_TABLE_SCHEMA), '.mesh_outcomes, given.given) AS o ',
                                        'ON CONFLICT (message_id, receiver) DO UPDATE SET (state, settled_at, ',
                                        array_to_string(copied, ', '), ') = ($2, $3, excluded.',
                                        array_to_string(copied, ', excluded.'), ')'
                                    ) USING cancelled, 'cancelled'::text, clock_timestamp();
                                    cancelled := NULL;
                                END IF;
                                FOREACH lane IN ARRAY lanes LOOP
                                    SELECT message_id, key INTO pending FROM %1$s.mesh_deliveries
                                    WHERE receiver = address AND key = lane ORDER BY seq LIMIT 1;
                                    IF FOUND THEN
                                        UPDATE %1$s.mesh_deliveries SET state = 'queued'
                                        WHERE message_id = ANY(ARRAY[pending.message_id]) AND receiver = address AND (state = 'waiting') IS TRUE;
                                    ELSE
                                        DELETE FROM %1$s.mesh_delivery_lanes WHERE receiver = ANY(ARRAY[address]) AND key BETWEEN lane AND lane AND key = CAST(lane AS text) COLLATE "POSIX";
                                    END IF;
                                END LOOP;
                            END IF;
                        END LOOP;
                    END LOOP;
                    EXECUTE restore_settings;
                END;
            END IF;

            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.node_name OPERATOR(pg_catalog.=) NEW.node_name THEN
                DECLARE namesakes bigint; since timestamptz; tenant_values jsonb; named_state record;
                BEGIN
                    SELECT count(*), max(greatest(created, updated)) INTO namesakes, since FROM %1$s.nodes
                    WHERE node_name OPERATOR(pg_catalog.=) OLD.node_name;
                    IF namesakes > 0 AND current_setting('session_replication_role') <> 'replica'
                        AND NOT EXISTS (SELECT FROM %1$s.nodes WHERE node_id OPERATOR(pg_catalog.=) OLD.node_name::text)
                    THEN
                        IF current_setting('mesh_storage.writer_deletes_state', true) = 'true' AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = TG_RELID AND starts_with(tgname, 'nodes_ambiguous_state')) THEN RETURN NULL; END IF;
                        tenant_values := nullif((
        SELECT jsonb_object_agg(attname, to_jsonb(OLD) -> attname::text) FROM pg_depend AS used
        JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid JOIN pg_class ON pg_class.oid = attrelid
        WHERE classid = 'pg_policy'::regclass AND refclassid = 'pg_class'::regclass AND refobjid = to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.mesh_node_state')
        AND relrowsecurity AND NOT (attname IN ('node_id', 'destination', 'receiver') AND EXISTS (
            SELECT FROM pg_depend WHERE classid = used.classid AND objid = used.objid AND refobjid = TG_RELID
        ))
    ) - 'node_id', jsonb_build_object());
                        IF tenant_values IS NOT NULL THEN
                            SELECT * INTO named_state FROM %1$s.mesh_node_state
                            WHERE node_id OPERATOR(pg_catalog.=) OLD.node_name;
                            IF NOT FOUND OR NOT to_jsonb(named_state) @> tenant_values THEN RETURN NULL; END IF;
                            SELECT count(*), max(greatest(created, updated)) INTO namesakes, since
                            FROM %1$s.nodes AS d
                            WHERE node_name OPERATOR(pg_catalog.=) OLD.node_name AND to_jsonb(d.*) @> tenant_values;
                            IF namesakes = 0 THEN RETURN NULL; END IF;
                        END IF;
                        DELETE FROM %1$s.mesh_node_state WHERE node_id OPERATOR(pg_catalog.=) OLD.node_name
                        AND (updated_at >= since AND updated_at < OLD.created) IS NOT TRUE;
                    END IF;
                END;
            END IF;

            RETURN NULL;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.nodes_log()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION nodes_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'nodes_log()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION nodes_log() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: triggers
DO $do$ BEGIN
            IF NOT EXISTS (
    SELECT FROM pg_index WHERE indrelid = to_regclass('mesh_messages') AND indisprimary AND indnkeyatts > 1
) THEN RETURN; END IF;
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_ambiguous_state() RETURNS trigger LANGUAGE plpgsql '
                'SET search_path = pg_catalog, pg_temp AS '::text
                || pg_catalog.quote_literal(pg_catalog.format($body$
        DECLARE
            nodes regclass := quote_ident(TG_TABLE_SCHEMA) || '.nodes';
            states regclass := quote_ident(TG_TABLE_SCHEMA) || '.mesh_node_state';
            is_allowed boolean := has_table_privilege(nodes, 'SELECT') AND NOT row_security_active(nodes)
                AND has_table_privilege(states, 'SELECT') AND has_table_privilege(states, 'DELETE')
                AND NOT row_security_active(states);
        BEGIN
            PERFORM set_config('mesh_storage.writer_deletes_state', is_allowed::text, true);
            IF NOT is_allowed THEN RETURN NULL; END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.node_name OPERATOR(pg_catalog.=) NEW.node_name THEN
                DECLARE namesakes bigint; since timestamptz; tenant_values jsonb; named_state record;
                BEGIN
                    SELECT count(*), max(greatest(created, updated)) INTO namesakes, since FROM %1$I.nodes
                    WHERE node_name OPERATOR(pg_catalog.=) OLD.node_name;
                    IF namesakes > 0 AND current_setting('session_replication_role') <> 'replica'
                        AND NOT EXISTS (SELECT FROM %1$I.nodes WHERE node_id OPERATOR(pg_catalog.=) OLD.node_name::text)
                    THEN
                        tenant_values := nullif((
        SELECT jsonb_object_agg(attname, to_jsonb(OLD) -> attname::text) FROM pg_depend AS used
        JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid JOIN pg_class ON pg_class.oid = attrelid
        WHERE classid = 'pg_policy'::regclass AND refclassid = 'pg_class'::regclass AND refobjid = to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.mesh_node_state')
        AND relrowsecurity AND NOT (attname IN ('node_id', 'destination', 'receiver') AND EXISTS (
            SELECT FROM pg_depend WHERE classid = used.classid AND objid = used.objid AND refobjid = TG_RELID
        ))
    ) - 'node_id', jsonb_build_object());
                        IF tenant_values IS NOT NULL THEN
                            SELECT * INTO named_state FROM %1$I.mesh_node_state
                            WHERE node_id OPERATOR(pg_catalog.=) OLD.node_name;
                            IF NOT FOUND OR NOT to_jsonb(named_state) @> tenant_values THEN RETURN NULL; END IF;
                            SELECT count(*), max(greatest(created, updated)) INTO namesakes, since
                            FROM %1$I.nodes AS d
                            WHERE node_name OPERATOR(pg_catalog.=) OLD.node_name AND to_jsonb(d.*) @> tenant_values;
                            IF namesakes = 0 THEN RETURN NULL; END IF;
                        END IF;
                        DELETE FROM %1$I.mesh_node_state WHERE node_id OPERATOR(pg_catalog.=) OLD.node_name
                        AND (updated_at >= since AND updated_at < OLD.created) IS NOT TRUE;
                    END IF;
                END;
            END IF;

            RETURN NULL;
        END
    $body$, pg_catalog.current_schema()));
            EXECUTE 'CREATE OR REPLACE TRIGGER nodes_ambiguous_state AFTER DELETE OR UPDATE ON nodes FOR EACH ROW EXECUTE FUNCTION mesh_ambiguous_state()';
        END $do$
