-- The statements of revision 0016, each below the name of its part. Released: never edit this file.

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version, least(NEW.version, 4503599627370496)) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version, least(NEW.version, 4503599627370496))));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     NEW.version := drawn; RETURN NEW; END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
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
            
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version, least(NEW.version, 4503599627370496)) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version, least(NEW.version, 4503599627370496))));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     NEW.version := drawn; RETURN NEW;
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
                
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'meshes', OLD.mesh_id);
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
                
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'routes', OLD.route_id);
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
                
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'state', OLD.key);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'state', NEW.key);
            END IF;
            
            IF TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND OLD.version OPERATOR(pg_catalog.=) NEW.version
                AND NOT coalesce(NEW.expires_at, '-infinity') OPERATOR(pg_catalog.=) coalesce(OLD.expires_at, '-infinity')
            THEN
                
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'state.expiry', NEW.key);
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
                
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'runtime_config', OLD.key);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'runtime_config', NEW.key);
            END IF;
            
            IF TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND OLD.version OPERATOR(pg_catalog.=) NEW.version
                AND NOT coalesce(NEW.expires_at, '-infinity') OPERATOR(pg_catalog.=) coalesce(OLD.expires_at, '-infinity')
            THEN
                
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'runtime_config.expiry', NEW.key);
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
                
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, OLD.version) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, OLD.version)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
     INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'routing_table', OLD.destination);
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

-- part: functions
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN 
            IF NOT TG_TABLE_SCHEMA OPERATOR(pg_catalog.=) %3$L THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
         RETURN NULL; END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_changes_keep()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_changes_keep() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_changes_keep()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_changes_keep() FROM '::text || others || ' CASCADE'::text;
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
         
            IF EXISTS (SELECT FROM %1$s.mesh_changes_epoch) THEN RETURN NULL; END IF;
            NEW.epoch := gen_random_uuid(); NEW.compacted := 0; RETURN NEW;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_changes_begin()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_changes_begin() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_changes_begin()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_changes_begin() FROM '::text || others || ' CASCADE'::text;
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
         
            IF NEW.seq > greatest(1000000000000000, (
        SELECT seq FROM %1$s.mesh_deliveries WHERE receiver OPERATOR(pg_catalog.=) NEW.receiver AND key OPERATOR(pg_catalog.=) NEW.key
        ORDER BY seq DESC LIMIT 1
    )) THEN RETURN NEW; END IF;
            BEGIN
                IF currval(%2$L) <> NEW.seq THEN RETURN NEW; END IF;
            EXCEPTION WHEN object_not_in_prerequisite_state THEN RETURN NEW;
            END;
            
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, (
        SELECT seq FROM %1$s.mesh_deliveries WHERE receiver OPERATOR(pg_catalog.=) NEW.receiver AND key OPERATOR(pg_catalog.=) NEW.key
        ORDER BY seq DESC LIMIT 1
    )) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, (
        SELECT seq FROM %1$s.mesh_deliveries WHERE receiver OPERATOR(pg_catalog.=) NEW.receiver AND key OPERATOR(pg_catalog.=) NEW.key
        ORDER BY seq DESC LIMIT 1
    ))));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
    
            NEW.seq := drawn; RETURN NEW;
         END$body$, place, place || '.mesh_deliveries_seq_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_delivery_seq()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_delivery_seq() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'SET enable_sort = off SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_delivery_seq()'::pg_catalog.regprocedure::oid AND grantee <> proowner
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_delivery_seq() FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: mesh
CREATE OR REPLACE TRIGGER mesh_version BEFORE INSERT OR UPDATE ON mesh FOR EACH ROW EXECUTE FUNCTION mesh_version()

-- part: mesh
CREATE OR REPLACE TRIGGER mesh_log AFTER INSERT OR DELETE OR UPDATE ON mesh FOR EACH ROW EXECUTE FUNCTION mesh_log()

-- part: mesh
CREATE OR REPLACE TRIGGER mesh_truncate AFTER TRUNCATE ON mesh FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: mesh
ALTER TABLE mesh ENABLE ALWAYS TRIGGER mesh_version

-- part: mesh
ALTER TABLE mesh ENABLE ALWAYS TRIGGER mesh_log

-- part: mesh
ALTER TABLE mesh ENABLE ALWAYS TRIGGER mesh_truncate

-- part: nodes
CREATE OR REPLACE TRIGGER nodes_version BEFORE INSERT OR UPDATE ON nodes FOR EACH ROW EXECUTE FUNCTION mesh_version()

