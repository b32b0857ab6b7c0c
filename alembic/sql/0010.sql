-- The statements of revision 0010, each below the name of its part. Released: never edit this file.

-- part: log
CREATE SEQUENCE IF NOT EXISTS mesh_version_seq AS bigint

-- part: log
SELECT setval('mesh_version_seq', greatest(last_value, (extract(epoch FROM clock_timestamp()) * 1000000)::bigint)) FROM mesh_version_seq

-- part: log
CREATE TABLE IF NOT EXISTS mesh_changes (
            xid bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
            number bigint NOT NULL,
            aggregate text NOT NULL,
            key text NOT NULL,
            changed_at timestamptz NOT NULL DEFAULT now(),
            CONSTRAINT mesh_changes_pkey PRIMARY KEY (xid, number)
        )

-- part: log
CREATE TABLE IF NOT EXISTS mesh_changes_epoch (
            id boolean NOT NULL DEFAULT true,
            epoch uuid NOT NULL DEFAULT gen_random_uuid(),
            compacted bigint NOT NULL DEFAULT 0,
            CONSTRAINT mesh_changes_epoch_pkey PRIMARY KEY (id),
            CONSTRAINT mesh_changes_epoch_id_check CHECK (id)
        )

-- part: log
INSERT INTO mesh_changes_epoch DEFAULT VALUES ON CONFLICT DO NOTHING

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  drawn := pg_catalog.nextval(%2$L); NEW.version := drawn; RETURN NEW; END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_version()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_version() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  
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
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  UPDATE %1$s.mesh_changes_epoch SET epoch = pg_catalog.gen_random_uuid(); RETURN NULL; END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_changes_lost()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_changes_lost() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  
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
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  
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
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  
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
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.key OPERATOR(pg_catalog.=) NEW.key THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'state', OLD.key);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'state', NEW.key);
            END IF;
            
            RETURN NULL;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_state_log()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_state_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  
            IF TG_OP OPERATOR(pg_catalog.=) 'DELETE' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.key OPERATOR(pg_catalog.=) NEW.key THEN
                drawn := pg_catalog.nextval(%2$L); INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (drawn, 'runtime_config', OLD.key);
            END IF;
            IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' OR TG_OP OPERATOR(pg_catalog.=) 'UPDATE' AND NOT OLD.version OPERATOR(pg_catalog.=) NEW.version THEN
                INSERT INTO %1$s.mesh_changes (number, aggregate, key) VALUES (NEW.version, 'runtime_config', NEW.key);
            END IF;
            
            RETURN NULL;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_runtime_config_log()'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_runtime_config_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: log
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  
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
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: mesh
CREATE OR REPLACE TRIGGER mesh_version BEFORE INSERT OR UPDATE ON mesh FOR EACH ROW EXECUTE FUNCTION mesh_version()

-- part: mesh
CREATE OR REPLACE TRIGGER mesh_log AFTER INSERT OR DELETE OR UPDATE ON mesh FOR EACH ROW EXECUTE FUNCTION mesh_log()

-- part: mesh
CREATE OR REPLACE TRIGGER mesh_truncate AFTER TRUNCATE ON mesh FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: nodes
CREATE OR REPLACE TRIGGER nodes_version BEFORE INSERT OR UPDATE ON nodes FOR EACH ROW EXECUTE FUNCTION mesh_version()

-- part: nodes
CREATE OR REPLACE TRIGGER nodes_log AFTER INSERT OR DELETE OR UPDATE ON nodes FOR EACH ROW EXECUTE FUNCTION nodes_log()

-- part: nodes
CREATE OR REPLACE TRIGGER nodes_truncate AFTER TRUNCATE ON nodes FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: routes
CREATE OR REPLACE TRIGGER routes_version BEFORE INSERT OR UPDATE ON routes FOR EACH ROW EXECUTE FUNCTION mesh_version()

-- part: routes
CREATE OR REPLACE TRIGGER routes_log AFTER INSERT OR DELETE OR UPDATE ON routes FOR EACH ROW EXECUTE FUNCTION routes_log()

-- part: routes
CREATE OR REPLACE TRIGGER routes_truncate AFTER TRUNCATE ON routes FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: mesh_state
CREATE OR REPLACE TRIGGER mesh_state_version BEFORE INSERT OR UPDATE ON mesh_state FOR EACH ROW EXECUTE FUNCTION mesh_entry_version()

-- part: mesh_state
CREATE OR REPLACE TRIGGER mesh_state_log AFTER INSERT OR DELETE OR UPDATE ON mesh_state FOR EACH ROW EXECUTE FUNCTION mesh_state_log()

-- part: mesh_state
CREATE OR REPLACE TRIGGER mesh_state_truncate AFTER TRUNCATE ON mesh_state FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: mesh_runtime_config
CREATE OR REPLACE TRIGGER mesh_runtime_config_version BEFORE INSERT OR UPDATE ON mesh_runtime_config FOR EACH ROW EXECUTE FUNCTION mesh_entry_version()

-- part: mesh_runtime_config
CREATE OR REPLACE TRIGGER mesh_runtime_config_log AFTER INSERT OR DELETE OR UPDATE ON mesh_runtime_config FOR EACH ROW EXECUTE FUNCTION mesh_runtime_config_log()

-- part: mesh_runtime_config
CREATE OR REPLACE TRIGGER mesh_runtime_config_truncate AFTER TRUNCATE ON mesh_runtime_config FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: mesh_routing_table
CREATE OR REPLACE TRIGGER mesh_routing_table_version BEFORE INSERT OR UPDATE ON mesh_routing_table FOR EACH ROW EXECUTE FUNCTION mesh_version()

-- part: mesh_routing_table
CREATE OR REPLACE TRIGGER mesh_routing_table_log AFTER INSERT OR DELETE OR UPDATE ON mesh_routing_table FOR EACH ROW EXECUTE FUNCTION mesh_routing_table_log()

-- part: mesh_routing_table
CREATE OR REPLACE TRIGGER mesh_routing_table_truncate AFTER TRUNCATE ON mesh_routing_table FOR EACH STATEMENT EXECUTE FUNCTION mesh_changes_lost()

-- part: no log
DROP FUNCTION mesh_log()

-- part: no log
DROP FUNCTION nodes_log()

-- part: no log
DROP FUNCTION routes_log()

-- part: no log
DROP FUNCTION mesh_state_log()

-- part: no log
DROP FUNCTION mesh_runtime_config_log()

-- part: no log
DROP FUNCTION mesh_routing_table_log()

-- part: no log
DROP FUNCTION mesh_version()

-- part: no log
DROP FUNCTION mesh_entry_version()

-- part: no log
DROP FUNCTION mesh_changes_lost()

-- part: no log
DROP TABLE mesh_changes

-- part: no log
DROP TABLE mesh_changes_epoch

-- part: no log
DROP SEQUENCE mesh_version_seq
