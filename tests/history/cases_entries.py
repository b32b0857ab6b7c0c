"""Cases for the key-value repositories and the change log."""

from tests.history.background import ITEMS
from tests.history.case import Case, make_cursor, page_twice, read_two_batches
from tests.history.cases_models import WITH_STATES
from tests.support.repository_calls import DAY

AGGREGATES = ("meshes", "nodes", "routes", "state", "runtime_config", "routing_table")


def list_common(name, table, value, keys=lambda rows: rows.keys):
    return [
        Case(f"{name}.find", lambda repo, rows: repo.find(keys(rows)[0])),
        Case(f"{name}.get", lambda repo, rows: repo.get(keys(rows)[0])),
        Case(f"{name}.get_many", lambda repo, rows: repo.get_many(keys(rows)), ITEMS),
        Case(f"{name}.count", lambda repo, _: repo.count(), linear=(table,)),
        page_twice(f"{name}.page"),
        Case(f"{name}.page after", lambda repo, rows: repo.page(after=make_cursor(keys(rows)[0]), limit=5), 5),
        Case(f"{name}.stream", lambda repo, _: read_two_batches(repo.stream), 10),
        Case(f"{name}.list", lambda repo, _: repo.list(limit=5), 5),
        Case(f"{name}.list with an offset", lambda repo, _: repo.list(limit=5, offset=5), 10),
        Case(f"{name}.update", lambda repo, rows: repo.update(repo.get(keys(rows)[0])), 2),
        Case(f"{name}.delete", lambda repo, rows: repo.delete(keys(rows)[0])),
        Case(f"{name}.put", lambda repo, rows: repo.put(keys(rows)[0], value)),
        Case(f"{name}.put_many", lambda repo, rows: repo.put_many(dict.fromkeys(keys(rows), value)), ITEMS),
        Case(f"{name}.put_many new", lambda repo, rows: repo.put_many(dict.fromkeys(rows.new_names(), value)), ITEMS),
    ]


def list_prefixed(name):
    return [
        Case(f"{name}.page of a prefix", lambda repo, rows: repo.page(rows.prefix), ITEMS),
        Case(f"{name}.count of a prefix", lambda repo, rows: repo.count(rows.prefix), ITEMS),
        Case(f"{name}.stream of a prefix", lambda repo, _: read_two_batches(repo.stream, "key-"), 10),
        Case(f"{name}.delete_prefix", lambda repo, rows: repo.delete_prefix(rows.prefix), ITEMS),
        Case(f"{name}.list of a prefix", lambda repo, rows: repo.list(rows.prefix), ITEMS),
    ]


def list_expiring(name, value):
    def load(uow, rows):
        return getattr(uow, name).get(rows.keys[0])

    return [
        *list_common(name, f"mesh_{name}", value),
        *list_prefixed(name),
        Case(f"{name}.put if new", lambda repo, _: repo.put("new", value, if_version=0, ttl=DAY)),
        Case(f"{name}.put if", lambda repo, _, old: repo.put(old.key, value, if_version=old.version), setup=load),
        Case(f"{name}.delete if", lambda repo, _, old: repo.delete(old.key, if_version=old.version), setup=load),
        Case(f"{name}.touch", lambda repo, _, old: repo.touch(old.key, if_version=old.version, ttl=DAY), setup=load),
    ]


def replace_routes(repo, rows):
    repo.replace_all({f"key-{number:05}": 1 for number in range(rows.size)})


CASES = [
    Case("changes.cursor", lambda repo, _: repo.cursor()),
    Case("changes.since the beginning", lambda repo, _: repo.since(None, ["state"]), linear=("mesh_state",)),
    Case("changes.since the beginning of a prefix", lambda repo, rows: repo.since(None, ["state"], rows.prefix), ITEMS),
    Case(
        "changes.since a cursor",
        lambda repo, _, cursor: repo.since(cursor, AGGREGATES),
        setup=lambda uow, _: uow.changes.cursor(),
    ),
    *list_expiring("state", b"2"),
    Case(
        "state.check",
        lambda repo, _, entry: repo.check(entry.key, version=entry.version),
        setup=lambda uow, rows: uow.state.get(rows.keys[0]),
    ),
    *list_expiring("runtime_config", 2),
    Case("runtime_config.value", lambda repo, rows: repo.value(rows.keys[0], 1)),
    Case("runtime_config.all", lambda repo, _: repo.all(), linear=("mesh_runtime_config",)),
    Case("runtime_config.all of a prefix", lambda repo, rows: repo.all(rows.prefix), ITEMS),
    *list_common("routing_table", "mesh_routing_table", 2),
    *list_prefixed("routing_table"),
    Case("routing_table.all of a prefix", lambda repo, rows: repo.all(rows.prefix), ITEMS),
    Case(
        "routing_table.replace_all of a prefix",
        lambda repo, rows: repo.replace_all({rows.prefix: 1}, prefix=rows.prefix),
        ITEMS,
    ),
    Case("routing_table.all", lambda repo, _: repo.all(), linear=("mesh_routing_table",)),
    Case("routing_table.replace_all", replace_routes, 2 * ITEMS, linear=("mesh_routing_table",)),
    *list_common("node_states", "mesh_node_state", {"a": 1}, lambda rows: rows.ids("node")),
    Case("node_states.merge", lambda repo, rows: repo.merge(rows.id("node"), {"a": 1})),
    Case(
        "node_states.merge_many", lambda repo, rows: repo.merge_many({key: {"a": 1} for key in rows.ids("node")}), ITEMS
    ),
    Case("node_states.stale", lambda repo, _: repo.stale(60, ITEMS), linear=("mesh_node_state",)),
    Case("node_states.stale existing", lambda repo, _: repo.stale(60, ITEMS, existing=True), linear=WITH_STATES),
    Case("node_states.mark_lost", lambda repo, _: repo.mark_lost(60, limit=ITEMS), ITEMS, linear=WITH_STATES),
]