-- part: nodes
CREATE OR REPLACE TRIGGER nodes_log AFTER INSERT OR DELETE OR UPDATE ON nodes FOR EACH ROW EXECUTE FUNCTION nodes_log()

-- part: nodes
CREATE OR REPLACE TRIGGER nodes_truncate AFTER TRUNCATE ON nodes FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: nodes
ALTER TABLE nodes ENABLE ALWAYS TRIGGER nodes_version

-- part: nodes
ALTER TABLE nodes ENABLE ALWAYS TRIGGER nodes_log

-- part: nodes
ALTER TABLE nodes ENABLE ALWAYS TRIGGER nodes_truncate

-- part: routes
CREATE OR REPLACE TRIGGER routes_version BEFORE INSERT OR UPDATE ON routes FOR EACH ROW EXECUTE FUNCTION mesh_version()

-- part: routes
CREATE OR REPLACE TRIGGER routes_log AFTER INSERT OR DELETE OR UPDATE ON routes FOR EACH ROW EXECUTE FUNCTION routes_log()

-- part: routes
CREATE OR REPLACE TRIGGER routes_truncate AFTER TRUNCATE ON routes FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: routes
ALTER TABLE routes ENABLE ALWAYS TRIGGER routes_version

-- part: routes
ALTER TABLE routes ENABLE ALWAYS TRIGGER routes_log

-- part: routes
ALTER TABLE routes ENABLE ALWAYS TRIGGER routes_truncate

-- part: mesh_state
CREATE OR REPLACE TRIGGER mesh_state_version BEFORE INSERT OR UPDATE ON mesh_state FOR EACH ROW EXECUTE FUNCTION mesh_entry_version()

-- part: mesh_state
CREATE OR REPLACE TRIGGER mesh_state_log AFTER INSERT OR DELETE OR UPDATE ON mesh_state FOR EACH ROW EXECUTE FUNCTION mesh_state_log()

-- part: mesh_state
CREATE OR REPLACE TRIGGER mesh_state_truncate AFTER TRUNCATE ON mesh_state FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: mesh_state
ALTER TABLE mesh_state ENABLE ALWAYS TRIGGER mesh_state_version

-- part: mesh_state
ALTER TABLE mesh_state ENABLE ALWAYS TRIGGER mesh_state_log

-- part: mesh_state
ALTER TABLE mesh_state ENABLE ALWAYS TRIGGER mesh_state_truncate

-- part: mesh_runtime_config
CREATE OR REPLACE TRIGGER mesh_runtime_config_version BEFORE INSERT OR UPDATE ON mesh_runtime_config FOR EACH ROW EXECUTE FUNCTION mesh_entry_version()

-- part: mesh_runtime_config
CREATE OR REPLACE TRIGGER mesh_runtime_config_log AFTER INSERT OR DELETE OR UPDATE ON mesh_runtime_config FOR EACH ROW EXECUTE FUNCTION mesh_runtime_config_log()

-- part: mesh_runtime_config
CREATE OR REPLACE TRIGGER mesh_runtime_config_truncate AFTER TRUNCATE ON mesh_runtime_config FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: mesh_runtime_config
ALTER TABLE mesh_runtime_config ENABLE ALWAYS TRIGGER mesh_runtime_config_version

-- part: mesh_runtime_config
ALTER TABLE mesh_runtime_config ENABLE ALWAYS TRIGGER mesh_runtime_config_log

-- part: mesh_runtime_config
ALTER TABLE mesh_runtime_config ENABLE ALWAYS TRIGGER mesh_runtime_config_truncate

-- part: mesh_routing_table
CREATE OR REPLACE TRIGGER mesh_routing_table_version BEFORE INSERT OR UPDATE ON mesh_routing_table FOR EACH ROW EXECUTE FUNCTION mesh_version()

-- part: mesh_routing_table
CREATE OR REPLACE TRIGGER mesh_routing_table_log AFTER INSERT OR DELETE OR UPDATE ON mesh_routing_table FOR EACH ROW EXECUTE FUNCTION mesh_routing_table_log()

-- part: mesh_routing_table
CREATE OR REPLACE TRIGGER mesh_routing_table_truncate AFTER TRUNCATE ON mesh_routing_table FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: mesh_routing_table
ALTER TABLE mesh_routing_table ENABLE ALWAYS TRIGGER mesh_routing_table_version

-- part: mesh_routing_table
ALTER TABLE mesh_routing_table ENABLE ALWAYS TRIGGER mesh_routing_table_log

-- part: mesh_routing_table
ALTER TABLE mesh_routing_table ENABLE ALWAYS TRIGGER mesh_routing_table_truncate

