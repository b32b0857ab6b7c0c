-- The statements of revision 0015, each below the name of its part. Released: never edit this file.

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         drawn := pg_catalog.nextval(%2$L); NEW.version := drawn; RETURN NEW; END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_version()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_version() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_version()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_version() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP OPERATOR(pg_catalog.=) 'UPDATE'
                AND NOT coalesce(NEW.expires_at, '-infinity') OPERATOR(pg_catalog.=) coalesce(OLD.expires_at, '-infinity')
                AND coalesce(NEW.updated_at, '-infinity') OPERATOR(pg_catalog.=) coalesce(OLD.updated_at, '-infinity')
                AND NEW.key OPERATOR(pg_catalog.=) OLD.key AND NEW.value OPERATOR(pg_catalog.=) OLD.value
            THEN
                NEW.version := OLD.version; RETURN NEW;
            END IF;
            drawn := pg_catalog.nextval(%2$L); NEW.version := drawn; RETURN NEW;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_entry_version()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_entry_version() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_entry_version()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_entry_version() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         UPDATE %1$s.mesh_changes_epoch SET epoch = pg_catalog.gen_random_uuid(); RETURN NULL; END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_changes_lost()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_changes_lost() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_changes_lost()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_changes_lost() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.mesh_id OPERATOR(pg_catalog.=) NEW.mesh_id THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'meshes', OLD.mesh_id);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'meshes', NEW.mesh_id);
            END IF;
            
            RETURN NULL;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_log()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_log()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_log() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.node_id OPERATOR(pg_catalog.=) NEW.node_id THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'nodes', OLD.node_id);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'nodes', NEW.node_id);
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

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.route_id OPERATOR(pg_catalog.=) NEW.route_id THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'routes', OLD.route_id);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'routes', NEW.route_id);
            END IF;
            
            RETURN NULL;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.routes_log()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION routes_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'routes_log()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION routes_log() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.key OPERATOR(pg_catalog.=) NEW.key THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'state', OLD.key);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'state', NEW.key);
            END IF;
            
            IF TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND OLD.version OPERATOR(pg_catalog.=) NEW.version
                AND NOT coalesce(NEW.expires_at, '-infinity') OPERATOR(pg_catalog.=) coalesce(OLD.expires_at, '-infinity')
            THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'state.expiry', NEW.key);
            END IF;
        
            RETURN NULL;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_state_log()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_state_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_state_log()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_state_log() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.key OPERATOR(pg_catalog.=) NEW.key THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'runtime_config', OLD.key);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'runtime_config', NEW.key);
            END IF;
            
            IF TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND OLD.version OPERATOR(pg_catalog.=) NEW.version
                AND NOT coalesce(NEW.expires_at, '-infinity') OPERATOR(pg_catalog.=) coalesce(OLD.expires_at, '-infinity')
            THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'runtime_config.expiry', NEW.key);
            END IF;
        
            RETURN NULL;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_runtime_config_log()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_runtime_config_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_runtime_config_log()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_runtime_config_log() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.destination OPERATOR(pg_catalog.=) NEW.destination THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'routing_table', OLD.destination);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'routing_table', NEW.destination);
            END IF;
            
            RETURN NULL;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_routing_table_log()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_routing_table_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_routing_table_log()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_routing_table_log() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$
