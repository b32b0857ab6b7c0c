"""The source of the trigger functions, whose output revisions freeze in alembic/sql.

To change a function, edit it here, and put its statement in the part `triggers` of a new revision's file.
"""

import re
from collections.abc import Iterator

from mesh_storage._features.changes.types import EXPIRING, EXPIRY, WATCHED
from mesh_storage._features.queue.sql.common import is_listed
from mesh_storage._features.queue.sql.outcomes import SELECT_TENANT_COLUMNS
from mesh_storage._postgres.query_plans import DISABLED, as_filter, seek, seek_next
from mesh_storage.models import Base
from mesh_storage.models.table_names import EPOCH, LOG
from mesh_storage.schema.triggers.library_tables import (
    BEGUN,
    DELIVERIES,
    DELIVERIES_SEQUENCE,
    DISTRIBUTED,
    NAME_TRIGGER,
    NODE_STATES,
    NOW_US,
    SEQUENCE,
    define_trigger,
)

_WRITER_DELETES = "mesh_storage.writer_deletes_state"
# Any role can change the setting, so it counts only where the trigger overwrites it. Citus appends a shard ID to the
# trigger's name.
_DELETED_BY_WRITER = (
    f"current_setting('{_WRITER_DELETES}', true) = 'true' "
    f"AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = TG_RELID AND starts_with(tgname, '{NAME_TRIGGER}'))"
)
_IS_OWN = "(tenant_values IS NULL OR to_jsonb(d.*) @> tenant_values)"
_EQUALS = "OPERATOR(pg_catalog.=)"
_MAX_SUPPLIED_VERSION = 2**52
"""The upper limit for a row version that a writer supplies, which could otherwise be arbitrarily large. Read as a Unix
time in microseconds, the limit is in the year 2112."""
_LOCK = int.from_bytes(b"mesh_seq")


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
    yield _log_change()
    yield trigger_of_shared_names()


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
                PERFORM setval({{sequence}}, greatest(pg_sequence_last_value({{sequence}}), {NOW_US}, {above}));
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
    table. The function for `nodes` also runs `_remove_runtime_data` and `_delete_ambiguous_state`.
    """
    aggregate = WATCHED[table]
    key = Base.metadata.tables[table].primary_key.columns[0].name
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
    of_nodes = _remove_runtime_data() + _delete_ambiguous_state(unless=_DELETED_BY_WRITER)
    return _function(
        f"{table}_log",
        f"""
            IF TG_OP {_EQUALS} 'DELETE' OR TG_OP {_EQUALS} 'UPDATE' AND NOT OLD.{key} {_EQUALS} NEW.{key} THEN
                {draw} {insert} (drawn, '{aggregate}', OLD.{key});
            END IF;
            IF TG_OP {_EQUALS} 'INSERT' OR TG_OP {_EQUALS} 'UPDATE' AND NOT OLD.version {_EQUALS} NEW.version THEN
                {insert} (NEW.version, '{aggregate}', NEW.{key});
            END IF;
            {touched}{of_nodes if table == "nodes" else ""}
            RETURN NULL;
        """,
    )


def _remove_runtime_data() -> str:
    """Return PL/pgSQL that deletes the state, routing entry and deliveries under a deleted node's id and name.

    The function's owner ignores policies. In a table that has any, it therefore deletes only the rows that agree with
    the node in every column that the policies use, such as the tenant. A delivery without a policy belongs to the
    tenant of its message. With FORCE ROW LEVEL SECURITY, the owner cannot see a namesake, so a shared table keeps the
    rows under the name.
    Citus rejects a transaction in which two roles write to one shard, so a distributed database leaves this work to the
    repositories.

    A session keeps the plans of these statements, possibly from a time when the tables were empty. They are therefore
    forced, like those of the repositories.
    """
    # These are SET commands, because a hardened database may not let the owner call `set_config`.
    forced = dict.fromkeys(DISABLED, "off") | {"plan_cache_mode": "force_generic_plan"}
    save = ", ".join(f"'SET LOCAL {name} = ' || current_setting('{name}')" for name in forced)
    messages = "to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.mesh_messages')"
    force = " ".join(f"SET LOCAL {name} = {value};" for name, value in forced.items())
    return f"""
            IF TG_OP = 'DELETE' AND current_setting('session_replication_role') <> 'replica' THEN
                DECLARE
                    restore_settings text := concat_ws('; ', {save});
                    target record; address text; tenant_values jsonb; message_values jsonb;
                    pending record; lanes text[]; lane text; removed jsonb; cancelled jsonb[]; copied text[];
                BEGIN
                    {force}
                    FOR target IN
                        SELECT oid, relname FROM pg_class
                        WHERE relname IN ('{NODE_STATES}', 'mesh_routing_table', '{DELIVERIES}')
                        AND relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = TG_RELID)
                        AND EXISTS (
                            SELECT FROM pg_index WHERE indisprimary AND indnkeyatts = 1
                            AND indrelid = {messages}
                        )
                    LOOP
                        tenant_values := {_select_tenant_values("target.oid")};
                        CONTINUE WHEN NOT to_jsonb(OLD) ?& ARRAY(SELECT jsonb_object_keys(tenant_values));
                        message_values := NULL;
                        IF target.relname = '{DELIVERIES}' AND tenant_values IS NULL THEN
                            message_values := nullif(
                                jsonb_strip_nulls({_select_tenant_values(messages)}), jsonb_build_object()
                            );
                        END IF;
                        FOREACH address IN ARRAY ARRAY[OLD.node_id, OLD.node_name]::text[] LOOP
                            CONTINUE WHEN address <> OLD.node_id AND coalesce(tenant_values, message_values) IS NULL
                                AND row_security_active(TG_RELID);
                            CONTINUE WHEN {_is_address_of("node_id")} OR {_is_address_of("node_name")};
                            IF target.relname = '{NODE_STATES}' THEN
                                DELETE FROM {{schema}}.{NODE_STATES} AS d WHERE node_id = address AND {_IS_OWN};
                            ELSIF target.relname = 'mesh_routing_table' THEN
                                DELETE FROM {{schema}}.mesh_routing_table AS d
                                WHERE destination = address AND {_IS_OWN};
                            ELSE{_cancel_deliveries()}
                            END IF;
                        END LOOP;
                    END LOOP;
                    EXECUTE restore_settings;
                END;
            END IF;
