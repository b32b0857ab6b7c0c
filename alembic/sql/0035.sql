-- The statements of revision 0035, each below the name of its part. Never edit this file after its release.
--
-- The function runs as the owner to see the deliveries of all tenants, so it returns only 20 bits of each receiver's
-- digest. It checks its caller's privilege on the table, so that existing service roles need no new grant. It returns
-- no row if that privilege is missing, or if policies also apply to the owner.

-- part: upgrade
DO $do$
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
    GRANT EXECUTE ON FUNCTION mesh_delivery_hint(timestamptz, text[], integer) TO PUBLIC;
END $do$
