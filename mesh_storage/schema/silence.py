"""The triggers that log which nodes are lost, and which are back, and no other heartbeat.

A heartbeat pays for the comparison of two columns with NULL alone. Whoever writes it, the state is no longer lost: what
the earlier Go service and earlier versions leave there is cleared. A distributed database has none of these triggers.
"""

from __future__ import annotations

from collections.abc import Iterator

from mesh_storage.schema.changes import DISTRIBUTED, OF_NODE_STATES, create_function, create_trigger, draw_number
from mesh_storage.schema.tables import LOG

TABLE = "mesh_node_state"
IS_THERE = "SELECT true FROM pg_attribute WHERE attrelid = to_regclass('mesh_node_state') AND attname = 'lost_at'"
"""Returns a row if the table has the column."""


def install() -> Iterator[str]:
    """Yield the statements that create or replace the triggers."""
    yield create_function(
        "mesh_node_lost",
        f"""
            IF TG_OP = 'UPDATE' THEN
                IF NEW.lost_at < NEW.updated_at THEN NEW.lost_at := NULL; END IF;
                IF NEW.lost_at IS NOT DISTINCT FROM OLD.lost_at THEN RETURN NEW; END IF;
            END IF;
            {draw_number("0")}
            INSERT INTO {{schema}}.{LOG} (number, aggregate, key) VALUES (drawn, 'node_states', OLD.node_id);
            RETURN coalesce(NEW, OLD);
        """,  # noqa: S608 - our own names
    )
    changed, deleted, truncated = OF_NODE_STATES
    is_lost = "OLD.lost_at IS NOT NULL"
    triggers = (
        create_trigger(
            changed, f"BEFORE UPDATE ON {TABLE}", "ROW", "mesh_node_lost", when=f"{is_lost} OR NEW.lost_at IS NOT NULL"
        ),
        create_trigger(deleted, f"BEFORE DELETE ON {TABLE}", "ROW", "mesh_node_lost", when=is_lost),
        create_trigger(truncated, f"AFTER TRUNCATE ON {TABLE}", "STATEMENT", "mesh_changes_lost"),
        *(f"ALTER TABLE {TABLE} ENABLE ALWAYS TRIGGER {name}" for name in OF_NODE_STATES),
    )
    yield f"DO $do$ BEGIN IF NOT {DISTRIBUTED} THEN {'; '.join(triggers)}; END IF; END $do$"
