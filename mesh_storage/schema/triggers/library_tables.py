"""The triggers that assign row versions and write the change log for the library tables, for every writer.

A BEFORE trigger allocates the version. For an update, the row is already locked, so the version of a key only
increases. For an insert, the version is allocated before the key is checked for uniqueness. In the meantime, a
concurrent transaction may insert and delete the same key with a larger version. The change log stores the transaction
ID of each change. A reader returns the changes that are visible in its current snapshot but were not visible in its
cursor's snapshot.

The triggers also fire for rows written by a logical replication subscription. A replicated row gets a new local version
that is larger than the version it arrived with. The change log and its epoch are local to each database and are never
replicated from another database.

`repair` creates the triggers from this module, in the current schema. Revisions and restores use frozen copies in
alembic/sql, so any change here also needs a new revision.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from mesh_storage.changefeed.log_format import EXPIRING, EXPIRY, WATCHED
from mesh_storage.models.table_names import EPOCH, LOG

DELIVERIES = "mesh_deliveries"
NODE_STATES = "mesh_node_state"
DELIVERIES_SEQUENCE = "mesh_deliveries_seq_seq"
SEQ_TRIGGER = "mesh_deliveries_seq"
NAME_TRIGGER = "nodes_ambiguous_state"
"""The trigger on `nodes` that only a distributed database has."""
_WRITER_DELETES = "mesh_storage.writer_deletes_state"
# Any role can change the setting, so it counts only where the trigger overwrites it. Citus appends a shard ID to the
# trigger's name.
_DELETED_BY_WRITER = (
    f"current_setting('{_WRITER_DELETES}', true) = 'true' "
    f"AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = TG_RELID AND starts_with(tgname, '{NAME_TRIGGER}'))"
)
SEQUENCE = "mesh_version_seq"
SINCE = "0010"
"""The revision that creates the change log and the triggers."""
_EQUALS = "OPERATOR(pg_catalog.=)"
_TIME = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint"
BEGUN = 10**15
"""A sequence value below this threshold means that the sequence was reset. The Unix time in microseconds has been above
this threshold since 2001."""
_MAX_SUPPLIED_VERSION = 2**52
"""The upper limit for a row version that a writer supplies, which could otherwise be arbitrarily large. Read as a Unix
time in microseconds, the limit is in the year 2112."""
_LOCK = int.from_bytes(b"mesh_seq")
ALWAYS: Mapping[str, str] = {
    **{f"{table}_{kind}": table for table in WATCHED for kind in ("version", "log", "truncate")},
    f"{EPOCH}_own": EPOCH,
    f"{EPOCH}_kept": EPOCH,
    SEQ_TRIGGER: DELIVERIES,
}
"""Maps each trigger that fires for every writer (ENABLE ALWAYS) to its table."""
REPLICA: Mapping[str, str] = {f"{LOG}_own": LOG}
"""Maps the trigger that fires only for logical replication (ENABLE REPLICA) to its table."""
TRIGGERED = (*WATCHED, EPOCH, LOG, DELIVERIES)
"""The tables that have a trigger in `ALWAYS` or `REPLICA`."""
OF_NODE_STATES: Mapping[str, str] = {f"{NODE_STATES}_{kind}": NODE_STATES for kind in ("lost", "delete", "truncate")}
"""Maps the triggers that log lost nodes to their table. These triggers fire for every writer."""
TRIGGERS = frozenset((*ALWAYS, *REPLICA, *OF_NODE_STATES))
"""The names of all triggers."""
DISTRIBUTED = """EXISTS (
    SELECT FROM pg_index WHERE indrelid = to_regclass('mesh_messages') AND indisprimary AND indnkeyatts > 1
)"""
"""An SQL condition that is true if Citus distributes the deliveries, or if distribution has started."""
# Citus accepts the call to `gen_random_uuid()` only inside a subquery.
INVALIDATE_CURSORS = (
    f"TRUNCATE {LOG}",
    f"UPDATE {EPOCH} SET epoch = (SELECT gen_random_uuid())",
)


def advance_sequence_sql(sequence: str) -> str:
    """Return a statement that advances a sequence past every value used by this database or any copy of it.

    This serves the same purpose as etcd's `--bump-revision`: a restored database must not reuse versions that clients
    have already seen. The sequence is set to at least the current Unix time in microseconds. That time is larger than
    every value used so far, because allocating one value takes more than a microsecond.
    """
    return f"SELECT setval('{sequence}', greatest(last_value, {_TIME})) FROM {sequence}"


def triggers(table: str) -> Iterator[str]:
    """Yield the statements that create or replace the triggers of one table. The functions must already exist."""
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
    # A delivery in the state `waiting` is blocked by earlier deliveries with the same receiver and key. Its `seq` must
    # be higher than the `seq` of those deliveries. Deliveries in other states do not need this check.
    event = f"BEFORE INSERT ON {DELIVERIES}"
    needs_new_seq = f"NEW.seq < {BEGUN} OR NEW.state = 'waiting'"
    # Skip the trigger if the deliveries table does not exist, as in a backup of an early revision. Also skip the
    # trigger in a distributed database, because Citus does not allow triggers on distributed tables.
    return f"""
        DO $do$ BEGIN
            IF to_regclass('{DELIVERIES}') IS NOT NULL AND NOT {DISTRIBUTED} THEN
                {_trigger(SEQ_TRIGGER, event, "ROW", "mesh_delivery_seq", when=needs_new_seq)};
                ALTER TABLE {DELIVERIES} ENABLE ALWAYS TRIGGER {SEQ_TRIGGER};
            END IF;
        END $do$
    """


def triggers_of_lost_nodes() -> Iterator[str]:
    """Yield the statements that create or replace the triggers that log when a node is lost or comes back.

    Ordinary heartbeats are not logged, and cost only two NULL checks. After a heartbeat from any writer, the node no
    longer counts as lost. The legacy Go service and earlier releases do not clear `lost_at`, so the trigger clears that
    column. A distributed database has none of these triggers.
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
    """Yield the statements that create or replace all trigger functions."""
    draw = (
        f"{_draw_number(f'OLD.version, least(NEW.version, {_MAX_SUPPLIED_VERSION})')} NEW.version := drawn; RETURN NEW;"
    )
    yield _function("mesh_version", draw)
    # Changing only the expiry time does not assign a new version, so a lease keeps its version when it is renewed.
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
        yield define_log_function(table)
    yield from _functions_of_copies()
    yield _log_change()


