-- The statements of revision 0031, each below the name of its part. Never edit this file after its release.

-- part: upgrade
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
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
            
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.node_name OPERATOR(pg_catalog.=) NEW.node_name THEN
                DECLARE namesakes bigint; since timestamptz;
                BEGIN
                    SELECT count(*), max(greatest(created, updated)) INTO namesakes, since FROM %1$s.nodes
                    WHERE node_name OPERATOR(pg_catalog.=) OLD.node_name;
                    IF namesakes > 0 AND current_setting('session_replication_role') <> 'replica'
                        AND NOT EXISTS (SELECT FROM %1$s.nodes WHERE node_id OPERATOR(pg_catalog.=) OLD.node_name::text)
                    THEN
                        IF current_setting('mesh_storage.writer_deletes_state', true) = 'true' AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = TG_RELID AND starts_with(tgname, 'nodes_ambiguous_state')) THEN RETURN NULL; END IF;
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

-- part: upgrade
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
                DECLARE namesakes bigint; since timestamptz;
                BEGIN
                    SELECT count(*), max(greatest(created, updated)) INTO namesakes, since FROM %1$I.nodes
                    WHERE node_name OPERATOR(pg_catalog.=) OLD.node_name;
                    IF namesakes > 0 AND current_setting('session_replication_role') <> 'replica'
                        AND NOT EXISTS (SELECT FROM %1$I.nodes WHERE node_id OPERATOR(pg_catalog.=) OLD.node_name::text)
                    THEN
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

-- part: downgrade
DO $do$ BEGIN
    IF pg_catalog.to_regproc('mesh_ambiguous_state') IS NOT NULL THEN
        DROP TRIGGER IF EXISTS nodes_ambiguous_state ON nodes;
        DROP FUNCTION mesh_ambiguous_state;
    END IF;
END $do$
