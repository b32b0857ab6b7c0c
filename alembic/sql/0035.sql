-- The statements of revision 0035, each below the name of its part. Never edit this file after its release.
--
-- The function runs as the owner to see the deliveries of all tenants, so it returns only 20 bits of each receiver's
-- digest. It checks its caller's privilege on the table, so that existing service roles need no new grant. It returns
-- no row if that privilege is missing, or if policies also apply to the owner.

-- part: upgrade
DO $do$
DECLARE
    is_new boolean := pg_catalog.to_regproc(
        pg_catalog.format('%I.mesh_delivery_hint', pg_catalog.current_schema())
    ) IS NULL;
BEGIN
    EXECUTE pg_catalog.format(
        $create$
        CREATE OR REPLACE FUNCTION mesh_delivery_hint(since timestamptz, names text[], most integer)
        RETURNS TABLE (queue oid, recent integer[], looked_up integer[]) LANGUAGE plpgsql STABLE SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan
        SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS %L
        $create$,
        pg_catalog.format(
            $body$
            DECLARE
                caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
            BEGIN
                queue := CAST(%1$L AS regclass);
                IF row_security_active(queue) OR NOT has_table_privilege(caller, queue, 'SELECT') THEN
                    RETURN;
                END IF;
                recent := ARRAY(
                    SELECT %2$s FROM %1$s AS d WHERE d.state COLLATE "C" IN ('queued', 'leased')
                    AND d.available_at >= $1 AND d.available_at <= statement_timestamp()
                    ORDER BY d.available_at, d.seq LIMIT $3
                );
                looked_up := ARRAY(
                    SELECT %2$s FROM unnest($2) AS given (receiver) CROSS JOIN LATERAL (
                        SELECT due.receiver FROM %1$s AS due WHERE due.receiver = given.receiver
                        AND due.state IN ('queued', 'leased') AND due.available_at <= statement_timestamp()
                        ORDER BY due.available_at, due.seq LIMIT 100
                    ) AS d
                );
                RETURN NEXT;
            END
            $body$,
            pg_catalog.format('%I.mesh_deliveries', pg_catalog.current_schema()),
            $sum$CAST(CAST('x' || encode(sha256(convert_to(d.receiver, 'UTF8')), 'hex') AS bit(20)) AS integer)$sum$
        )
    );
    IF is_new THEN
        GRANT EXECUTE ON FUNCTION mesh_delivery_hint(timestamptz, text[], integer) TO PUBLIC;
    END IF;
END $do$

-- part: trigger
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
                'SET enable_sort = off SET jit = off SET search_path = pg_catalog, pg_temp AS '::text || pg_catalog.quote_literal(body);
            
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

-- part: downgrade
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