def _functions_of_copies() -> Iterator[str]:
    """Yield the statements that create the trigger functions for rows copied from another database.

    Such rows may be copied without the current value of their sequence.
    """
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
    # A row that was copied from another database keeps its `seq`. For a new row, `seq` equals `currval`, the value that
    # the current session has just allocated. The trigger treats a row with any other `seq` as a copy.
    # JIT is off, because a disabled sort inflates the plan's cost, and compiling it delayed a first send by 0.8 s.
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
        # A session plans the trigger's query only once, possibly while the queue is still empty. The same plan must
        # stay fast if the session then sends 100,000 messages. Disabling sorts forces the planner to use the index that
        # returns deliveries in the required order.
        "SET enable_sort = off SET jit = off ",
    )


def _draw_number(above: str) -> str:
    """Return PL/pgSQL that allocates a sequence value larger than every expression in `above`.

    If `nextval` returns a value that is too small, the sequence was reset or the rows were copied without it. The
    sequence is then advanced to at least the current time, as in `advance_sequence_sql`. Only one session at a time
    advances the sequence, so that no session moves it backward; the other sessions retry.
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
    """Return the statement that creates `mesh_log_change`, which the triggers on application tables call."""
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


def define_log_function(table: str) -> str:
    """Return the statement that creates or replaces the function that logs the changes of one table.

    An update that changes only `expires_at` is also logged, but under a separate name that `EXPIRY` defines for the
    table. The function for `nodes` also runs `_delete_ambiguous_state`.
    """
    aggregate, key = WATCHED[table]
    draw = _draw_number("OLD.version")
    insert = f"INSERT INTO {{schema}}.{LOG} (number, aggregate, key) VALUES"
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
            {touched}{_delete_ambiguous_state(unless=_DELETED_BY_WRITER) if table == "nodes" else ""}
            RETURN NULL;
        """,
    )


