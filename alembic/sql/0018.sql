-- The statements of revision 0018, each below the name of its part. Released: never edit this file.

-- part: upgrade
DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body$DECLARE drawn bigint; BEGIN  
            
        drawn := pg_catalog.nextval(%2$L);
        WHILE drawn <= greatest(1000000000000000, 0) LOOP
            IF pg_try_advisory_xact_lock(7882833614897112433) THEN
                PERFORM setval(%2$L, greatest(pg_sequence_last_value(%2$L), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, greatest(1000000000000000, 0)));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            drawn := pg_catalog.nextval(%2$L);
        END LOOP;
    
            INSERT INTO %1$s.mesh_changes (number, aggregate, key)
            VALUES (drawn, $1::text || $2, $3);
            RETURN drawn;
         END$body$, place, place || '.mesh_version_seq'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.mesh_log_change(oid, text, text)'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_log_change(oid, text, text) RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER '
                'SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = 'mesh_log_change(oid, text, text)'::pg_catalog.regprocedure::oid AND grantee <> proowner AND NOT known
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION mesh_log_change(oid, text, text) FROM '::text || others || ' CASCADE'::text;
            END LOOP;

        END $do$

-- part: downgrade
DO $do$
    DECLARE step text;
    BEGIN
        FOR step IN SELECT DISTINCT 'DROP FUNCTION ' || tgfoid::regprocedure || ' CASCADE' FROM (
    SELECT tgrelid, tgfoid, encode(btrim(tgargs, '\x00'), 'escape') AS signature,
        array_agg(replace(tgname, 'mesh_watch_partitions', 'mesh_watch_rows')) FILTER (WHERE tgenabled = 'A') AS firing
    FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
    WHERE tgname IN ('mesh_watch_rows', 'mesh_watch_partitions', 'mesh_watch_truncate') AND tgparentid = 0 AND strpos(
        prosrc, (SELECT quote_ident(nspname) FROM pg_namespace WHERE oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('mesh_changes'))) || '.mesh_log_change('
    ) > 0
    GROUP BY tgrelid, tgfoid, tgargs
) AS watched
        LOOP EXECUTE step; END LOOP;
        DROP FUNCTION mesh_log_change(oid, text, text);
    END $do$
