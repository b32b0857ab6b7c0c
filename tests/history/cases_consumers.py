"""Cases for the statements of long polls and consumers. They run without their loops, which depend on timing."""

from datetime import UTC, datetime, timedelta

from mesh_storage._features.queue.due_polls import HINT, POLL, PROBE
from mesh_storage._features.queue.handlers import ConsumeOptions
from mesh_storage.sync._features.queue.consumer_queue import ConsumerQueue
from tests.history.background import ITEMS
from tests.history.case import Case
from tests.history.cases_messages import LEASES, LOOKAHEAD
from tests.support.repository_calls import DAY

OPTIONS = ConsumeOptions("busy", batch=ITEMS, lease=DAY, poll=1, max_attempts=5, stop=None, concurrency=1)


def poll(name, statement, receivers, *, is_first=False):
    def call(uow, rows):
        floor = None if is_first else datetime.now(UTC) - timedelta(minutes=1)
        assert uow._transaction.fetch_all(statement, {"floor": floor, "receiver": receivers(rows)})

    return Case(name, call, ITEMS, kind="unit")


def consume(name, call, work=1, **options):
    return Case(
        f"consumer.{name}", lambda uow, rows: call(ConsumerQueue(uow._transaction), rows), work, kind="unit", **options
    )


def list_bulk(variant):
    leases, work = LEASES[variant]
    return [
        consume(f"find_lost {variant}", lambda queue, rows: queue.find_lost(leases(rows)), work),
        consume(f"extend_held {variant}", lambda queue, rows: queue.extend_held(leases(rows), DAY), work),
        consume(f"revive {variant}", lambda queue, rows: queue.revive(leases(rows), DAY), work),
        consume(f"release_unstarted {variant}", lambda queue, rows: queue.release_unstarted(leases(rows)), work),
        consume(f"ack_and_attempt {variant}", lambda queue, rows: queue.ack_and_attempt(*leases(rows)[:2]), 4),
    ]


READS = [
    poll("poll.shared first", POLL, lambda rows: rows.fleet, is_first=True),
    poll("poll.shared", POLL, lambda rows: [*rows.fleet, "idle", "later"]),
    poll("poll.hint first", HINT, lambda rows: rows.fleet, is_first=True),
    poll("poll.hint", HINT, lambda rows: [*rows.fleet, "idle", "later"]),
    poll("poll.probe", PROBE, lambda _: ["idle", "later", "busy"]),
    consume("next_due", lambda queue, _: queue.next_due(["later"])),
    consume("next_due of a fleet", lambda queue, rows: queue.next_due(rows.fleet), ITEMS),
    consume("may_have_due", lambda queue, rows: queue.may_have_due(rows.fleet)),
    consume("is_open", lambda queue, rows: queue.is_open(rows.leases("msg", "worker")[0])),
]
WRITES = [
    consume("claim_calls", lambda queue, rows: queue.claim_calls(OPTIONS, ["busy"], rows.count), 2 * ITEMS),
    consume(
        "claim_calls of a fleet",
        lambda queue, rows: queue.claim_calls(OPTIONS, rows.fleet, ITEMS),
        2 * ITEMS,
        lookahead=2 * LOOKAHEAD,
    ),
    consume("count_attempt", lambda queue, rows: queue.count_attempt(rows.leases("msg", "worker")[0])),
    consume("requeue_uncounted", lambda queue, rows: queue.requeue_uncounted(rows.leases("msg", "worker")[0], DAY)),
    *list_bulk("of one receiver"),
    *list_bulk("of a fleet"),
    *list_bulk("of a fleet with keys"),
]