"""


def _select_tenant_values(table: str) -> str:
    """Return a subquery for the deleted node's values in the columns that a table's policies use, or else NULL.

    A policy that looks up the address in `nodes` says nothing about the tenant once the node is gone.
    """
    return f"""(
        SELECT jsonb_object_agg(attname, to_jsonb(OLD) -> attname::text) FROM pg_depend AS used
        JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid JOIN pg_class ON pg_class.oid = attrelid
        WHERE classid = 'pg_policy'::regclass AND refclassid = 'pg_class'::regclass AND refobjid = {table}
        AND relrowsecurity AND NOT (attname IN ('node_id', 'destination', 'receiver') AND EXISTS (
            SELECT FROM pg_depend WHERE classid = used.classid AND objid = used.objid AND refobjid = TG_RELID
        ))
    )"""


def _is_address_of(column: str) -> str:
    """Return the condition that a remaining node of the same tenant has `address` in a column."""
    found = f"SELECT true FROM {{schema}}.nodes AS d WHERE {seek(column, 'address')} AND {_IS_OWN}"
    return f"({found} ORDER BY {column} LIMIT 1) IS NOT NULL"


def _cancel_deliveries() -> str:
    """Return PL/pgSQL that cancels the deliveries to `address`, and takes its locks in the order of `cancel`.

    A leased delivery only expires, because a handler may delete its own node and then acknowledge. An expired one stays
    until a claim or `maintain` records its result.
    """
    listed = f"""
        SELECT own.* FROM unnest(ARRAY['queued', 'leased', 'waiting', 'dead']) AS stored, LATERAL (
            SELECT message_id, key FROM {{schema}}.{DELIVERIES} AS d
            WHERE {is_listed("stored", "address")} AND {_IS_OWN} AND (message_values IS NULL OR (
                SELECT to_jsonb(m.*) @> message_values FROM {{schema}}.mesh_messages AS m WHERE m.id = d.message_id
            )) ORDER BY receiver, seq OFFSET 0
        ) AS own
    """
    is_pending = f"{seek('message_id', 'pending.message_id')} AND receiver = address"
    is_lane = f"{seek('receiver', 'address')} AND {seek_next('key', 'lane')}"
    is_leased = "state = 'leased' AND available_at > clock_timestamp()"
    has_expired = "state <> 'dead' AND expires_at <= clock_timestamp()"
    return f"""
                                CONTINUE WHEN NOT EXISTS ({listed});
                                lanes := ARRAY(
                                    SELECT key FROM ({listed}) AS keyed WHERE key IS NOT NULL
                                    GROUP BY key ORDER BY key COLLATE "C"
                                );
                                FOREACH lane IN ARRAY lanes LOOP
                                    PERFORM FROM {{schema}}.mesh_delivery_lanes WHERE {is_lane} FOR UPDATE;
                                END LOOP;
                                FOR pending IN
                                    SELECT * FROM ({listed}) AS listed
                                    ORDER BY message_id COLLATE "C"
                                LOOP
                                    PERFORM FROM {{schema}}.{DELIVERIES} WHERE {is_pending} FOR UPDATE;
                                    DELETE FROM {{schema}}.{DELIVERIES} AS d
                                    WHERE {is_pending} AND ({is_leased} OR {has_expired}) IS NOT TRUE
                                    RETURNING to_jsonb(d.*) INTO removed;
                                    IF FOUND THEN
                                        cancelled := array_append(cancelled, removed);
                                        CONTINUE;
                                    END IF;
                                    UPDATE {{schema}}.{DELIVERIES}
                                    SET expires_at = least(expires_at, clock_timestamp()) WHERE {is_pending};
                                END LOOP;{_record_cancelled()}
                                FOREACH lane IN ARRAY lanes LOOP
                                    SELECT message_id, key INTO pending FROM {{schema}}.{DELIVERIES}
                                    WHERE receiver = address AND key = lane ORDER BY seq LIMIT 1;
                                    IF FOUND THEN
                                        UPDATE {{schema}}.{DELIVERIES} SET state = 'queued'
                                        WHERE {is_pending} AND {as_filter("state = 'waiting'")};
                                    ELSE
                                        DELETE FROM {{schema}}.mesh_delivery_lanes WHERE {is_lane};
                                    END IF;
                                END LOOP;"""


def _record_cancelled() -> str:
    """Return PL/pgSQL that stores an outcome for each delivery in `cancelled`, with the delivery's tenant columns."""
    tenant_columns = re.sub(
        r"'(mesh_\w+)'::regclass", r"to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.\1')", SELECT_TENANT_COLUMNS
    )
    return f"""
                                IF cancelled IS NOT NULL THEN
                                    copied := ARRAY['token', 'result'] || ({tenant_columns});
                                    EXECUTE concat(
                                        'INSERT INTO ', quote_ident(TG_TABLE_SCHEMA), '.mesh_outcomes ',
                                        '(message_id, receiver, state, settled_at, ', array_to_string(copied, ', '),
                                        ') SELECT o.message_id, o.receiver, $2, $3, o.',
                                        array_to_string(copied, ', o.'),
                                        ' FROM unnest($1) AS given, jsonb_populate_record(NULL::',
                                        quote_ident(TG_TABLE_SCHEMA), '.mesh_outcomes, given.given) AS o ',
                                        'ON CONFLICT (message_id, receiver) DO UPDATE SET (state, settled_at, ',
                                        array_to_string(copied, ', '), ') = ($2, $3, excluded.',
                                        array_to_string(copied, ', excluded.'), ')'
                                    ) USING cancelled, 'cancelled'::text, clock_timestamp();
                                    cancelled := NULL;
                                END IF;"""


