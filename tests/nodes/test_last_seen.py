"""Listings by last heartbeat in fleets that are large enough for windows: their results, and the rows they read."""

import os
import random
from collections import Counter
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import psycopg
import pytest
from sqlalchemy import Engine, event, make_url, orm, text

from mesh_storage import MeshStorage, Node
from mesh_storage._features.nodes import last_seen
from mesh_storage._features.nodes.listing import LastSeenListing
from tests.support.both_apis import opener
from tests.support.helpers import ids, listed, listening
from tests.support.repository_calls import id_of

pytestmark = pytest.mark.one_server  # A distributed database uses no windows.

THEN = datetime(2024, 2, 29, 12, tzinfo=UTC)
SMALL_SIZE = 3000
ORDERS = ["last_seen", "-last_seen"]
FILTERS = [
    ((), {}, lambda _: True),
    ((), {"status": "STATUS_UP"}, lambda node: node["status"] == "STATUS_UP"),
    ((), {"status": ["STATUS_RARE", "STATUS_NONE"]}, lambda node: node["status"] == "STATUS_RARE"),
    ((Node.port > 1,), {"lost": False}, lambda node: node["port"] > 1),
]
ROWS_READ = text("""
    SELECT sum(seq_tup_read + idx_tup_fetch) FILTER (WHERE relname = 'nodes'),
        sum(idx_scan) FILTER (WHERE relname = 'mesh_node_state')
    FROM pg_stat_xact_user_tables
""")


