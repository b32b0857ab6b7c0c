"""Cases for the message repository. Reads come first, because rolled-back writes leave dead index entries."""

from typing import get_args

from mesh_storage._features.queue.sql.claim import AHEAD
from mesh_storage._features.queue.types import State
from mesh_storage._postgres.statement import Statement
from tests.history.background import ITEMS
from tests.history.case import Case, make_cursor, make_message, page_twice, read_two_batches
from tests.support.helpers import at_second
from tests.support.repository_calls import DAY

RESULTS = ("mesh_deliveries", "mesh_outcomes")
LOOKAHEAD = AHEAD + ITEMS
"""The due deliveries of others that a claim for several receivers reads in each pass."""
PER_MESSAGE = 7
"""A message of the background has up to five deliveries and one result."""
RECEIVERS = {"due": "busy", "delayed": "later", "leased": "worker", "waiting": "ordered", "dead": "failing"}
# A delivery with a key also has an ordering group and a successor.
LEASES = {
    "of one delivery": (lambda rows: rows.leases("msg", "worker")[:1], 1),
    "of one key": (lambda rows: rows.leases("head", "keyed")[:1], 3),
    "of one receiver": (lambda rows: rows.leases("msg", "worker"), ITEMS),
    "of one receiver with keys": (lambda rows: rows.leases("head", "keyed"), 3 * ITEMS),
    "of a fleet": (lambda rows: rows.leases("msg"), ITEMS),
    "of a fleet with keys": (lambda rows: rows.leases("head"), 3 * ITEMS),
}
_INSERT_EARLY = Statement(
    """
    WITH given AS (SELECT * FROM unnest(:ids, :receivers) AS given (id, receiver)),
    lanes AS (INSERT INTO mesh_delivery_lanes (receiver, key) SELECT receiver, id FROM given)
    INSERT INTO mesh_deliveries (message_id, receiver, key, available_at, attempts, expires_at)
    SELECT id, receiver, id, now() - interval '2 days', CASE :problem WHEN 'exhausted' THEN 1000 ELSE 0 END,
        CASE :problem WHEN 'expired' THEN now() - interval '1 day' END
    FROM given
    """,
    ids="text[]",
    receivers="text[]",
    problem="text",
)


def add_undeliverable(uow, rows, problem, receivers):
    messages = rows.new_messages()
    if problem != "orphaned":
        uow.messages.store_many(messages)
    ids = [message.id for message in messages]
    uow._transaction.execute(_INSERT_EARLY, {"ids": ids, "receivers": receivers, "problem": problem})


def list_undeliverable(problem):
    return [
        Case(
            f"messages.claim behind {problem}",
            lambda repo, *_: repo.claim("busy", limit=ITEMS),
            5 * ITEMS,
            setup=lambda uow, rows: add_undeliverable(uow, rows, problem, ["busy"] * rows.count),
            lookahead=LOOKAHEAD,  # Deliveries that cannot be removed are skipped by the claim for several receivers.
        ),
        Case(
            f"messages.claim of a fleet behind {problem}",
            lambda repo, rows, _: repo.claim(rows.fleet, limit=ITEMS),
            5 * ITEMS,
            setup=lambda uow, rows: add_undeliverable(uow, rows, problem, rows.fleet),
            lookahead=3 * LOOKAHEAD,
        ),
    ]


def list_settling(variant, leases, work):
    return [
        Case(f"messages.ack {variant}", lambda repo, rows: repo.ack(leases(rows)), work),
        Case(f"messages.ack {variant}, with a result", lambda repo, rows: repo.ack(leases(rows), result=b""), work),
        Case(f"messages.nack {variant}", lambda repo, rows: repo.nack(leases(rows)), work),
        Case(f"messages.extend {variant}", lambda repo, rows: repo.extend(leases(rows), DAY), work),
        Case(f"messages.bury {variant}", lambda repo, rows: repo.bury(leases(rows), "reason"), work),
    ]


def claim_broadcast(uow, rows):
    return uow.messages.claim(rows.fleet, limit=ITEMS)


def make_stored(rows):
    return [make_message(name, "rare", "rare") for name in rows.names("stored")]