def _delete_ambiguous_state(*, unless: str = "") -> str:
    """Return PL/pgSQL that keeps a state from passing to another node, when a node gives up a name that both have.

    The state is kept only if it was stored after the other node's last change and before this node existed. A
    subscriber receives the publisher's deletion instead. On a single server, this code is part of an existing function,
    because the backups of the previous release support only the triggers that it knows.

    If the states have policies, the state and the other node must both belong to this node's tenant. The state is
    compared here, because Citus rejects `to_jsonb` of a column in the condition of a DELETE.
    """
    early_return = unless and f"\n                        IF {unless} THEN RETURN NULL; END IF;"
    states = f"to_regclass(quote_ident(TG_TABLE_SCHEMA) || '.{NODE_STATES}')"
    return f"""
            IF TG_OP {_EQUALS} 'DELETE' OR TG_OP {_EQUALS} 'UPDATE' AND NOT OLD.node_name {_EQUALS} NEW.node_name THEN
                DECLARE namesakes bigint; since timestamptz; tenant_values jsonb; named_state record;
                BEGIN
                    SELECT count(*), max(greatest(created, updated)) INTO namesakes, since FROM {{schema}}.nodes
                    WHERE node_name {_EQUALS} OLD.node_name;
                    IF namesakes > 0 AND current_setting('session_replication_role') <> 'replica'
                        AND NOT EXISTS (SELECT FROM {{schema}}.nodes WHERE node_id {_EQUALS} OLD.node_name::text)
                    THEN{early_return}
                        tenant_values := nullif({_select_tenant_values(states)} - 'node_id', jsonb_build_object());
                        IF tenant_values IS NOT NULL THEN
                            SELECT * INTO named_state FROM {{schema}}.{NODE_STATES}
                            WHERE node_id {_EQUALS} OLD.node_name;
                            IF NOT FOUND OR NOT to_jsonb(named_state) @> tenant_values THEN RETURN NULL; END IF;
                            SELECT count(*), max(greatest(created, updated)) INTO namesakes, since
                            FROM {{schema}}.nodes AS d
                            WHERE node_name {_EQUALS} OLD.node_name AND to_jsonb(d.*) @> tenant_values;
                            IF namesakes = 0 THEN RETURN NULL; END IF;
                        END IF;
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
            EXECUTE '{define_trigger(NAME_TRIGGER, "AFTER DELETE OR UPDATE ON nodes", "ROW", "mesh_ambiguous_state")}';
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
    # An application may give `nodes` a column with the name of a variable, such as `address`.
    options = "#variable_conflict use_variable\n" if name == "nodes_log" else ""
    definition = f"{options}DECLARE drawn bigint; BEGIN {guard} {body} END"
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
