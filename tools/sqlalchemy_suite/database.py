"""Prepare a database of the library for SQLAlchemy's tests."""

import psycopg
from psycopg import sql

LOCK_TIMEOUT_S = 2
"""Two Sessions of one test can wait for each other in one thread, which only a timeout ends."""

# The tests expect the first two schemas, and create another table named `nodes`. Whatever they create has a higher
# oid than the relations in `harness.known`.
_SETUP = r"""
    CREATE SCHEMA test_schema;
    CREATE SCHEMA test_schema_2;
    CREATE SCHEMA harness;
    ALTER TABLE nodes SET SCHEMA harness;
    CREATE TABLE harness.known AS SELECT oid AS id FROM pg_class;

    -- The library writes JSON without spaces between its tokens, and the type json keeps the text as it was sent.
    CREATE FUNCTION harness.compact(document json) RETURNS text LANGUAGE sql
    RETURN regexp_replace(document::text, '("(?:[^"\\]|\\.)*")|\s+', '\1', 'g');

    CREATE FUNCTION harness.dump() RETURNS jsonb LANGUAGE plpgsql AS $$
    DECLARE
        relation regclass;
        columns text;
        contents jsonb;
        result jsonb := '{}';
    BEGIN
        FOR relation IN
            SELECT oid FROM pg_class
            WHERE oid > (SELECT max(id) FROM harness.known) AND relkind = 'r' AND relpersistence = 'p'
            AND relnamespace <> 'harness'::regnamespace AND pg_relation_size(oid) > 0
        LOOP
            SELECT string_agg(
                format(CASE atttypid WHEN 'json'::regtype THEN 'harness.compact(%I)' ELSE '%I' END, attname),
                ', ' ORDER BY attnum
            ) INTO columns FROM pg_attribute WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped;
            EXECUTE format(
                'SELECT jsonb_agg(line ORDER BY line) FROM (SELECT ROW(%s)::text AS line FROM %s) AS lines',
                columns, relation
            ) INTO contents;
            result := result || jsonb_strip_nulls(jsonb_build_object(relation, contents));
        END LOOP;
        RETURN result;
    END $$;
"""
DUMP_ROWS = b"SELECT harness.dump()"
"""Returns the rows of the tests' tables as JSON."""
SET_SEQUENCES = """
    SELECT setval(seqrelid, %s) FROM pg_sequence
    WHERE seqrelid > (SELECT max(id) FROM harness.known) AND seqmax > 100000000
"""
"""Sets the tests' sequences, except those whose range may be too small."""


def prepare_template(url: str) -> None:
    with psycopg.connect(url) as connection:
        connection.execute(_SETUP)


def set_lock_timeout(url: str) -> None:
    """Set a database's lock timeout, which it cannot inherit from the template."""
    with psycopg.connect(url) as connection:
        statement = sql.SQL("ALTER DATABASE {} SET lock_timeout = {}")
        connection.execute(statement.format(sql.Identifier(connection.info.dbname), f"{LOCK_TIMEOUT_S}s"))
