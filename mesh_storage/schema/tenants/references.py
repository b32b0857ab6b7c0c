"""The triggers that reject a foreign key to another tenant's row. PostgreSQL's own check ignores policies.

A policy with a subquery would reject self-references, rows of one statement and deferred keys. A statement trigger
allows them. It reads the keys from the catalog, so it also covers the keys of later revisions. A deferred key may get
its target after the statement, so a row trigger checks it at the commit. That trigger is too slow for every table, and
its condition cannot read the catalog, so it fires only if a trigger before the statement has set a flag.
"""

POLICY = "mesh_tenant"
"""The name of the restrictive policy, which also marks a table as isolated."""

# A key to a partitioned table has a copy for each partition. A key without triggers is NOT ENFORCED. A table
# keeps our triggers if a downgrade drops its column.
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
    AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = conrelid AND attname = 'tenant')
    AND EXISTS (SELECT FROM pg_trigger WHERE tgconstraint = c.oid)
    AND NOT EXISTS (SELECT FROM pg_constraint WHERE oid = c.conparentid AND conrelid = c.conrelid)
"""
# If a policy applies to the function's role, the function looks as each written tenant in turn. A row that it cannot
# see then counts as another tenant's.
_CHECK = f"""
    DECLARE
        may_defer boolean;  -- It is NULL if the table has no foreign key.
        foreign_key record;
        caller text := current_setting('app.tenant', true);
        is_hidden boolean;
        tenants text[];
        viewer text;
        query text;
        is_violated boolean;
    BEGIN
        SELECT bool_or(condeferrable) INTO may_defer FROM pg_constraint WHERE conrelid = TG_RELID AND contype = 'f';
        IF TG_WHEN = 'BEFORE' AND may_defer THEN
            PERFORM set_config(TG_ARGV[0], 'on', true);
        END IF;
        IF TG_WHEN = 'BEFORE' OR may_defer IS NULL THEN
            RETURN NULL;
        END IF;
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

CREATE_TRIGGERS = f"""
    DECLARE
        -- A role that may refer to another role's table need not be able to read it, so the writer looks instead.
        security text := CASE WHEN EXISTS (
            SELECT FROM pg_class WHERE relkind IN ('r', 'p') AND NOT pg_has_role(relowner, 'USAGE') AND (
                has_any_column_privilege(oid, 'REFERENCES')
                OR oid IN (SELECT confrelid FROM pg_constraint WHERE conrelid = relation)
            )
        ) THEN 'INVOKER' ELSE 'DEFINER' END;
        -- Each migrating role gets its own function, because only the owner could replace it.
        routine text := (
            SELECT concat(relnamespace::regnamespace, '.mesh_check_keys_', left(md5(current_user || security), 8))
            FROM pg_class WHERE oid = relation
        );
        flag text := quote_literal(
            concat('mesh_storage.defers_', left(md5(coalesce(pg_partition_root(relation), relation)::text), 8))
        );
        grantee_name text;
    BEGIN
        EXECUTE concat(
            'CREATE OR REPLACE FUNCTION ', routine, '() RETURNS trigger LANGUAGE plpgsql SECURITY ', security,
            ' SET search_path = pg_catalog, pg_temp SET jit = off AS ', quote_literal($body${_CHECK}$body$)
        );
        FOR grantee_name IN
            SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
            FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            WHERE oid = routine::regproc AND grantee <> proowner
        LOOP
            EXECUTE concat('REVOKE ALL ON FUNCTION ', routine, '() FROM ', grantee_name);
        END LOOP;
        EXECUTE concat(
            'CREATE OR REPLACE TRIGGER {POLICY}_insert AFTER INSERT ON ', relation,
            ' REFERENCING NEW TABLE AS new_rows EXECUTE FUNCTION ', routine, '()'
        );
        EXECUTE concat(
            'CREATE OR REPLACE TRIGGER {POLICY}_update AFTER UPDATE ON ', relation,
            ' REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows EXECUTE FUNCTION ', routine, '()'
        );
        EXECUTE concat(
            'CREATE OR REPLACE TRIGGER {POLICY}_prepare BEFORE INSERT OR UPDATE ON ', relation,
            ' EXECUTE FUNCTION ', routine, '(', flag, ')'
        );
        -- A partition inherits this trigger. It follows PostgreSQL's own check, because triggers fire in name order.
        CONTINUE WHEN EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = relation AND tgname = '{POLICY}_commit' AND tgparentid <> 0
        );
        IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = relation AND tgname = '{POLICY}_commit') THEN
            EXECUTE concat('DROP TRIGGER {POLICY}_commit ON ', relation);
        END IF;
        EXECUTE concat(
            'CREATE CONSTRAINT TRIGGER {POLICY}_commit AFTER INSERT OR UPDATE ON ', relation, ' INITIALLY DEFERRED ',
            'FOR EACH ROW WHEN (current_setting(', flag, $$, true) = 'on') EXECUTE FUNCTION $$, routine, '()'
        );
    END;
"""
"""PL/pgSQL for the end of a loop's body, which creates the function and the triggers of the table `relation`."""