def _delete_ambiguous_state(*, unless: str = "") -> str:
    """Return PL/pgSQL that keeps a state from passing to another node, when a node gives up a name that both have.

    The state is kept only if it was stored after the other node's last change and before this node existed. A
    subscriber receives the publisher's deletion instead. On a single server, this code is part of an existing function,
    because the backups of the previous release support only the triggers that it knows.
    """
    early_return = unless and f"\n                        IF {unless} THEN RETURN NULL; END IF;"
    return f"""
            IF TG_OP {_EQUALS} 'DELETE' OR TG_OP {_EQUALS} 'UPDATE' AND NOT OLD.node_name {_EQUALS} NEW.node_name THEN
                DECLARE namesakes bigint; since timestamptz;
                BEGIN
                    SELECT count(*), max(greatest(created, updated)) INTO namesakes, since FROM {{schema}}.nodes
                    WHERE node_name {_EQUALS} OLD.node_name;
                    IF namesakes > 0 AND current_setting('session_replication_role') <> 'replica'
                        AND NOT EXISTS (SELECT FROM {{schema}}.nodes WHERE node_id {_EQUALS} OLD.node_name::text)
                    THEN{early_return}
                        DELETE FROM {{schema}}.{NODE_STATES} WHERE node_id {_EQUALS} OLD.node_name
                        AND (updated_at >= since AND updated_at < OLD.created) IS NOT TRUE;
                    END IF;
                END;
            END IF;
"""


def trigger_of_shared_names() -> str:
    """Return the statement that makes a distributed database delete an ambiguous state as the writing role.

    Citus rejects a transaction in which two roles write to the same shard, so `nodes_log`, which runs as its owner,
    must not delete the state for a service. This trigger fires first, because triggers fire in name order. It leaves
    the deletion to `nodes_log` only if the writing role lacks a privilege, or is subject to row-level security.
    """
    body = f"""
        DECLARE
            nodes regclass := quote_ident(TG_TABLE_SCHEMA) || '.nodes';
            states regclass := quote_ident(TG_TABLE_SCHEMA) || '.{NODE_STATES}';
            is_allowed boolean := has_table_privilege(nodes, 'SELECT') AND NOT row_security_active(nodes)
                AND has_table_privilege(states, 'SELECT') AND has_table_privilege(states, 'DELETE')
                AND NOT row_security_active(states);
        BEGIN
            PERFORM set_config('{_WRITER_DELETES}', is_allowed::text, true);
            IF NOT is_allowed THEN RETURN NULL; END IF;{_delete_ambiguous_state().format(schema="%1$I")}
            RETURN NULL;
        END
    """
    return f"""
        DO $do$ BEGIN
            IF NOT {DISTRIBUTED} THEN RETURN; END IF;
            EXECUTE 'CREATE OR REPLACE FUNCTION mesh_ambiguous_state() RETURNS trigger LANGUAGE plpgsql '
                'SET search_path = pg_catalog, pg_temp AS '::text
                || pg_catalog.quote_literal(pg_catalog.format($body${body}$body$, pg_catalog.current_schema()));
            EXECUTE '{_trigger(NAME_TRIGGER, "AFTER DELETE OR UPDATE ON nodes", "ROW", "mesh_ambiguous_state")}';
        END $do$
    """


def _function(name: str, body: str, sequence: str = SEQUENCE, settings: str = "", *, takes: str | None = None) -> str:
    """Return the statement that creates or replaces a trigger function, or a function with the parameter types `takes`.

    The function is SECURITY DEFINER, so roles that write to a table need no privileges on the change log. Callers must
    therefore be unable to influence what it does (see "Writing SECURITY DEFINER Functions Safely" in the PostgreSQL
    manual):

    - Names and operators are schema-qualified or resolved with a fixed `search_path`, never with the caller's.
    - Only the owner has EXECUTE. Other roles therefore cannot attach the function to their own tables, whose column
      types could have custom casts. Existing triggers fire without that privilege.
    - If EXECUTE is granted again, for example by `GRANT EXECUTE ON ALL FUNCTIONS`, the function still rejects tables in
      other schemas.

    For a function that is not a trigger function, EXECUTE is revoked only when the function is first created, so later
    grants by its owner are kept.
    """
    guard = ""
    function = f"{name}({takes or ''})"
    returns = "bigint" if takes else "trigger"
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
"""Revokes EXECUTE from every grantee except the owner, including roles that received it through default privileges."""


def _trigger(name: str, event: str, level: str, function: str, *, when: str = "") -> str:
    condition = f"WHEN ({when}) " if when else ""
    return f"CREATE OR REPLACE TRIGGER {name} {event} FOR EACH {level} {condition}EXECUTE FUNCTION {function}()"
