-- The statements of revision 0012, each below the name of its part. Released: never edit this file.

-- part: upgrade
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
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: upgrade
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
                'AS '::text || pg_catalog.quote_literal(body);
            
        END $do$

-- part: downgrade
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

-- part: downgrade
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
