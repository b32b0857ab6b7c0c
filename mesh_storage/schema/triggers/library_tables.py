"""The triggers that give each row its version and log each change, whoever writes.

A version is drawn in a BEFORE trigger: for an update with the row locked, so it only grows for one key; for an insert
before the key is looked up, so another that writes and deletes it meanwhile may have a larger one. The log has the
transaction id of each change: a reader takes what its snapshot sees and the snapshot of its cursor did not.

All of them fire for rows that a subscription writes as well. Such a row gets a version of this database, larger than
the one that it came with; the log and its epoch are each database's own, and not taken over from another.

This is what `repair` and `restore` make, in the current schema. Revisions have their own copies in alembic/sql, so a
change here needs one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from mesh_storage.changefeed.log_format import EXPIRING, EXPIRY, WATCHED
from mesh_storage.models.table_names import EPOCH, LOG

DELIVERIES, NODE_STATES = "mesh_deliveries", "mesh_node_state"
DELIVERIES_SEQUENCE = "mesh_deliveries_seq_seq"
SEQ_TRIGGER = "mesh_deliveries_seq"
SEQUENCE = "mesh_version_seq"
SINCE = "0010"
"""The revision that creates the log and the triggers."""
_EQUALS = "OPERATOR(pg_catalog.=)"
_TIME = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint"
BEGUN = 10**15
"""What is smaller was drawn from a sequence that began anew: the time in microseconds has been larger since 2001."""
_MOST = 2**52
"""Up to here, which is the year 2112, the version that a row comes with counts: anybody may write anything there."""
_LOCK = int.from_bytes(b"mesh_seq")
ALWAYS: Mapping[str, str] = {
    **{f"{table}_{kind}": table for table in WATCHED for kind in ("version", "log", "truncate")},
    f"{EPOCH}_own": EPOCH,
    f"{EPOCH}_kept": EPOCH,
    SEQ_TRIGGER: DELIVERIES,
}
"""The triggers that fire for every writer, with the table of each."""
REPLICA: Mapping[str, str] = {f"{LOG}_own": LOG}
"""The trigger that fires for a subscription only, likewise."""
TRIGGERED = (*WATCHED, EPOCH, LOG, DELIVERIES)
"""The tables of all these triggers."""
OF_NODE_STATES: Mapping[str, str] = {f"{NODE_STATES}_{kind}": NODE_STATES for kind in ("lost", "delete", "truncate")}
"""Those for lost nodes, which fire for every writer, likewise."""
TRIGGERS = frozenset((*ALWAYS, *REPLICA, *OF_NODE_STATES))
"""The names of all triggers."""
DISTRIBUTED = """EXISTS (
    SELECT FROM pg_index WHERE indrelid = to_regclass('mesh_messages') AND indisprimary AND indnkeyatts > 1
)"""
"""Whether Citus has the deliveries, or is about to."""
# As a subquery, Citus accepts it.
INVALIDATE_CURSORS = (
    f"TRUNCATE {LOG}",
    f"UPDATE {EPOCH} SET epoch = (SELECT gen_random_uuid())",
)


def advance_sequence_sql(sequence: str) -> str:
    """Return the statement that advances a sequence past every number that this database or another copy of it had.

    As etcd's `--bump-revision`: a restored database must not give out versions that clients have already seen. The Unix
    time in microseconds is ahead of them, since each takes longer than a microsecond to be drawn.
    """
    return f"SELECT setval('{sequence}', greatest(last_value, {_TIME})) FROM {sequence}"


def install() -> Iterator[str]:
    """Yield the statements that create the log and the triggers, in the current schema."""
    yield f"CREATE SEQUENCE IF NOT EXISTS {SEQUENCE} AS bigint"
    yield advance_sequence_sql(SEQUENCE)
    yield f"""
        CREATE TABLE IF NOT EXISTS {LOG} (
            xid bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
            number bigint NOT NULL,
            aggregate text NOT NULL,
            key text NOT NULL,
            changed_at timestamptz NOT NULL DEFAULT now(),
            CONSTRAINT {LOG}_pkey PRIMARY KEY (xid, number)
        )
    """
    yield f"""
        CREATE TABLE IF NOT EXISTS {EPOCH} (
            id boolean NOT NULL DEFAULT true,
            epoch uuid NOT NULL DEFAULT gen_random_uuid(),
            compacted bigint NOT NULL DEFAULT 0,
            CONSTRAINT {EPOCH}_pkey PRIMARY KEY (id),
            CONSTRAINT {EPOCH}_id_check CHECK (id)
        )
    """
    yield f"INSERT INTO {EPOCH} DEFAULT VALUES ON CONFLICT DO NOTHING"
    yield from all_triggers()


def all_triggers() -> Iterator[str]:
    """Yield the statements that create or replace all triggers with their functions, whatever there is of them."""
    yield from functions()
    for table in TRIGGERED:
        yield from triggers(table)


def triggers(table: str) -> Iterator[str]:
    """Yield the statements that create or replace the triggers of one table, whose functions are there."""
    if table == DELIVERIES:
        yield _trigger_of_deliveries()
        return
    directly = "pg_trigger_depth() = 0"
    if table in WATCHED:
        version = "mesh_entry_version" if table in EXPIRING else "mesh_version"
        yield _trigger(f"{table}_version", f"BEFORE INSERT OR UPDATE ON {table}", "ROW", version)
        yield _trigger(f"{table}_log", f"AFTER INSERT OR DELETE OR UPDATE ON {table}", "ROW", f"{table}_log")
        yield _trigger(f"{table}_truncate", f"AFTER TRUNCATE ON {table}", "STATEMENT", "mesh_changes_lost")
    else:
        begin = "mesh_changes_begin" if table == EPOCH else "mesh_changes_keep"
        yield _trigger(f"{table}_own", f"BEFORE INSERT ON {table}", "ROW", begin, when=directly)
    if table == EPOCH:
        by_subscription = f"{directly} AND current_setting('session_replication_role') = 'replica'"
        event = f"BEFORE UPDATE OR DELETE ON {table}"
        yield _trigger(f"{table}_kept", event, "ROW", "mesh_changes_keep", when=by_subscription)
    for fires, names in (("ALWAYS", ALWAYS), ("REPLICA", REPLICA)):
        for name in (name for name, its_table in names.items() if its_table == table):
            yield f"ALTER TABLE {table} ENABLE {fires} TRIGGER {name}"


def _trigger_of_deliveries() -> str:
    # Only one that waits for others needs a larger number than they have.
    event, behind = f"BEFORE INSERT ON {DELIVERIES}", f"NEW.seq < {BEGUN} OR NEW.state = 'waiting'"
    # A backup of an earlier revision has no deliveries, and Citus takes no triggers on what it distributes.
    return f"""
        DO $do$ BEGIN
            IF to_regclass('{DELIVERIES}') IS NOT NULL AND NOT {DISTRIBUTED} THEN
                {_trigger(SEQ_TRIGGER, event, "ROW", "mesh_delivery_seq", when=behind)};
                ALTER TABLE {DELIVERIES} ENABLE ALWAYS TRIGGER {SEQ_TRIGGER};
            END IF;
        END $do$
    """


def triggers_of_lost_nodes() -> Iterator[str]:
    """Yield the statements that create or replace the triggers that log which nodes are lost, and which are back.

    They log no other heartbeat, which pays for the comparison of two columns with NULL alone. Whoever writes it, the
    state is no longer lost: what the earlier Go service and earlier versions leave there is cleared. A distributed
    database has none of these triggers.
    """
    yield _function(
        "mesh_node_lost",
        f"""
            IF TG_OP = 'UPDATE' THEN
                IF NEW.lost_at < NEW.updated_at THEN NEW.lost_at := NULL; END IF;
                IF NEW.lost_at IS NOT DISTINCT FROM OLD.lost_at THEN RETURN NEW; END IF;
            END IF;
            {_draw_number("0")}
            INSERT INTO {{schema}}.{LOG} (number, aggregate, key) VALUES (drawn, 'node_states', OLD.node_id);
            RETURN coalesce(NEW, OLD);
        """,
    )
    changed, deleted, truncated = OF_NODE_STATES
    is_lost = "OLD.lost_at IS NOT NULL"
    triggers = (
        _trigger(
            changed,
            f"BEFORE UPDATE ON {NODE_STATES}",
            "ROW",
            "mesh_node_lost",
            when=f"{is_lost} OR NEW.lost_at IS NOT NULL",
        ),
        _trigger(deleted, f"BEFORE DELETE ON {NODE_STATES}", "ROW", "mesh_node_lost", when=is_lost),
        _trigger(truncated, f"AFTER TRUNCATE ON {NODE_STATES}", "STATEMENT", "mesh_changes_lost"),
        *(f"ALTER TABLE {NODE_STATES} ENABLE ALWAYS TRIGGER {name}" for name in OF_NODE_STATES),
    )
    yield f"DO $do$ BEGIN IF NOT {DISTRIBUTED} THEN {'; '.join(triggers)}; END IF; END $do$"


def functions() -> Iterator[str]:
    """Yield the statements that create or replace all functions of the triggers."""
    draw = f"{_draw_number(f'OLD.version, least(NEW.version, {_MOST})')} NEW.version := drawn; RETURN NEW;"
    yield _function("mesh_version", draw)
    # A new expiry alone is not a change: the renewal of a lease keeps its version.
    yield _function(
        "mesh_entry_version",
        f"""
            IF TG_OP {_EQUALS} 'UPDATE'
                AND NOT coalesce(NEW.expires_at, '-infinity') {_EQUALS} coalesce(OLD.expires_at, '-infinity')
                AND coalesce(NEW.updated_at, '-infinity') {_EQUALS} coalesce(OLD.updated_at, '-infinity')
                AND NEW.key {_EQUALS} OLD.key AND NEW.value {_EQUALS} OLD.value
            THEN
                NEW.version := OLD.version; RETURN NEW;
            END IF;
            {draw}
        """,
    )
    forget = f"UPDATE {{schema}}.{EPOCH} SET epoch = pg_catalog.gen_random_uuid()"
    yield _function("mesh_changes_lost", f"{forget}; RETURN NULL;")
    for table in WATCHED:
        yield _log(table)
    yield from _functions_of_copies()
    yield _log_change()


def _functions_of_copies() -> Iterator[str]:
    """Yield the functions for rows that come from another database, or to a sequence that did not come with them."""
    yield _function("mesh_changes_keep", "RETURN NULL;")
    yield _function(
        "mesh_changes_begin",
        f"""
            IF EXISTS (SELECT FROM {{schema}}.{EPOCH}) THEN RETURN NULL; END IF;
            NEW.epoch := gen_random_uuid(); NEW.compacted := 0; RETURN NEW;
        """,
    )
    before = f"""(
        SELECT seq FROM {{schema}}.{DELIVERIES} WHERE receiver {_EQUALS} NEW.receiver AND key {_EQUALS} NEW.key
        ORDER BY seq DESC LIMIT 1
    )"""
    # A row that was copied keeps its place: only who draws a number in this session has it as the current one.
    yield _function(
        "mesh_delivery_seq",
        f"""
            IF NEW.seq > greatest({BEGUN}, {before}) THEN RETURN NEW; END IF;
            BEGIN
                IF currval({{sequence}}) <> NEW.seq THEN RETURN NEW; END IF;
            EXCEPTION WHEN object_not_in_prerequisite_state THEN RETURN NEW;
            END;
            {_draw_number(before)}
            NEW.seq := drawn; RETURN NEW;
        """,
        DELIVERIES_SEQUENCE,
        # A session plans this once, perhaps while the queue is empty, and then sends a hundred thousand. So only the
        # index that has them in this order will do.
        "SET enable_sort = off ",
    )


def _draw_number(above: str) -> str:
    """Return the statements that draw a number that is larger than all of `above`.

    If it is not, the sequence stands behind the rows: it began anew, or they were copied without it. Then it goes on at
    the time, as in `advance_sequence_sql`. One session at a time advances the sequence, so that no session
    sets it back; the other sessions retry.
    """
    draw = "drawn := pg_catalog.nextval({sequence});"
    above = f"greatest({BEGUN}, {above})"
    return f"""
        {draw}
        WHILE drawn <= {above} LOOP
            IF pg_try_advisory_xact_lock({_LOCK}) THEN
                PERFORM setval({{sequence}}, greatest(pg_sequence_last_value({{sequence}}), {_TIME}, {above}));
            ELSE
                PERFORM pg_sleep(0.001);
            END IF;
            {draw}
        END LOOP;
    """


def _log_change() -> str:
    """Return the statement that creates the function by which the triggers of own tables log; see own_changes.py."""
    return _function(
        "mesh_log_change",
        f"""
            {_draw_number("0")}
            INSERT INTO {{schema}}.{LOG} (number, aggregate, key)
            VALUES (drawn, $1::text || $2, $3);
            RETURN drawn;
        """,
        takes="oid, text, text",
    )


def _log(table: str) -> str:
    """Return the statement that creates or replaces the function that logs the changes of one table.

    It logs a new expiry alone as well, under another name.
    """
    aggregate, key = WATCHED[table]
    draw, insert = _draw_number("OLD.version"), f"INSERT INTO {{schema}}.{LOG} (number, aggregate, key) VALUES"
    touched = ""
    if table in EXPIRING:
        touched = f"""
            IF TG_OP {_EQUALS} 'UPDATE' AND OLD.version {_EQUALS} NEW.version
                AND NOT coalesce(NEW.expires_at, '-infinity') {_EQUALS} coalesce(OLD.expires_at, '-infinity')
            THEN
                {draw} {insert} (drawn, '{EXPIRY[table]}', NEW.{key});
            END IF;
        """
    return _function(
        f"{table}_log",
        f"""
            IF TG_OP {_EQUALS} 'DELETE' OR TG_OP {_EQUALS} 'UPDATE' AND NOT OLD.{key} {_EQUALS} NEW.{key} THEN
                {draw} {insert} (drawn, '{aggregate}', OLD.{key});
            END IF;
            IF TG_OP {_EQUALS} 'INSERT' OR TG_OP {_EQUALS} 'UPDATE' AND NOT OLD.version {_EQUALS} NEW.version THEN
                {insert} (NEW.version, '{aggregate}', NEW.{key});
            END IF;
            {touched}
            RETURN NULL;
        """,
    )


def _function(name: str, body: str, sequence: str = SEQUENCE, settings: str = "", *, takes: str | None = None) -> str:
    """Return the statement that creates or replaces a trigger function, or one that takes these types of parameters.

    It runs with the privileges of its owner, so that whoever may write a table needs no privilege on the log. So nobody
    else may choose what it does (PostgreSQL manual, CREATE FUNCTION, "Writing SECURITY DEFINER Functions Safely"):

    - All names in it are qualified, those of operators too, and no `search_path` of a caller counts.
    - Nobody but the owner may execute it, that is, put it on a table of their own, whose columns
      may have types with casts of their own. A trigger that is there fires without that privilege.
    - If the privilege is granted again, by `GRANT EXECUTE ON ALL FUNCTIONS`, it still refuses the tables of others.

    What is no trigger function is closed when it is created, and then for whom its owner grants it.
    """
    guard, function, returns = "", f"{name}({takes or ''})", "bigint" if takes else "trigger"
    settings += "SET search_path = pg_catalog, pg_temp "
    close = _CLOSE.format(function=function, unless="" if takes is None else " AND NOT known")
    if takes is None:
        guard = f"""
            IF NOT TG_TABLE_SCHEMA {_EQUALS} {{namespace}} THEN
                RAISE insufficient_privilege USING MESSAGE = 'this function is for the tables of mesh_storage only';
            END IF;
        """
    definition = f"DECLARE drawn bigint; BEGIN {guard} {body} END"
    definition = definition.format(schema="%1$s", sequence="%2$L", namespace="%3$L")
    return f"""
        DO $do$
        DECLARE
            place text := pg_catalog.quote_ident(pg_catalog.current_schema()::text);
            body text := pg_catalog.format(
                $body${definition}$body$, place, place || '.{sequence}'::text, pg_catalog.current_schema()
            );
            known boolean := pg_catalog.to_regprocedure(place || '.{function}'::text) IS NOT NULL;
            others text;
        BEGIN
            EXECUTE 'CREATE OR REPLACE FUNCTION {function} RETURNS {returns} LANGUAGE plpgsql SECURITY DEFINER '
                '{settings}AS '::text || pg_catalog.quote_literal(body);
            {close}
        END $do$
    """


_CLOSE = """
            FOR others IN
                SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(rolname::text) END
                FROM pg_catalog.pg_proc
                CROSS JOIN pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner)))
                LEFT JOIN pg_catalog.pg_roles ON pg_roles.oid = grantee
                WHERE pg_proc.oid = '{function}'::pg_catalog.regprocedure::oid AND grantee <> proowner{unless}
            LOOP
                EXECUTE 'REVOKE ALL ON FUNCTION {function} FROM '::text || others || ' CASCADE'::text;
            END LOOP;
"""
"""Takes the privilege from everybody but the owner, whom default privileges may have given it by name."""


def _trigger(name: str, event: str, level: str, function: str, *, when: str = "") -> str:
    condition = f"WHEN ({when}) " if when else ""
    return f"CREATE OR REPLACE TRIGGER {name} {event} FOR EACH {level} {condition}EXECUTE FUNCTION {function}()"
