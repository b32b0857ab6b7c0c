"""SQL for each kind of object that pg_dump knows, and a generator of schemas from it.

Each recipe is complete in itself. It uses the schema `{s}`, the table `{t}`, the role `{r}` and the database `{d}`,
and `{n}` keeps the names of objects without a schema apart.
"""

import random

from psycopg import sql
from psycopg.conninfo import conninfo_to_dict

TABLE = """
    CREATE TABLE {t} (id serial PRIMARY KEY, name text UNIQUE, price numeric(8, 3) CHECK (price > 0), at timestamptz);
    INSERT INTO {t} (name, price, at) VALUES ('müller', 1.234, '2027-01-04 23:30+00'), (E'a\\tb\\\\.', 2, NULL)
"""
RECIPES = {
    "types": """
        CREATE TYPE {s}.mood AS ENUM ('good', 'it''s; bad');
        CREATE TYPE {s}.pair AS (a integer, b {s}.mood[]);
        CREATE TYPE {s}.span AS RANGE (subtype = float8);
        CREATE DOMAIN {s}.positive AS integer DEFAULT 1 NOT NULL CHECK (VALUE > 0);
        CREATE TABLE {s}.typed (pair {s}.pair, span {s}.span, number {s}.positive);
        INSERT INTO {s}.typed VALUES ((1, '{{good}}'), '[1,2)', 2);
        ALTER DOMAIN {s}.positive ADD CONSTRAINT small CHECK (VALUE < 3) NOT VALID;
        CREATE TABLE {s}.pairs OF {s}.pair (PRIMARY KEY (a));
        COMMENT ON CONSTRAINT small ON DOMAIN {s}.positive IS 'unchecked'
    """,
    "base type and cast": """
        CREATE TYPE {s}.word;
        CREATE FUNCTION {s}.word_in(cstring) RETURNS {s}.word LANGUAGE internal IMMUTABLE STRICT AS 'textin';
        CREATE FUNCTION {s}.word_out({s}.word) RETURNS cstring LANGUAGE internal IMMUTABLE STRICT AS 'textout';
        CREATE TYPE {s}.word (input = {s}.word_in, output = {s}.word_out, like = text);
        CREATE CAST ({s}.word AS text) WITHOUT FUNCTION;
        CREATE FUNCTION {s}.from_sql(internal) RETURNS internal LANGUAGE internal IMMUTABLE AS 'int4in';
        CREATE TRANSFORM FOR {s}.word LANGUAGE sql (FROM SQL WITH FUNCTION {s}.from_sql(internal));
        CREATE TYPE {s}.unfinished
    """,
    "routines": """
        CREATE FUNCTION {s}.add(integer, integer) RETURNS integer LANGUAGE sql IMMUTABLE RETURN $1 + $2;
        CREATE AGGREGATE {s}.total(integer) (sfunc = {s}.add, stype = integer);
        CREATE OPERATOR {s}.<+> (function = {s}.add, leftarg = integer, rightarg = integer);
        CREATE PROCEDURE {s}.tidy() LANGUAGE plpgsql SECURITY DEFINER AS 'BEGIN NULL;
ALTER TABLE unknown OWNER TO nobody;
END';
        ALTER PROCEDURE {s}.tidy() OWNER TO {r};
        REVOKE ALL ON PROCEDURE {s}.tidy() FROM PUBLIC;
        CREATE FUNCTION {s}.handler() RETURNS language_handler LANGUAGE c AS '$libdir/plpgsql', 'plpgsql_call_handler';
        CREATE LANGUAGE language_{n} HANDLER {s}.handler
    """,
    "operator classes": """
        CREATE ACCESS METHOD index_method_{n} TYPE INDEX HANDLER bthandler;
        CREATE OPERATOR FAMILY {s}.family USING btree;
        CREATE OPERATOR CLASS {s}.ordered FOR TYPE integer USING btree FAMILY {s}.family AS
            OPERATOR 1 <, OPERATOR 2 <=, OPERATOR 3 =, OPERATOR 4 >=, OPERATOR 5 >, FUNCTION 1 btint4cmp(int4, int4);
        CREATE INDEX ON {t} (id {s}.ordered)
    """,
    "table access method": """
        CREATE ACCESS METHOD table_method_{n} TYPE TABLE HANDLER heap_tableam_handler;
        CREATE TABLE {s}.special (id integer) USING table_method_{n};
        CREATE UNLOGGED TABLE {s}.volatile (id integer) WITH (fillfactor = 50)
    """,
    "text search": """
        CREATE TEXT SEARCH PARSER {s}.parser
            (start = prsd_start, gettoken = prsd_nexttoken, end = prsd_end, lextypes = prsd_lextype);
        CREATE TEXT SEARCH TEMPLATE {s}.template (init = dsimple_init, lexize = dsimple_lexize);
        CREATE TEXT SEARCH DICTIONARY {s}.dictionary (template = {s}.template);
        CREATE TEXT SEARCH CONFIGURATION {s}.configuration (parser = {s}.parser);
        ALTER TEXT SEARCH CONFIGURATION {s}.configuration ADD MAPPING FOR word WITH {s}.dictionary;
        CREATE COLLATION {s}.plain FROM "C";
        CREATE CONVERSION {s}.conversion FOR 'LATIN1' TO 'UTF8' FROM iso8859_1_to_utf8
    """,
    "dependents of a key": """
        CREATE MATERIALIZED VIEW {s}.per_key AS SELECT id, name, count(*) FROM {t} GROUP BY id;
        CREATE UNIQUE INDEX ON {s}.per_key (id);
        CREATE VIEW {s}.grouped AS SELECT id, name FROM {t} GROUP BY id;
        CREATE MATERIALIZED VIEW {s}.on_top AS TABLE {s}.per_key;
        CREATE MATERIALIZED VIEW {s}.unfilled AS TABLE {s}.grouped WITH NO DATA;
        CREATE FUNCTION {s}.first_key() RETURNS text LANGUAGE sql BEGIN ATOMIC SELECT name FROM {t} GROUP BY id; END;
        COMMENT ON COLUMN {s}.per_key.name IS 'a comment'
    """,
    "partitions": """
        CREATE TABLE {s}.parted (id integer PRIMARY KEY, item integer REFERENCES {t}) PARTITION BY RANGE (id);
        CREATE TABLE {s}.low PARTITION OF {s}.parted FOR VALUES FROM (0) TO (10) PARTITION BY HASH (id);
        CREATE TABLE {s}.low_0 PARTITION OF {s}.low FOR VALUES WITH (MODULUS 1, REMAINDER 0);
        CREATE TABLE {s}.rest PARTITION OF {s}.parted DEFAULT;
        CREATE INDEX ON {s}.parted (item);
        INSERT INTO {s}.parted VALUES (1, 1), (50, 2);
        CREATE TABLE {s}.heir (extra text DEFAULT 'x') INHERITS ({t});
        INSERT INTO {s}.heir (name) VALUES ('heir')
    """,
    "columns and constraints": """
        CREATE TABLE {s}.detailed (
            id bigint GENERATED ALWAYS AS IDENTITY (START 7), doubled bigint GENERATED ALWAYS AS (id * 2) STORED,
            during int4range, EXCLUDE USING gist (during WITH &&), UNIQUE (doubled) DEFERRABLE
        );
        INSERT INTO {s}.detailed (during) VALUES ('[1,2)');
        ALTER TABLE {s}.detailed ADD CHECK (id > 100) NOT VALID, ALTER id SET STATISTICS 5, REPLICA IDENTITY FULL;
        CREATE STATISTICS {s}.statistics ON id, doubled FROM {s}.detailed
    """,
    "sequences": """
        CREATE SEQUENCE {s}.cycling MAXVALUE 999 START 500 CYCLE;
        SELECT setval({cycling}, 17);
        CREATE SEQUENCE {s}.falling INCREMENT -2;
        CREATE SEQUENCE {s}.restarted;
        ALTER SEQUENCE {s}.restarted RESTART 40
    """,
    "triggers and rules": """
        CREATE FUNCTION {s}.refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END';
        CREATE TABLE {s}.guarded AS TABLE {t};
        CREATE TRIGGER refuse BEFORE INSERT ON {s}.guarded FOR EACH ROW EXECUTE FUNCTION {s}.refuse();
        ALTER TABLE {s}.guarded ENABLE ALWAYS TRIGGER refuse;
        CREATE RULE keep AS ON DELETE TO {s}.guarded DO INSTEAD NOTHING
    """,
    "event triggers": """
        CREATE TABLE public.ddl_log (tag text);
        GRANT INSERT ON public.ddl_log TO PUBLIC;
        CREATE FUNCTION {s}.audit() RETURNS event_trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO public.ddl_log SELECT tg_tag WHERE tg_tag !~ ''^REFRESH''; END';
        CREATE EVENT TRIGGER audit_{n} ON ddl_command_end EXECUTE FUNCTION {s}.audit();
        COMMENT ON EVENT TRIGGER audit_{n} IS 'audits';
        CREATE FUNCTION {s}.protect() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END';
        CREATE EVENT TRIGGER protect_{n} ON ddl_command_start WHEN TAG IN ('DROP INDEX') EXECUTE FUNCTION {s}.protect();
        ALTER EVENT TRIGGER protect_{n} ENABLE ALWAYS
    """,
    "database settings": """
        CREATE TEXT SEARCH CONFIGURATION public.names (COPY = simple);
        ALTER DATABASE {d} SET default_text_search_config = 'public.names';
        ALTER DATABASE {d} SET timezone = 'Etc/GMT-9';
        ALTER DATABASE {d} SET log_min_duration_statement = 500;
        ALTER DATABASE {d} CONNECTION LIMIT 40;
        ALTER ROLE {r} IN DATABASE {d} SET search_path = {s}, public
    """,
    "access": """
        ALTER SCHEMA {s} OWNER TO {r};
        CREATE TABLE {s}.secret AS TABLE {t};
        ALTER TABLE {s}.secret ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, OWNER TO {r};
        CREATE POLICY first ON {s}.secret TO {r} USING (id = 1);
        CREATE POLICY priced ON {s}.secret AS RESTRICTIVE USING (price > 0);
        GRANT SELECT (name), INSERT ON {t} TO {r} WITH GRANT OPTION;
        CREATE MATERIALIZED VIEW {s}.shown AS TABLE {s}.secret WITH NO DATA;
        ALTER MATERIALIZED VIEW {s}.shown OWNER TO {r};
        REFRESH MATERIALIZED VIEW {s}.shown;
        ALTER DEFAULT PRIVILEGES IN SCHEMA {s} GRANT SELECT ON TABLES TO {r};
        ALTER DEFAULT PRIVILEGES FOR ROLE {r} REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
        REVOKE USAGE ON SCHEMA public FROM PUBLIC
    """,
    "foreign data": """
        CREATE FOREIGN DATA WRAPPER wrapper_{n};
        CREATE SERVER used_{n} FOREIGN DATA WRAPPER wrapper_{n};
        CREATE SERVER unused_{n} FOREIGN DATA WRAPPER wrapper_{n} OPTIONS (host 'example.invalid');
        CREATE USER MAPPING FOR {r} SERVER unused_{n} OPTIONS (user 'shop');
        CREATE FOREIGN TABLE {s}.stock (id integer) SERVER used_{n}
    """,
    "replication": """
        CREATE PUBLICATION tables_{n} FOR TABLE ONLY {t} (id, name) WHERE (id > 0);
        CREATE PUBLICATION schema_{n} FOR TABLES IN SCHEMA {s} WITH (publish = 'insert');
        CREATE SUBSCRIPTION subscription_{n} CONNECTION 'dbname=never_connected' PUBLICATION other
            WITH (connect = false, slot_name = NONE)
    """,
    "large objects": """
        SELECT lo_from_bytea(90000 + {n}, convert_to(repeat('firmware ', 5000), 'UTF8')), lo_create(95000 + {n});
        GRANT SELECT ON LARGE OBJECT {large} TO {r};
        COMMENT ON LARGE OBJECT {large} IS 'firmware'
    """,
}
OF_SUPERUSERS = (
    "base type and cast", "routines", "operator classes", "table access method", "text search", "foreign data",
)  # fmt: skip
"""The recipes with objects that a restore needs, and that only a superuser can create."""
NAMES = ["app", "My Schema", 'quo"te', "100%", "semi;colon", "ünï", "DATABASE x"]


def generate(seed, role, url, omit=()):
    """Yield the SQL of a few schemas, which together use every recipe once, in a random order."""
    chance = random.Random(seed)
    recipes = [recipe for recipe in chance.sample(sorted(RECIPES), len(RECIPES)) if recipe not in omit]
    for number, name in enumerate(chance.sample(NAMES, 3)):
        names = {
            "s": sql.Identifier(name),
            "t": sql.Identifier(name, chance.choice(NAMES)),
            "r": sql.Identifier(role),
            "d": sql.Identifier(conninfo_to_dict(url)["dbname"]),
            "n": sql.SQL(str(number)),
            "large": sql.SQL(str(90000 + number)),
            "cycling": sql.Literal(sql.Identifier(name, "cycling").as_string()),
        }
        for text in ("CREATE SCHEMA {s}", TABLE, *(RECIPES[recipe] for recipe in recipes[number::3])):
            yield sql.SQL(text).format(**names)
