"""Cases for meshes, nodes and routes."""

from mesh_storage import Mesh, Node, Route
from tests.history.background import ITEMS
from tests.history.case import Case, make_cursor, page_twice, read_two_batches
from tests.support.repository_calls import id_of

LARGE_MESH = id_of("mesh", 1)
RARE_REGION = id_of("region", 1)
WITH_STATES = ("nodes", "mesh_node_state")


def make_mesh(_, number):
    return Mesh(id=id_of("mesh", number), name=f"mesh-{number:05}", status="STATUS_NEW")


def make_node(rows, number):
    return Node(id=id_of("node", number), name=f"node-{number:05}", ip_address="10.0.0.2", mesh_id=rows.id("mesh"))


def make_route(rows, number):
    source, target = rows.ids("node")[-2:]
    return Route(id=id_of("route", number), source_node_id=source, target_node_id=target, status="STATUS_NEW")


def list_reads(name, kind, model):
    return [
        Case(f"{name}.find", lambda repo, rows: repo.find(rows.id(kind))),
        Case(f"{name}.get", lambda repo, rows: repo.get(rows.id(kind))),
        Case(f"{name}.get for update", lambda repo, rows: repo.get(rows.id(kind), for_update=True)),
        Case(f"{name}.get_many", lambda repo, rows: repo.get_many(rows.ids(kind)), ITEMS),
        Case(f"{name}.exists", lambda repo, rows: repo.exists(model.id == rows.id(kind))),
        Case(f"{name}.first", lambda repo, _: repo.first(for_update=True)),
        Case(f"{name}.list", lambda repo, _: repo.list(limit=ITEMS), ITEMS),
        Case(f"{name}.count", lambda repo, _: repo.count(), linear=(model.__tablename__,)),
        page_twice(f"{name}.page"),
        Case(f"{name}.page after", lambda repo, rows: repo.page(after=make_cursor(rows.id(kind)), limit=5), 5),
        Case(f"{name}.stream", lambda repo, _: read_two_batches(repo.stream), 10),
    ]


def list_writes(name, kind, model, make, *, written, deleted):
    """`written` counts a row and its parents, and `deleted` counts a row, its descendants and their runtime data."""

    def make_new(rows):
        return [make(rows, number) for number in rows.new_numbers()]

    def make_changed(rows):
        return [make(rows, number) for number in rows.numbers]

    def load_and_change(uow, rows):
        entity = getattr(uow, name).get(rows.id(kind))
        entity.status = "STATUS_NEW"
        return entity

    return [
        Case(f"{name}.delete", lambda repo, rows: repo.delete(rows.id(kind), cascade=True), deleted),
        Case(
            f"{name}.delete without children",
            lambda repo, _, new: repo.delete(new.id),
            setup=lambda uow, rows: getattr(uow, name).add(make_new(rows)[0]),
        ),
        Case(
            f"{name}.delete_many",
            lambda repo, rows: repo.delete_many(model.id.in_(rows.ids(kind))),
            min(deleted, 10) * ITEMS,
            # A DELETE has no ORDER BY. Since PostgreSQL 17, it may pass once over another index that contains the id.
            linear=(model.__tablename__,),
        ),
        Case(f"{name}.patch", lambda repo, rows: repo.patch(rows.id(kind), {"status": "STATUS_X"}), written),
        Case(f"{name}.update", lambda repo, _, entity: repo.update(entity), written, setup=load_and_change),
        Case(
            f"{name}.update_many",
            lambda repo, rows: repo.update_many(model.id.in_(rows.ids(kind)), values={"status": "STATUS_X"}),
            ITEMS,
        ),
        Case(f"{name}.put", lambda repo, rows: repo.put(make(rows, rows.first)), written),
        Case(f"{name}.put new", lambda repo, rows: repo.put(make_new(rows)[0]), written),
        Case(f"{name}.put_many", lambda repo, rows: repo.put_many(make_changed(rows)), written * ITEMS),
        Case(f"{name}.put_many new", lambda repo, rows: repo.put_many(make_new(rows)), written * ITEMS),
        Case(f"{name}.add", lambda repo, rows: repo.add(make_new(rows)[0]), written),
        Case(f"{name}.add_many", lambda repo, rows: repo.add_many(make_new(rows)), written * ITEMS),
    ]


def put_by_name(repo, rows):
    nodes = [Node(name=name, mesh_id=rows.id("mesh"), ip_address="10.0.0.2") for name in rows.fleet]
    repo.put_many(nodes)


