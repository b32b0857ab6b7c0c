-- The statements of revision 0040, each below the name of its part. Never edit this file after its release.
--
-- A row of mesh_commits is the token of one commit, apart from the mark, which has a value in `complete_since`. The
-- table has every unexpired token that was committed after that time. The mark's `expires_at` is where pruning resumes.
--
-- The functions run as the owner, so that services need no new grant, and no caller can change or delete an unexpired
-- token. Their parameters have no names, because HTTP data APIs such as PostgREST cannot call such a function.

-- part: triggers
DO $do$
DECLARE
    tokens text := pg_catalog.format('%I.mesh_commits', pg_catalog.current_schema());
    is_new boolean := pg_catalog.to_regproc(
        pg_catalog.format('%I.mesh_record_commit', pg_catalog.current_schema())
    ) IS NULL;
    step text;
BEGIN
    IF pg_catalog.to_regclass(tokens) IS NULL THEN
        CREATE TABLE mesh_commits (
            expires_at timestamptz NOT NULL DEFAULT 'epoch',
            id uuid NOT NULL DEFAULT pg_catalog.gen_random_uuid(),
            stored boolean NOT NULL DEFAULT false,
            complete_since timestamptz,
            CONSTRAINT mesh_commits_pkey PRIMARY KEY (expires_at, id)
        );
        CREATE INDEX mesh_commits_mark_idx ON mesh_commits (expires_at) WHERE complete_since IS NOT NULL;
    END IF;

    -- The arguments are the token's expiry time and id, and whether the client knows of a write. A write to a foreign
    -- table gets no transaction id. If the token has expired on its way, its refusal may have been pruned already.
    EXECUTE pg_catalog.format($create$
        CREATE OR REPLACE FUNCTION mesh_record_commit(float8, uuid, boolean) RETURNS void
        LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS %L
    $create$, pg_catalog.format($body$
        BEGIN
            IF $3 OR pg_current_xact_id_if_assigned() IS NOT NULL THEN
                IF current_setting('transaction_read_only') = 'on' THEN
                    RAISE invalid_transaction_state USING MESSAGE =
                        'a transaction that has written cannot store its commit token after SET TRANSACTION READ ONLY';
                END IF;
                INSERT INTO %1$s (expires_at, id, stored) VALUES (to_timestamp($1), $2, true);
                IF to_timestamp($1) BETWEEN now() AND clock_timestamp() THEN
                    RAISE serialization_failure USING MESSAGE = 'the commit has arrived after its token has expired';
                END IF;
            END IF;
        END
    $body$, tokens));

    -- The upsert waits for a commit that is under way, and makes a later one fail. It writes even if the token exists,
    -- so that its own commit waits until a synchronous standby has the token too.
    EXECUTE pg_catalog.format($create$
        CREATE OR REPLACE FUNCTION mesh_settle_commit(
            float8, uuid, OUT is_stored boolean, OUT has_expired boolean, OUT complete_for float8
        ) LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS %L
    $create$, pg_catalog.format($body$
        BEGIN
            INSERT INTO %1$s AS token (expires_at, id, stored) VALUES (to_timestamp($1), $2, false)
            ON CONFLICT ON CONSTRAINT mesh_commits_pkey DO UPDATE SET stored = token.stored
            RETURNING stored INTO is_stored;
            has_expired := to_timestamp($1) <= clock_timestamp();
            SELECT extract(epoch FROM clock_timestamp() - max(complete_since)) INTO complete_for
            FROM %1$s WHERE complete_since IS NOT NULL;
        END
    $body$, tokens));

    -- The argument limits the number of deleted rows. While an old snapshot keeps deleted rows, a scan from the start
    -- would pass over all of them. It is needed only for tokens that have arrived late, or if the clock was set back.
    EXECUTE pg_catalog.format($create$
        CREATE OR REPLACE FUNCTION mesh_prune_commits(integer) RETURNS void
        LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '10ms'
        SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS %L
    $create$, pg_catalog.format($body$
        DECLARE
            mark record;
            start timestamptz := 'epoch';
            reached timestamptz;
        BEGIN
            SELECT expires_at, id INTO mark FROM %1$s WHERE complete_since IS NOT NULL
            ORDER BY expires_at DESC LIMIT 1 FOR UPDATE NOWAIT;
            IF NOT FOUND THEN
                INSERT INTO %1$s (complete_since) VALUES (clock_timestamp());
                RETURN;
            END IF;
            IF mark.expires_at <= now() AND random() > 0.001 THEN
                start := mark.expires_at;
            END IF;
            WITH deleted AS (
                DELETE FROM %1$s WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM %1$s WHERE expires_at >= start AND expires_at < now() AND complete_since IS NULL
                    ORDER BY expires_at LIMIT $1
                ))
                RETURNING expires_at
            )
            SELECT max(expires_at) INTO reached FROM deleted;
            UPDATE %1$s SET expires_at = reached WHERE (expires_at, id) = (mark.expires_at, mark.id) AND reached IS NOT NULL;
        EXCEPTION WHEN lock_not_available THEN
            RETURN;
        END
    $body$, tokens));

    IF is_new THEN
        GRANT EXECUTE ON FUNCTION mesh_record_commit, mesh_settle_commit, mesh_prune_commits TO PUBLIC;
    END IF;

    -- Default privileges would let a tenant delete the tokens of others.
    FOR step IN
        SELECT pg_catalog.format(
            'REVOKE %s ON %s FROM %s CASCADE', privilege_type, tokens, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        )
        FROM pg_catalog.pg_class, pg_catalog.aclexplode(relacl)
        WHERE oid = tokens::regclass AND grantee <> relowner AND privilege_type <> 'SELECT'
    LOOP
        EXECUTE step;
    END LOOP;
END $do$

-- part: readers
DO $do$
DECLARE
    reader text;
BEGIN
    -- Only backups read this other table. Those of earlier releases include mesh_commits.
    FOR reader IN
        SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_catalog.pg_class, pg_catalog.aclexplode(relacl)
        WHERE oid = 'mesh_consensus_log_stale'::regclass AND grantee <> relowner AND privilege_type = 'SELECT'
    LOOP
        EXECUTE 'GRANT SELECT ON mesh_commits TO ' || reader;
    END LOOP;
END $do$

-- part: forget
-- The refusals stay, because their commits may still be on their way.
DELETE FROM mesh_commits WHERE stored OR complete_since IS NOT NULL

-- part: forget
INSERT INTO mesh_commits (complete_since) VALUES (pg_catalog.clock_timestamp())
