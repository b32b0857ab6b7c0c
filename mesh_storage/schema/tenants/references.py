"""The triggers that reject a foreign key to another tenant's row. PostgreSQL's own check ignores policies.

A policy with a subquery would reject self-references, rows of one statement and deferred keys. A statement trigger
allows them. It reads the keys from the catalog, so it also covers the keys of later revisions. A deferred key may get
its target after the statement, so a table with such a key also has each written row checked when it commits.
"""

POLICY = "mesh_tenant"
"""The name of the restrictive policy, which also marks a table as isolated."""

# A key to a partitioned table has a copy for each partition. A key without triggers is NOT ENFORCED.
_KEYS = f"""
    SELECT conname, confrelid::regclass AS target, condeferrable, condeferred, pairs.*
    FROM pg_constraint AS c, LATERAL (
        SELECT string_agg(concat(quote_ident(own.attname), ' AS key', place), ', ') AS columns,
            string_agg(concat('written.key', place), ', ') AS aliases,
            string_agg(concat('stored.', quote_ident(own.attname)), ', ') AS stored,
            string_agg(concat(
                'parent.', quote_ident(other.attname), ' OPERATOR(', oprnamespace::regnamespace, '.', oprname,
                ') written.key', place, ' COLLATE ' || nullif(other.attcollation, 0)::regcollation
            ), ' AND ') AS matches,
            bool_or(own.attname = 'tenant' AND other.attname = 'tenant') AS includes_tenant
        FROM unnest(conkey, confkey, conpfeqop) WITH ORDINALITY AS pair (own_number, other_number, equality, place)
        JOIN pg_attribute AS own ON (own.attrelid, own.attnum) = (conrelid, own_number)
        JOIN pg_attribute AS other ON (other.attrelid, other.attnum) = (confrelid, other_number)
        JOIN pg_operator ON pg_operator.oid = equality
    ) AS pairs
    WHERE conrelid = TG_RELID AND contype = 'f' AND NOT includes_tenant
    AND CASE TG_LEVEL WHEN 'ROW' THEN condeferrable ELSE NOT condeferred END
    AND EXISTS (SELECT FROM pg_policy WHERE polrelid = confrelid AND polname = '{POLICY}')
    AND EXISTS (SELECT FROM pg_trigger WHERE tgconstraint = c.oid)
    AND NOT EXISTS (SELECT FROM pg_constraint WHERE oid = c.conparentid AND conrelid = c.conrelid)
"""
# The function's owner is subject to the target's policy if another role owns that table, or if the policy is forced.
# It then looks as each written tenant in turn, and takes a row that it cannot see for another tenant's.
_CHECK = f"""
    DECLARE
        foreign_key record;
        caller text := current_setting('app.tenant', true);
        is_hidden boolean;
        tenants text[];
        viewer text;
        query text;
        is_violated boolean;
    BEGIN
        FOR foreign_key IN {_KEYS} LOOP
            is_hidden := row_security_active(foreign_key.target) OR row_security_active(TG_RELID);
            IF NOT is_hidden THEN
                tenants := ARRAY[NULL];
            ELSIF TG_LEVEL = 'ROW' THEN
                tenants := ARRAY[NEW.tenant::text];
            ELSE
                tenants := ARRAY(SELECT DISTINCT tenant::text FROM new_rows);
            END IF;
            query := concat('SELECT tenant::text, ', foreign_key.columns, ' FROM ');
            query := concat(
                'SELECT true FROM (', query, CASE TG_LEVEL WHEN 'ROW' THEN '(SELECT ($1).*) AS n' ELSE 'new_rows' END,
                CASE WHEN TG_OP = 'UPDATE' THEN concat(
                    ' EXCEPT ALL ', query, CASE TG_LEVEL WHEN 'ROW' THEN '(SELECT ($2).*) AS o' ELSE 'old_rows' END
                ) END,
                ') AS written WHERE CASE WHEN ROW(', foreign_key.aliases, ') IS NOT NULL',
                CASE WHEN is_hidden THEN ' AND written.tenant = $3' END,
                ' AND NOT coalesce((SELECT bool_and(parent.tenant::text = written.tenant) FROM ', foreign_key.target,
                ' AS parent WHERE ', foreign_key.matches, '), $4) THEN ',
                -- The transaction may have changed or deleted the row since.
                CASE TG_LEVEL WHEN 'ROW' THEN concat(
                    'EXISTS (SELECT FROM ', TG_RELID::regclass, ' AS stored WHERE stored.tenant::text = written.tenant',
                    ' AND ROW(', foreign_key.stored, ')::text = ROW(', foreign_key.aliases, ')::text)'
                ) ELSE 'true' END,
                ' END LIMIT 1'
            );
            FOREACH viewer IN ARRAY tenants LOOP
                IF is_hidden THEN
                    PERFORM set_config('app.tenant', viewer, true);
                END IF;
                EXECUTE query INTO is_violated
                USING NEW, OLD, viewer, TG_LEVEL <> 'ROW' AND (foreign_key.condeferrable OR NOT is_hidden);
                IF is_violated THEN
                    RAISE foreign_key_violation USING SCHEMA = TG_TABLE_SCHEMA, TABLE = TG_TABLE_NAME,
                        CONSTRAINT = foreign_key.conname, MESSAGE = concat(
                            'insert or update on table "', TG_TABLE_NAME, '" violates foreign key constraint "',
                            foreign_key.conname, '"'
                        ), DETAIL = concat(
                            'Key is not present in table "',
                            (SELECT relname FROM pg_class WHERE oid = foreign_key.target), '".'
                        );
                END IF;
            END LOOP;
            IF is_hidden THEN
                PERFORM set_config('app.tenant', coalesce(caller, ''), true);
            END IF;
        END LOOP;
        RETURN NULL;
    END
"""
# This is IMMUTABLE so that a trigger's condition evaluates it once for a statement, and not for each row. Such a
# condition is prepared again for each statement, so it notices a new key.
_HAS_DEFERRABLE_KEY = """
    BEGIN
        RETURN EXISTS (SELECT FROM pg_constraint WHERE conrelid = $1 AND contype = 'f' AND condeferrable);
    END
"""