-- part: mesh_changes_epoch
CREATE OR REPLACE TRIGGER mesh_changes_epoch_own BEFORE INSERT ON mesh_changes_epoch FOR EACH ROW WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION mesh_changes_begin()

-- part: mesh_changes_epoch
CREATE OR REPLACE TRIGGER mesh_changes_epoch_kept BEFORE UPDATE OR DELETE ON mesh_changes_epoch FOR EACH ROW WHEN (pg_trigger_depth() = 0 AND current_setting('session_replication_role') = 'replica') EXECUTE FUNCTION mesh_changes_keep()

-- part: mesh_changes_epoch
ALTER TABLE mesh_changes_epoch ENABLE ALWAYS TRIGGER mesh_changes_epoch_own

-- part: mesh_changes_epoch
ALTER TABLE mesh_changes_epoch ENABLE ALWAYS TRIGGER mesh_changes_epoch_kept

-- part: mesh_changes
CREATE OR REPLACE TRIGGER mesh_changes_own BEFORE INSERT ON mesh_changes FOR EACH ROW WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION mesh_changes_keep()

-- part: mesh_changes
ALTER TABLE mesh_changes ENABLE REPLICA TRIGGER mesh_changes_own

-- part: mesh_deliveries
DO $do$ BEGIN
            IF to_regclass('mesh_deliveries') IS NOT NULL AND NOT EXISTS (
    SELECT FROM pg_index WHERE indrelid = to_regclass('mesh_messages') AND indisprimary AND indnkeyatts > 1
) THEN
                CREATE OR REPLACE TRIGGER mesh_deliveries_seq BEFORE INSERT ON mesh_deliveries FOR EACH ROW WHEN (NEW.seq < 1000000000000000 OR NEW.state = 'waiting') EXECUTE FUNCTION mesh_delivery_seq();
                ALTER TABLE mesh_deliveries ENABLE ALWAYS TRIGGER mesh_deliveries_seq;
            END IF;
        END $do$

-- part: ordinary mesh
ALTER TABLE mesh ENABLE TRIGGER mesh_version

-- part: ordinary mesh
ALTER TABLE mesh ENABLE TRIGGER mesh_log

-- part: ordinary mesh
ALTER TABLE mesh ENABLE TRIGGER mesh_truncate

-- part: ordinary nodes
ALTER TABLE nodes ENABLE TRIGGER nodes_version

-- part: ordinary nodes
ALTER TABLE nodes ENABLE TRIGGER nodes_log

-- part: ordinary nodes
ALTER TABLE nodes ENABLE TRIGGER nodes_truncate

-- part: ordinary routes
ALTER TABLE routes ENABLE TRIGGER routes_version

-- part: ordinary routes
ALTER TABLE routes ENABLE TRIGGER routes_log

-- part: ordinary routes
ALTER TABLE routes ENABLE TRIGGER routes_truncate

-- part: ordinary mesh_state
ALTER TABLE mesh_state ENABLE TRIGGER mesh_state_version

-- part: ordinary mesh_state
ALTER TABLE mesh_state ENABLE TRIGGER mesh_state_log

-- part: ordinary mesh_state
ALTER TABLE mesh_state ENABLE TRIGGER mesh_state_truncate

-- part: ordinary mesh_runtime_config
ALTER TABLE mesh_runtime_config ENABLE TRIGGER mesh_runtime_config_version

-- part: ordinary mesh_runtime_config
ALTER TABLE mesh_runtime_config ENABLE TRIGGER mesh_runtime_config_log

-- part: ordinary mesh_runtime_config
ALTER TABLE mesh_runtime_config ENABLE TRIGGER mesh_runtime_config_truncate

-- part: ordinary mesh_routing_table
ALTER TABLE mesh_routing_table ENABLE TRIGGER mesh_routing_table_version

-- part: ordinary mesh_routing_table
ALTER TABLE mesh_routing_table ENABLE TRIGGER mesh_routing_table_log

-- part: ordinary mesh_routing_table
ALTER TABLE mesh_routing_table ENABLE TRIGGER mesh_routing_table_truncate

-- part: ordinary mesh_changes_epoch
DROP TRIGGER IF EXISTS mesh_changes_epoch_own ON mesh_changes_epoch

-- part: ordinary mesh_changes_epoch
DROP TRIGGER IF EXISTS mesh_changes_epoch_kept ON mesh_changes_epoch

-- part: ordinary mesh_changes
DROP TRIGGER IF EXISTS mesh_changes_own ON mesh_changes

-- part: ordinary mesh_deliveries
DROP TRIGGER IF EXISTS mesh_deliveries_seq ON mesh_deliveries
