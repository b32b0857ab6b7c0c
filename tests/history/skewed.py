"""Skewed rows to add to the background, and the cases that meet them."""

from dataclasses import replace

from mesh_storage import Node
from tests.history.background import ITEMS, insert, render_deliveries, sql_id
from tests.history.case import Case, page_twice
from tests.history.cases import CASES as USUAL_CASES
from tests.history.cases_messages import LOOKAHEAD
from tests.support.repository_calls import id_of

HUB = id_of("node", 1)
_MESSAGE = "'msg-' || padded"
_LONG_AGO = "now() - interval '1 hour'"
_INSERTS = (
    # Almost every mesh has a node with the same name.
    f"""INSERT INTO nodes (node_id, node_name, ip_address, status, region_id, mesh_id)
        SELECT {sql_id("node", "n + 100000")}, 'gateway', '10.0.0.1', 'STATUS_ACTIVE', {sql_id("region", "0")},
            {sql_id("mesh")}
        FROM numbers WHERE NOT chosen""",
    f"""INSERT INTO routes (route_id, source_node_id, target_node_id)
        SELECT {sql_id("route", "n + 100000")}, '{HUB}', {sql_id("node", "n + 100000")}
        FROM numbers WHERE NOT chosen
        UNION ALL SELECT {sql_id("route", "n + 200000")}, {sql_id("node", "n + 100000")}, '{HUB}'
        FROM numbers WHERE NOT chosen""",
    # The deliveries of one broadcast are due at the same time.
    """INSERT INTO mesh_deliveries (message_id, receiver, available_at)
       SELECT 'msg-00001', kind || padded, now() - interval '3 hours'
       FROM numbers, unnest(ARRAY['tied-', 'also-tied-']) AS kind""",
    # A poll reads whatever became due in its window of one minute, so these rows stay well outside it.
    render_deliveries(_MESSAGE, "'gone-' || padded", "queued", due="-30 minutes", expires=_LONG_AGO),
    render_deliveries(_MESSAGE, "'returning'", "queued", expires="now() - interval '1 minute'", where="chosen"),
    # Each of these receivers has a large backlog in one state, and its last deliveries in another.
    render_deliveries(_MESSAGE, "'planned'", "queued", due="2 days", where="n <= size - 5"),
    render_deliveries(_MESSAGE, "'planned'", "queued", where="n > size - 5"),
    render_deliveries(_MESSAGE, "'scheduled'", "queued", due="2 days", where="n <= size - 40"),
    render_deliveries(_MESSAGE, "'scheduled'", "queued", where="n > size - 40"),
    render_deliveries(_MESSAGE, "'behind'", "queued", where="n <= size - 5"),
    render_deliveries(_MESSAGE, "'behind'", "queued", due="2 days", where="n > size - 5"),
    render_deliveries(_MESSAGE, "'recovered'", "dead", where="n <= size - 5"),
    render_deliveries(_MESSAGE, "'recovered'", "queued", where="n > size - 5"),
)


def add_skew(admin, size):
    insert(admin, size, _INSERTS)


def list_meshes(rows):
    return [id_of("mesh", rows.size - number) for number in range(ITEMS)]


def put_gateways(repo, rows):
    """Put the stored values, because an update would also walk the namesakes' pages in the hash index."""
    repo.put_many(Node(name="gateway", mesh_id=mesh_id, ip_address="10.0.0.1") for mesh_id in list_meshes(rows))


def choose_gateway(rows):
    return id_of("node", 100_000 + rows.size)


def adapt(case, history):
    """Return a case with the allowances that it needs among the skewed rows."""
    if case.name == "messages.claim of busy and idle":  # It first looks through the broadcast.
        return replace(case, lookahead=3 * LOOKAHEAD)
    # PostgreSQL 15 fetches no row beyond `(available_at, seq) <= ...`, but stops only at the next due time.
    if case.name in ("messages.claim of two in a broadcast", "messages.claim of idle receivers"):
        return replace(case, passed_over=("mesh_deliveries_due_idx",))
    # With many expired deliveries of others too, the receiver's own backlog is what limits the search.
    if case.name == "messages.history beside a backlog":
        return replace(case, linear=("mesh_deliveries",))
    # No index has both ends of a route, so only statistics can tell which end is the hub. Since PostgreSQL 17, an
    # UPDATE by id may also pass over the hub's part of such an index.
    if history != "accurate" and case.name.startswith(("routes.between a ", "routes.update_many")):
        return replace(case, linear=("routes",))
    return case


_OWN_CASES = [
    Case("nodes.get_by_name of a namesake", lambda repo, rows: repo.get_by_name("gateway", list_meshes(rows)[0])),
    Case("routes.between a hub and a spoke", lambda repo, rows: repo.between(HUB, choose_gateway(rows)), 2),
    Case("routes.between a spoke and a hub", lambda repo, rows: repo.between(choose_gateway(rows), HUB), 2),
    Case("routes.for_node of a spoke", lambda repo, rows: repo.for_node(choose_gateway(rows), direction="both"), 2),
    Case("messages.deliveries due among delayed", lambda repo, _: repo.deliveries("planned", state="due"), 10),
    page_twice("messages.deliveries some due among delayed", "scheduled", state="due", work=80),
    Case("messages.deliveries delayed among due", lambda repo, _: repo.deliveries("behind", state="delayed"), 10),
    Case("messages.deliveries due among dead", lambda repo, _: repo.deliveries("recovered", state="due"), 10),
    Case("nodes.put_many of namesakes", put_gateways, 2 * ITEMS),
    # The trigger that removes an ambiguous state counts the namesakes.
    Case("nodes.decommission of a namesake", lambda repo, rows: repo.decommission(choose_gateway(rows)), 6, ("nodes",)),
    Case("messages.claim among delayed", lambda repo, _: repo.claim("planned", limit=ITEMS), 10),
    Case("messages.claim among dead", lambda repo, _: repo.claim("recovered", limit=ITEMS), 10),
    Case("messages.claim among the expired of others", lambda repo, _: repo.claim("returning"), 5 * ITEMS),
    Case("messages.history among the expired of others", lambda repo, _: repo.history("returning"), ITEMS),
    Case("messages.cancel among the expired of others", lambda repo, _: repo.cancel("returning", held=True), 5 * ITEMS),
    Case(
        "messages.claim of two in a broadcast",
        lambda repo, rows: repo.claim([f"tied-{rows.size:05}", f"tied-{rows.size - 1:05}"], limit=2),
        4,
        lookahead=2 * LOOKAHEAD,
    ),
]
# The skew only lengthens the change log. While another test on the server has a transaction open, each step of the
# log's compaction rereads the dead entries of the earlier steps, so its reads would depend on that test.
CASES = [*_OWN_CASES, *(case for case in USUAL_CASES if case.name != "storage.maintain old rows")]