CREATE_FUNCTIONS = f"""
    -- Each migrating role gets its own functions, because only their owner could replace them.
    routine := (
        SELECT concat(relnamespace::regnamespace, '.mesh_tenant_', left(md5(current_user), 8))
        FROM pg_class WHERE oid = relation
    );
    EXECUTE concat(
        'CREATE OR REPLACE FUNCTION ', routine, '_check() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER ',
        'SET search_path = pg_catalog, pg_temp SET jit = off AS ', quote_literal($body${_CHECK}$body$)
    );
    FOR step IN
        SELECT concat('REVOKE ALL ON FUNCTION ', routine, '_check() FROM ', coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
        WHERE oid = concat(routine, '_check()')::regprocedure AND grantee <> proowner
    LOOP
        EXECUTE step;
    END LOOP;
    EXECUTE concat(
        'CREATE OR REPLACE FUNCTION ', routine, '_defers(regclass) RETURNS boolean LANGUAGE plpgsql IMMUTABLE ',
        'SET search_path = pg_catalog, pg_temp AS ', quote_literal($body${_HAS_DEFERRABLE_KEY}$body$)
    );
    EXECUTE concat('GRANT EXECUTE ON FUNCTION ', routine, '_defers(regclass) TO PUBLIC');
"""
"""PL/pgSQL that creates the functions in the schema of the table `relation`, and stores their prefix in `routine`."""
CREATE_TRIGGERS = f"""
    EXECUTE concat(
        'CREATE OR REPLACE TRIGGER {POLICY}_insert AFTER INSERT ON ', relation,
        ' REFERENCING NEW TABLE AS new_rows EXECUTE FUNCTION ', routine, '_check()'
    );
    EXECUTE concat(
        'CREATE OR REPLACE TRIGGER {POLICY}_update AFTER UPDATE ON ', relation,
        ' REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows EXECUTE FUNCTION ', routine, '_check()'
    );
    -- A partition inherits this trigger. It fires after PostgreSQL's own check, because triggers fire in name order.
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = relation AND tgname = '{POLICY}_commit') THEN
        EXECUTE concat(
            'CREATE CONSTRAINT TRIGGER {POLICY}_commit AFTER INSERT OR UPDATE ON ', relation,
            ' INITIALLY DEFERRED FOR EACH ROW WHEN (', routine, '_defers(', quote_literal(relation), ')) ',
            'EXECUTE FUNCTION ', routine, '_check()'
        );
    END IF;
"""
"""PL/pgSQL that attaches the functions with the prefix `routine` to the table `relation`."""