def build_fleet(seed):
    """Return nodes and the times of states, with shared names, stray states, and small and large groups of one time."""
    chance = random.Random(seed)
    crowds = [THEN + timedelta(seconds=chance.choice([0, 250, 500])) for _ in range(seed % 3)]
    reporting = [1, 0.7, 0.98][seed // 3 % 3]
    nodes = []
    states = {f"stray-{number}": THEN for number in range(chance.choice([0, 600]))}
    for number in range(SMALL_SIZE):
        node = {"id": id_of("node", number), "name": f"gw-{chance.random()}", "mesh_id": None}
        node["status"] = chance.choices(["STATUS_UP", "STATUS_DOWN", "STATUS_RARE"], [70, 29, 1])[0]
        if number and chance.random() < 0.02:
            node["name"] = nodes[-1][chance.choice(["id", "name"])]
            node["mesh_id"] = None if nodes[-1]["mesh_id"] else id_of("mesh", 1)
            node["name"] = node["name"] if node["mesh_id"] else nodes[-1]["id"]
        time = THEN + timedelta(seconds=chance.randrange(500))
        if crowds and chance.random() < 0.8:
            time = crowds[number * len(crowds) // SMALL_SIZE]
        node["port"] = 1 if time < THEN + timedelta(seconds=100) else 2  # This filter rejects the longest silent nodes.
        if chance.random() < reporting:
            key, other_key = chance.sample([node["id"], node["name"]], 2)
            states[key] = time
            if chance.random() < 0.1:
                states[other_key] = chance.choice([None, THEN + timedelta(seconds=chance.randrange(500))])
        nodes.append(node)
    return nodes, states


def store_fleet(connection, nodes, states):
    connection.execute("INSERT INTO mesh (mesh_id, mesh_name) VALUES (%s, 'other')", [id_of("mesh", 1)])
    cursor = connection.cursor()
    with cursor.copy("COPY nodes (node_id, node_name, mesh_id, status, port, ip_address) FROM STDIN") as copy:
        for node in nodes:
            copy.write_row([node["id"], node["name"], node["mesh_id"], node["status"], node["port"], "::1"])
    with cursor.copy("COPY mesh_node_state (node_id, updated_at, state) FROM STDIN") as copy:
        for key, time in states.items():
            copy.write_row([key, time, "{}"])


def sort_fleet(nodes, states, order_by):
    """Return the nodes in the documented order."""
    uses = Counter(node[key] for node in nodes for key in ("id", "name"))
    times = {}
    for node in nodes:
        keys = [node["id"], node["name"]] if uses[node["name"]] == 1 else [node["id"]]
        times[node["id"]] = max((states[key] for key in keys if states.get(key)), default=None)
    is_descending = order_by == "-last_seen"
    by_id = sorted(nodes, key=lambda node: node["id"], reverse=is_descending)
    seen = [node for node in by_id if times[node["id"]]]
    seen.sort(key=lambda node: times[node["id"]], reverse=is_descending)
    return seen + [node for node in by_id if not times[node["id"]]]


def make_sessions(*criteria):
    """Return Sessions whose listener sends every read through SQLAlchemy."""
    sessions = orm.sessionmaker()

    @event.listens_for(sessions, "do_orm_execute")
    def hide(executed):
        options = [orm.with_loader_criteria(Node, criterion) for criterion in criteria]
        executed.statement = executed.statement.options(*options)

    return sessions


@contextmanager
def sorting_everything():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LastSeenListing, "suits", lambda *_: False)
        yield


@pytest.fixture
def always_windows(monkeypatch):
    """Try windows for the filters of a small fleet too, and keep them small. The test must use one."""
    windows = []
    within = LastSeenListing.within
    monkeypatch.setattr(LastSeenListing, "within", lambda *arguments: windows.append(None) or within(*arguments))
    monkeypatch.setattr(last_seen, "WORTH_A_SCAN", 1)
    monkeypatch.setattr(last_seen, "SAMPLE_SIZE", 1)
    yield
    assert windows


@pytest.mark.usefixtures("always_windows")
@pytest.mark.parametrize(
    ("seed", "cases"),
    [(5, FILTERS[:1]), *(pytest.param(seed, FILTERS, marks=pytest.mark.heavy) for seed in range(6, 12))],
)
@pytest.mark.parametrize("order_by", ORDERS)
def test_last_seen_order_matches_a_plain_sort(mesh_storage_url, raw, seed, cases, order_by):
    nodes, states = build_fleet(seed)
    store_fleet(raw, nodes, states)
    ordered = sort_fleet(nodes, states, order_by)
    limit = random.Random(seed).randrange(300, 500)
    options = {"session_class": make_sessions(Node.status != "STATUS_DOWN")} if seed % 2 == 0 else {}
    if options:
        ordered = [node for node in ordered if node["status"] != "STATUS_DOWN"]
    with opener("asyncio" if seed % 4 == 3 else "sync") as opens, opens(mesh_storage_url, **options) as storage:
        for criteria, filters, matches in cases:
            expected = [node["id"] for node in ordered if matches(node)]
            arguments = {"order_by": order_by, **filters}
            assert ids(listed(storage.nodes.page, *criteria, limit=limit, **arguments)) == expected
            for size in (1, limit, SMALL_SIZE + 1):
                assert ids(storage.nodes.list(*criteria, limit=size, **arguments)) == expected[:size]


@pytest.mark.heavy
@pytest.mark.usefixtures("always_windows")
@pytest.mark.parametrize(
    ("order_by", "extremes"),
    [
        *((order_by, []) for order_by in (*ORDERS, ["-last_seen", "name"], ["last_seen", "-port", "id"])),
        *(
            (order_by, ["-infinity", "0044-03-15 BC", "0001-01-01 UTC", "12000-01-01", "infinity"])
            for order_by in ORDERS
        ),
    ],
)
@pytest.mark.parametrize("has_session", [False, True])
def test_last_seen_pages_and_cursors_equal_those_without_windows(
    mesh_storage_url, raw, order_by, extremes, has_session
):
    nodes, states = build_fleet(4)
    for number, key in enumerate([*states][::3] if extremes else []):
        states[key] = extremes[number % len(extremes)]
    store_fleet(raw, nodes, states)
    with MeshStorage.open(mesh_storage_url, session_class=make_sessions() if has_session else None) as storage:
        after = None
        while True:
            page = storage.nodes.page(order_by=order_by, after=after, limit=130)
            with sorting_everything():
                expected = storage.nodes.page(order_by=order_by, after=after, limit=130)
            assert (ids(page), page.next) == (ids(expected), expected.next)
            if not (after := page.next):
                break


@pytest.mark.usefixtures("always_windows")
def test_node_that_reports_between_a_sessions_statements_is_listed_once(mesh_storage_url, raw):
    nodes, _ = build_fleet(0)
    store_fleet(raw, nodes, {node["id"]: THEN for node in nodes})
    reporter = nodes[-1]["id"]

    def report(_connection, _cursor, statement, *_):
        if "TABLE near" in statement:
            raw.execute("UPDATE mesh_node_state SET updated_at = now() WHERE node_id = %s", [reporter])

    with MeshStorage.open(mesh_storage_url, session_class=make_sessions()) as storage:
        after = storage.nodes.page(order_by="last_seen", limit=2990).next
        with listening("before_cursor_execute", report, Engine):
            page = storage.nodes.page(order_by="last_seen", after=after, limit=20)
    assert ids(page) == [node["id"] for node in nodes[2990:]]
    assert raw.execute("SELECT count(DISTINCT updated_at) FROM mesh_node_state").fetchone() == (2,)


SIZE = 40_000
LARGE_FLEET = f"""
    INSERT INTO nodes (node_id, node_name, ip_address, port, status)
    SELECT 'node_' || lpad(n::text, 26, '0'), 'gw-' || n, '::1', n % 2 + 1,
        CASE WHEN n % 1000 = 0 THEN 'STATUS_RARE' ELSE 'STATUS_UP' END
    FROM generate_series(1, {SIZE}) AS n;
    INSERT INTO mesh_node_state (node_id, state, updated_at)
    SELECT CASE WHEN n % 3 = 0 THEN 'gw-' || n ELSE 'node_' || lpad(n::text, 26, '0') END, '{{}}',
        timestamptz '2024-01-01' + CASE WHEN n % 4 = 1 THEN {SIZE // 2} ELSE n * 7919 % {SIZE} END * interval '1 s'
    FROM generate_series(1, {SIZE}) AS n WHERE n % 11 <> 0;
    ALTER TABLE nodes ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON nodes USING (port = 2);
    ANALYZE
"""


def test_list_by_last_seen_accepts_sql_text_as_a_further_term(mesh_storage_url):
    with MeshStorage.open(mesh_storage_url) as storage:
        storage.nodes.add_many([Node(name=name, ip_address="::1") for name in "abc"])
        nodes = storage.nodes.list(order_by=["last_seen", text("node_name DESC")], limit=2)
    assert [node.name for node in nodes] == ["c", "b"]


@pytest.fixture(scope="module")
def large_fleet(mesh_storage_databases):
    """Yield the URLs of the owner, and of a role that sees half of the nodes. A quarter of the states have one time."""
    role = f"last_seen_{os.getpid()}"
    with mesh_storage_databases.fresh() as url, psycopg.connect(url, autocommit=True) as connection:
        connection.execute(LARGE_FLEET)
        connection.execute(f"CREATE ROLE {role}; GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}")
        # The statistics of a transaction leave out its parallel workers.
        options = "-cmax_parallel_workers_per_gather=0"
        yield {
            name: make_url(url).update_query_dict({"options": value})
            for name, value in (("owner", options), ("tenant", f"{options} -crole={role}"))
        }
        connection.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


def count_reads(storage, call):
    """Return the rows of `nodes` that a call reads, and its lookups of states."""
    with storage.begin() as uow:
        before = uow.session.execute(ROWS_READ).one()
        assert call(uow.nodes)
        after = uow.session.execute(ROWS_READ).one()
    return after[0] - before[0], after[1] - before[1]


@pytest.mark.heavy
@pytest.mark.parametrize("order_by", ORDERS)
@pytest.mark.parametrize("filters", [{}, {"status": "STATUS_UP"}, {"lost": False}], ids=str)
@pytest.mark.parametrize(("role", "has_session"), [("owner", False), ("owner", True), ("tenant", False)])
def test_last_seen_page_reads_few_nodes(large_fleet, order_by, filters, role, has_session):
    arguments = {"order_by": order_by, **filters}
    with MeshStorage.open(large_fleet[role], session_class=make_sessions() if has_session else None) as storage:
        calls = [lambda nodes: nodes.list(limit=20, **arguments), lambda nodes: nodes.first(**arguments)]
        step = storage.nodes.count(**filters) * 19 // 100  # The cursors are among spread, equal and missing times.
        after = None
        for _ in range(6):
            calls.append(lambda nodes, after=after: nodes.page(after=after, limit=20, **arguments))
            after = storage.nodes.page(after=after, limit=step, **arguments).next
        for call in calls:
            nodes_read, lookups = count_reads(storage, call)
            assert nodes_read < SIZE / 5
            assert lookups < SIZE / 5


@pytest.mark.heavy
@pytest.mark.parametrize("order_by", ORDERS)
def test_last_seen_page_of_a_selective_filter_reads_only_its_matches(large_fleet, order_by):
    statements = []
    with MeshStorage.open(large_fleet["owner"]) as storage:
        nodes_read, _ = count_reads(storage, lambda nodes: nodes.page(order_by=order_by, status="STATUS_RARE"))
        with listening("before_cursor_execute", lambda _, __, sql, *___: statements.append(sql), Engine):
            storage.nodes.page(order_by=order_by, status="STATUS_RARE")
    assert nodes_read < 4 * SIZE / 1000
    assert len([sql for sql in statements if "nodes" in sql]) == 1


@pytest.mark.heavy
@pytest.mark.parametrize("status", ["STATUS_RARE", "STATUS_NONE", ["STATUS_RARE", "STATUS_NONE"], None], ids=str)
def test_rare_status_adds_no_scan_after_the_server_has_planned_for_a_common_one(large_fleet, status):
    with MeshStorage.open(large_fleet["owner"]) as storage:
        for _ in range(10):
            storage.nodes.page(order_by="last_seen", status="STATUS_UP", limit=1)
        nodes_read, _ = count_reads(storage, lambda nodes: [nodes.page(order_by="last_seen", status=status)])
    assert nodes_read < SIZE * 1.1
