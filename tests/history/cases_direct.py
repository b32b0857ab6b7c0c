"""Cases for direct calls and their batches. They commit, so each creates the rows that it uses up."""

from functools import partial
from operator import attrgetter

from mesh_storage import Mesh, Node, Route
from mesh_storage._postgres.statement import Statement
from tests.history.background import ITEMS
from tests.history.case import Case, make_message
from tests.history.cases_entries import AGGREGATES
from tests.history.cases_messages import add_undeliverable

KEYS = {
    "meshes": lambda rows: rows.ids("mesh"),
    "nodes": lambda rows: rows.ids("node"),
    "routes": lambda rows: rows.ids("route"),
    "node_states": lambda rows: rows.ids("node"),
    "messages": lambda rows: rows.names("msg"),
    **dict.fromkeys(("state", "runtime_config", "routing_table"), attrgetter("keys")),
}
EXPIRING = ("mesh_state", "mesh_runtime_config")
# `maintain` visits each Raft group and dead letter. It also reads one step of the change log, and the messages of 1 MiB
# of outcomes. test_retention.py checks the size of each step.
MAINTAINED = (
    *("mesh_consensus_state", "mesh_consensus_groups", "mesh_changes"),
    *("mesh_outcomes", "mesh_messages", "mesh_deliveries"),
)


def batch(name, make_items, *args, work=ITEMS, **options):
    """Return a case that calls a method once for each item that `make_items(uow, rows)` returns."""

    def list_calls(storage, _, items):
        return [partial(attrgetter(name.split()[0])(storage), item, *args, **options) for item in items]

    return Case(f"batched.{name}", list_calls, work, setup=make_items, kind="batch")


def batch_by_key(name, *args, **options):
    return batch(name, lambda _, rows: KEYS[name.partition(".")[0]](rows), *args, **options)


def send_to_new_fleet(uow, rows, key=None):
    fleet = rows.new_names()
    for message in rows.new_messages()[:2]:
        uow.messages.send(message, receivers=fleet, key=key)
    return fleet


def claim_for_new_fleet(uow, rows, key=None):
    return [[held] for held in uow.messages.claim(send_to_new_fleet(uow, rows, key), limit=rows.count)]


def change_all_aggregates(uow, rows):
    cursor = uow.changes.cursor()
    name = rows.new_names()[0]
    uow.meshes.add(Mesh(name=name))
    source, target = (uow.nodes.add(Node(name=name + end, ip_address="10.0.0.1")) for end in "ab")
    uow.routes.add(Route(source_node_id=source.id, target_node_id=target.id))
    uow.state.put_many(dict.fromkeys(rows.new_names(), b""))
    uow.runtime_config.put(name, 1)
    uow.routing_table.put(name, 1)
    return cursor


def add_expired(uow, rows):
    for table in EXPIRING:
        insert = f"INSERT INTO {table} (key, value, expires_at) SELECT unnest(:keys), '1', now() - interval '1 day'"
        uow._transaction.execute(Statement(insert, keys="text[]"), {"keys": rows.new_names()})
    add_undeliverable(uow, rows, "expired", rows.fleet)


CASES = [
    Case(
        "changes.since some changes",
        lambda storage, _, cursor: storage.changes.since(cursor, AGGREGATES),
        2 * (ITEMS + 6),
        setup=change_all_aggregates,
        kind="direct",
    ),
    *(batch_by_key(f"{name}.{method}") for name in KEYS for method in ("find", "get")),
    batch_by_key("state.put", b"3"),
    batch_by_key("node_states.put", {"a": 2}),
    batch_by_key("node_states.merge", {"b": 2}),
    batch("messages.store", lambda _, rows: rows.new_messages()),
    batch("messages.send", lambda _, rows: rows.new_messages("busy")),
    batch("messages.send again", lambda _, rows: [make_message(name) for name in rows.names("msg")]),
    batch("messages.send with keys", lambda _, rows: rows.new_messages(), key="key", work=3 * ITEMS),
    batch("messages.send with one key", lambda _, rows: rows.new_messages("ordered"), key="key", work=3 * ITEMS),
    batch("messages.claim", send_to_new_fleet, work=2 * ITEMS),
    batch("messages.claim of one receiver", lambda _, rows: ["busy"] * rows.count, work=2 * ITEMS),
    batch("messages.claim of nothing", lambda _, rows: rows.new_names()),
    batch("messages.ack", claim_for_new_fleet),
    batch(
        "messages.ack of one receiver",
        lambda uow, rows: [[held] for held in uow.messages.claim("busy", limit=rows.count)],
    ),
    batch("messages.nack", lambda uow, rows: uow.messages.claim(send_to_new_fleet(uow, rows), limit=ITEMS), delay=0),
    batch("messages.ack with results", claim_for_new_fleet, result=b""),
    batch("messages.ack with keys", partial(claim_for_new_fleet, key="key"), work=3 * ITEMS),
    Case(
        "messages.claim in a long poll",
        lambda storage, _, fleet: storage.messages.claim(fleet[0], wait=5),
        2,
        setup=send_to_new_fleet,
        kind="direct",
    ),
    Case("storage.maintain", lambda storage, _: storage.maintain(), ITEMS, MAINTAINED, kind="direct"),
    Case(
        "storage.maintain expired rows",
        lambda storage, *_: storage.maintain(),
        5 * ITEMS,
        MAINTAINED,
        setup=add_expired,
        kind="direct",
    ),
    Case(
        "storage.maintain old rows",
        lambda storage, _: storage.maintain(changes_older_than=0, messages_older_than=3600),
        ITEMS,
        (*MAINTAINED, *EXPIRING, "mesh_deliveries"),  # More old rows take more steps, and each step checks for expiry.
        kind="direct",
        is_repeatable=False,
    ),
]