CASES = [
    *list_reads("meshes", "mesh", Mesh),
    *list_reads("nodes", "node", Node),
    *list_reads("routes", "route", Route),
    Case("meshes.admits", lambda repo, rows: repo.admits(rows.id("mesh"))),
    Case("meshes.get_by_name", lambda repo, rows: repo.get_by_name(rows.name("mesh"))),
    Case("nodes.get_by_name", lambda repo, rows: repo.get_by_name(rows.name("node"), rows.id("mesh"))),
    Case("nodes.get_by_name in a large mesh", lambda repo, rows: repo.get_by_name(f"node-{rows.size:05}", LARGE_MESH)),
    page_twice("nodes.page by name", order_by="name"),
    page_twice("nodes.page by creation", order_by="created"),
    page_twice("nodes.page of a large mesh", mesh_id=LARGE_MESH),
    page_twice("nodes.page of a large mesh by name", mesh_id=LARGE_MESH, order_by="name"),
    Case("nodes.page of a small mesh", lambda repo, rows: repo.page(mesh_id=rows.id("mesh")), ITEMS),
    Case(
        "nodes.page of a small mesh by name",
        lambda repo, rows: repo.page(mesh_id=rows.id("mesh"), order_by="name"),
        ITEMS,
    ),
    page_twice("nodes.page of a common status", status="STATUS_ACTIVE"),
    page_twice("nodes.page of a rare status", status="STATUS_RARE"),
    page_twice("nodes.page of a region", region_id=RARE_REGION),
    # No index has these nodes in id order, so the planner chooses between a walk and a sort.
    page_twice("nodes.page of a status and a region", status="STATUS_RARE", region_id=RARE_REGION, linear=("nodes",)),
    page_twice("nodes.page of a label", selector="site=rare", linear=("nodes",)),
    page_twice("nodes.page of a part of a name", name_contains="77", linear=("nodes",)),
    page_twice("nodes.page by last contact", order_by="last_seen", linear=WITH_STATES),
    page_twice("nodes.page of the lost", lost=True, linear=WITH_STATES),
    page_twice("nodes.page of the live", lost=False, linear=WITH_STATES),
    Case("nodes.count of a status", lambda repo, _: repo.count(status="STATUS_RARE"), ITEMS),
    Case("nodes.count of a region", lambda repo, _: repo.count(region_id=RARE_REGION), ITEMS),
    Case("nodes.count of the lost", lambda repo, _: repo.count(lost=True), linear=WITH_STATES),
    Case("nodes.count of the live", lambda repo, _: repo.count(lost=False), linear=WITH_STATES),
    Case("nodes.with_state", lambda repo, _: read_two_batches(repo.with_state), 20),
    Case("nodes.with_state of a mesh", lambda repo, rows: list(repo.with_state(mesh_id=rows.id("mesh"))), 2 * ITEMS),
    Case("nodes.list by names", lambda repo, rows: repo.list(Node.name.in_(rows.fleet), order_by="name"), ITEMS),
    Case(
        "nodes.get_many with relationships",
        lambda repo, rows: repo.get_many(
            rows.ids("node"), load=[Node.mesh, Node.routes_out, Node.routes_in, Node.state]
        ),
        5 * ITEMS,
    ),
    Case(
        "routes.get_many with nodes",
        lambda repo, rows: repo.get_many(rows.ids("route"), load=[Route.source]),
        2 * ITEMS,
    ),
    Case("meshes.get with nodes", lambda repo, rows: repo.get(rows.id("mesh"), load=[Mesh.nodes]), ITEMS),
    Case("routes.between", lambda repo, rows: repo.between(*rows.ids("node")[:2])),
    Case("routes.for_node", lambda repo, rows: repo.for_node(rows.id("node")), 2),
    Case("routes.for_node in", lambda repo, rows: repo.for_node(rows.id("node"), direction="in"), 2),
    Case("routes.for_node both", lambda repo, rows: repo.for_node(rows.id("node"), direction="both"), 2),
    Case("meshes.set_join_key", lambda repo, rows: repo.set_join_key(rows.id("mesh"), None)),
    Case("nodes.decommission", lambda repo, rows: repo.decommission(rows.ids("node")), 10 * ITEMS),
    Case("nodes.label", lambda repo, rows: repo.label(rows.id("node"), {"rack": "7"})),
    *list_writes("meshes", "mesh", Mesh, make_mesh, written=1, deleted=10 * ITEMS),
    *list_writes("nodes", "node", Node, make_node, written=2, deleted=10),
    *list_writes("routes", "route", Route, make_route, written=3, deleted=1),
    Case("nodes.put_many by name", put_by_name, 2 * ITEMS),
]