READS = [
    Case("messages.find", lambda repo, rows: repo.find(rows.name("msg"))),
    Case("messages.get", lambda repo, rows: repo.get(rows.name("msg"))),
    Case("messages.get_many", lambda repo, rows: repo.get_many(rows.names("msg")), ITEMS),
    page_twice("messages.page"),
    page_twice("messages.page since", since=100_000),
    page_twice("messages.page between", since=100_000, until=200_000),
    page_twice("messages.page of the newest", newest_first=True),
    page_twice("messages.page of the newest to", to_node="rare", newest_first=True),
    page_twice("messages.page to", to_node="rare"),
    page_twice("messages.page to a busy receiver", to_node="busy"),
    page_twice("messages.page from", from_node="rare"),
    page_twice("messages.page from and to", from_node="api", to_node="fleet"),
    page_twice("messages.page from and to, since", from_node="api", to_node="busy", since=100_000),
    Case("messages.page after", lambda repo, _: repo.page(after=make_cursor(100_000, "msg"), limit=5), 5),
    Case("messages.list", lambda repo, _: repo.list(to_node="busy", limit=5), 5),
    Case("messages.stream", lambda repo, _: read_two_batches(repo.stream, to_node="busy"), 10),
    Case("messages.count", lambda repo, _: repo.count(), linear=("mesh_messages",)),
    Case("messages.count to", lambda repo, _: repo.count(to_node="rare"), ITEMS),
    Case("messages.count from", lambda repo, _: repo.count(from_node="rare"), ITEMS),
    Case("messages.count from and to", lambda repo, _: repo.count(from_node="api", to_node="fleet")),
    Case("messages.count between", lambda repo, rows: repo.count(since=rows.first, until=rows.numbers[-1]), ITEMS),
    Case("messages.backlog", lambda repo, _: repo.backlog(), linear=("mesh_deliveries",)),
    Case("messages.backlog of a receiver", lambda repo, rows: repo.backlog(rows.fleet[0]), 4),
    page_twice("messages.deliveries", work=40),
    page_twice("messages.deliveries of the newest", newest_first=True, work=40),
    page_twice("messages.deliveries of a receiver", "busy", work=20),
    page_twice("messages.deliveries of the newest of a receiver", "busy", newest_first=True, work=20),
    *(page_twice(f"messages.deliveries {state}", state=state, work=20) for state in ("leased", "waiting", "dead")),
    # These two states depend on the clock, so no index has them in send order.
    *(
        page_twice(f"messages.deliveries {state}", state=state, linear=("mesh_deliveries",))
        for state in ("due", "delayed")
    ),
    *(
        page_twice(f"messages.deliveries {state} of a receiver", RECEIVERS[state], state=state, work=20)
        for state in get_args(State)
    ),
    page_twice("messages.dead", work=20),
    page_twice("messages.dead of a receiver", "few", work=20),
    Case("messages.stream_dead", lambda repo, _: read_two_batches(repo.stream_dead, "failing"), 20),
    Case("messages.results", lambda repo, rows: repo.results(rows.name("msg")), PER_MESSAGE),
    page_twice("messages.results of a broadcast", "broadcast", work=20),
    Case("messages.stream_results", lambda repo, _: read_two_batches(repo.stream_results, "broadcast"), 20),
    Case(
        "messages.stream_results to the end",
        lambda repo, _: list(repo.stream_results("broadcast", batch_size=200)),
        linear=(*RESULTS, "mesh_messages"),
    ),
    page_twice("messages.history", "done", work=12),
    Case("messages.history of a node", lambda repo, rows: repo.history(f"{rows.fleet[0]}-done")),
    Case("messages.history of nothing", lambda repo, _: repo.history("idle")),
    Case("messages.history beside a backlog", lambda repo, _: repo.history("busy", limit=5), lookahead=2 * ITEMS),
    Case("messages.count_results", lambda repo, rows: repo.count_results(rows.name("msg")), PER_MESSAGE),
    Case("messages.count_results of a broadcast", lambda repo, _: repo.count_results("broadcast"), linear=RESULTS),
]
WRITES = [
    Case("messages.claim", lambda repo, _: repo.claim("busy"), 2),
    Case("messages.claim of many", lambda repo, rows: repo.claim("busy", limit=rows.count), 2 * ITEMS),
    Case("messages.claim of nothing", lambda repo, _: repo.claim("later")),
    Case("messages.claim of a key", lambda repo, _: repo.claim("ordered", limit=ITEMS), 2),
    Case("messages.claim of a broadcast", lambda repo, rows: repo.claim(rows.fleet[0]), 2),
    Case(
        "messages.claim of a fleet",
        lambda repo, rows: repo.claim(rows.fleet, limit=ITEMS),
        2 * ITEMS,
        lookahead=2 * LOOKAHEAD,
    ),
    Case(
        "messages.claim of busy and idle",
        lambda repo, rows: repo.claim(["busy", "idle"], limit=rows.count),
        2 * ITEMS,
        lookahead=LOOKAHEAD,
    ),
    Case(
        "messages.claim of idle receivers",
        lambda repo, _: repo.claim(["idle", "later"], limit=ITEMS),
        2,
        lookahead=2 * LOOKAHEAD,
    ),
    Case("messages.delete", lambda repo, rows: repo.delete(rows.name("msg")), PER_MESSAGE),
    Case("messages.delete with keys", lambda repo, rows: repo.delete(rows.name("head")), 9),
    Case("messages.delete of a broadcast", lambda repo, _: repo.delete("broadcast"), linear=RESULTS),
    Case("messages.delete_many", lambda repo, rows: repo.delete_many(rows.names("msg")), PER_MESSAGE * ITEMS),
    Case("messages.delete_many with keys", lambda repo, rows: repo.delete_many(rows.names("head")), 9 * ITEMS),
    Case("messages.delete_many stored", lambda repo, rows: repo.delete_many(rows.names("stored")), ITEMS),
    Case("messages.withdraw", lambda repo, rows: repo.withdraw(rows.name("msg")), PER_MESSAGE),
    Case("messages.withdraw with keys", lambda repo, rows: repo.withdraw(rows.name("next")), 9),
    Case("messages.withdraw of a broadcast", lambda repo, _: repo.withdraw("broadcast"), linear=RESULTS),
    Case("messages.purge", lambda repo, rows: repo.purge(at_second(100_000), limit=rows.count), ITEMS),
    Case("messages.purge of nothing", lambda repo, _: repo.purge(at_second(1))),
    Case("messages.cancel", lambda repo, _: repo.cancel("few"), 2 * ITEMS),
    Case("messages.cancel of a node", lambda repo, rows: repo.cancel(rows.fleet[0], held=True), 5),
    Case("messages.cancel of some", lambda repo, rows: repo.cancel("busy", rows.names("msg")), ITEMS),
    Case(
        "messages.cancel of held keys",
        lambda repo, rows: repo.cancel("keyed", rows.names("head"), held=True),
        3 * ITEMS,
    ),
    Case("messages.redrive", lambda repo, _: repo.redrive("few"), ITEMS),
    Case("messages.redrive of some", lambda repo, rows: repo.redrive("failing", rows.names("msg")), ITEMS),
    *(case for variant, (leases, work) in LEASES.items() for case in list_settling(variant, leases, work)),
    Case("messages.fail", lambda repo, rows: repo.fail(rows.leases("head"), result=b""), 3 * ITEMS),
    Case("messages.ack again", lambda repo, rows: repo.ack(rows.leases("msg", "done"), result=b""), ITEMS),
    Case(
        "messages.ack by receipt",
        lambda repo, rows: repo.ack([held.receipt for held in rows.leases("head")]),
        3 * ITEMS,
    ),
    Case("messages.ack of a broadcast", lambda repo, _, held: repo.ack(held, result=b""), ITEMS, setup=claim_broadcast),
    Case("messages.extend of a broadcast", lambda repo, _, held: repo.extend(held, DAY), ITEMS, setup=claim_broadcast),
    Case(
        "messages.ack in a long ordering group",
        lambda repo, _, held: repo.ack(held),
        3,
        setup=lambda uow, _: uow.messages.claim("ordered"),
    ),
    Case("messages.enqueue", lambda repo, rows: repo.enqueue(since=rows.first, limit=rows.count), ITEMS),
    Case("messages.store", lambda repo, _: repo.store(make_message("new"))),
    Case("messages.store again", lambda repo, rows: repo.store(make_stored(rows)[0])),
    Case("messages.store_many", lambda repo, rows: repo.store_many(rows.new_messages()), ITEMS),
    Case("messages.store_many again", lambda repo, rows: repo.store_many(make_stored(rows)), ITEMS),
    Case("messages.send", lambda repo, _: repo.send(make_message("new"), expires=DAY)),
    Case("messages.send again", lambda repo, rows: repo.send(make_message(rows.name("msg")))),
    Case("messages.send stored", lambda repo, rows: repo.send(make_stored(rows)[0])),
    Case("messages.send with a new key", lambda repo, _: repo.send(make_message("new", "keyed"), key="new"), 3),
    Case("messages.send with a key", lambda repo, _: repo.send(make_message("new", "ordered"), key="key"), 3),
    Case("messages.send to a fleet", lambda repo, rows: repo.send(make_message("new"), receivers=rows.fleet), ITEMS),
    Case(
        "messages.send to a fleet with a key",
        lambda repo, rows: repo.send(make_message("new"), key="key", receivers=rows.fleet),
        3 * ITEMS,
    ),
    Case("messages.send_many", lambda repo, rows: repo.send_many(rows.new_messages()), ITEMS),
    Case("messages.send_many again", lambda repo, rows: repo.send_many(map(make_message, rows.names("msg"))), ITEMS),
    Case("messages.send_many stored", lambda repo, rows: repo.send_many(make_stored(rows)), ITEMS),
    *(case for problem in ("expired", "orphaned", "exhausted") for case in list_undeliverable(problem)),
]
