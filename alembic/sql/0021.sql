-- The statements of revision 0021, each below the name of its part. Released: never edit this file.

-- part: upgrade
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP = 'UPDATE' THEN
                IF NEW.lost_at < NEW.updated_at THEN NEW.lost_at := NULL; END IF;
                IF NEW.lost_at IS NOT DISTINCT FROM OLD.lost_at THEN RETURN NEW; END IF;
            END IF;
            
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, 0) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, 0)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
    
            INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'node_states', OLD.node_id);
            RETURN coalesce(NEW, OLD);
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_node_lost()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_node_lost() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_node_lost()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_node_lost() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: upgrade
DO $do$ BEGIN IF NOT EXISTS (
    SELECT FROM pg_index WHERE indrelid = to_regclass('mesh_messages') AND indisprimary AND indnkeyatts > 1
) THEN CREATE OR REPLACE TRIGGER mesh_node_state_lost BEFORE UPDATE ON mesh_node_state FOR EACH ROW WHEN (OLD.lost_at IS NOT NULL OR NEW.lost_at IS NOT NULL) EXECUTE FUNCTION mesh_node_lost(); CREATE OR REPLACE TRIGGER mesh_node_state_delete BEFORE DELETE ON mesh_node_state FOR EACH ROW WHEN (OLD.lost_at IS NOT NULL) EXECUTE FUNCTION mesh_node_lost(); CREATE OR REPLACE TRIGGER mesh_node_state_truncate AFTER TRUNCATE ON mesh_node_state FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost(); ALTER TABLE mesh_node_state ENABLE ALWAYS TRIGGER mesh_node_state_lost; ALTER TABLE mesh_node_state ENABLE ALWAYS TRIGGER mesh_node_state_delete; ALTER TABLE mesh_node_state ENABLE ALWAYS TRIGGER mesh_node_state_truncate; END IF; END $do$

-- part: downgrade
DROP TRIGGER IF EXISTS mesh_node_state_lost ON mesh_node_state

-- part: downgrade
DROP TRIGGER IF EXISTS mesh_node_state_delete ON mesh_node_state

-- part: downgrade
DROP TRIGGER IF EXISTS mesh_node_state_truncate ON mesh_node_state

-- part: downgrade
DROP FUNCTION mesh_node_lost()
