"""Foreign keys, related rows and cascades give the same rows in a repository and in a plain Session.

Like a direct call, each read for the repository returns a new, detached object, whereas the Session has one per row.
"""

import itertools
import random
from functools import partial
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from mesh_storage import ConflictError, MissingReferenceError
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.support.helpers import ids, refused, undone

NUMBERS = itertools.count()


def build(*, backrefs=True, cascade="all, delete-orphan", ondelete=None, by_value=False, **collection):
    """Return hosts that have tags (many-to-many) and disks (one-to-many), which have parts."""
    suffix = next(NUMBERS)

    class Base(orm.DeclarativeBase):
        id = orm.mapped_column(sa.Integer, primary_key=True)
        name = orm.mapped_column(sa.Text)
        if by_value:  # Dataclasses and SQLModel compare by value, and are unhashable.
            __hash__ = None

            def __eq__(self, other):
                return type(self) is type(other) and self.id == other.id

    class Tag(Base):
        __tablename__ = f"tags_{suffix}"

    class Part(Base):
        __tablename__ = f"parts_{suffix}"
        disk_id = orm.mapped_column(sa.ForeignKey(f"disks_{suffix}.id", ondelete=ondelete))

    class Disk(Base):
        __tablename__ = f"disks_{suffix}"
        host_id = orm.mapped_column(sa.ForeignKey(f"hosts_{suffix}.id", ondelete=ondelete))
        tag_id = orm.mapped_column(sa.ForeignKey(Tag.id))
        version = orm.mapped_column(sa.Integer)
        tag = orm.relationship(Tag)
        parts = orm.relationship(Part, cascade="all")
        __mapper_args__ = {"version_id_col": version}  # noqa: RUF012

    links = sa.Table(
        f"links_{suffix}",
        Base.metadata,
        sa.Column("host_id", sa.ForeignKey(f"hosts_{suffix}.id", ondelete=ondelete), primary_key=True),
        sa.Column("tag_id", sa.ForeignKey(Tag.id), primary_key=True),
    )

    class Host(Base):
        __tablename__ = f"hosts_{suffix}"
        tags = orm.relationship(Tag, secondary=links, backref="hosts" if backrefs else None, **collection)
        disks = orm.relationship(Disk, cascade=cascade, backref="host" if backrefs else None, **collection)

    Base.registry.configure()
    return SimpleNamespace(Host=Host, Tag=Tag, Disk=Disk, Part=Part, metadata=Base.metadata, backrefs=backrefs)


VARIANTS = {
    "orphans": build(),
    "no backrefs": build(backrefs=False, ondelete="RESTRICT"),
    "nulling": build(cascade="save-update"),
    "passive": build(ondelete="CASCADE", passive_deletes=True),
    "by value": build(by_value=True),
}
DYNAMIC = build(lazy="dynamic")
SETS = build(collection_class=set)


def populate(op):
    with orm.Session(op.get_bind()) as session:
        for m in (*VARIANTS.values(), DYNAMIC, SETS):
            m.metadata.create_all(op.get_bind())
            collect = set if m is SETS else list
            tags = [m.Tag(id=key) for key in (1, 2, 3)]
            disks = [m.Disk(id=key, tag=tags[0], parts=[m.Part(id=key)]) for key in (1, 2, 3)]
            session.add(m.Host(id=1, tags=collect(tags[:2]), disks=collect(disks[:2])))
            session.add(m.Host(id=2, tags=collect(tags[1:]), disks=collect(disks[2:])))
        session.commit()


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, populate)
        yield made


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def storage(request, url):
    with opener(request.param) as opens, opens(url) as opened:
        yield opened


class BySession:
    def __init__(self, uow):
        self.session = uow.session

    def read(self, model, key):
        query = sa.select(model).where(model.id == key).options(*map(orm.selectinload, relationships_of(model)))
        return self.session.scalar(query.execution_options(autoflush=False))

    refer = hold = read

    def write(self, _method, *entities):
        self.session.add_all(entities)
        self.session.flush()

    def delete(self, entity):
        self.session.delete(entity)
        self.session.flush()


class ByRepository:
    def __init__(self, uow, mode):
        self.uow = uow
        self.mode = mode
        self.is_direct = True

    def read(self, model, key):
        return self._read_detached(model, key, relationships_of(model))

    def refer(self, model, key):
        return self.read(model, key) if self.mode == "loaded" else self._read_detached(model, key, ())

    def _read_detached(self, model, key, load):
        def read(session):
            with orm.Session(session.connection(), join_transaction_mode="rollback_only") as other:
                return other.get_one(model, key, options=[*map(orm.selectinload, load)])

        session = self.uow.session
        return session.run_sync(read) if hasattr(session, "run_sync") else read(session)

    def hold(self, model, key):
        self.is_direct = False
        return BySession(self.uow).read(model, key) if self.mode == "loaded" else self.uow.session.get(model, key)

    def write(self, method, *entities):
        write = getattr(self.uow.repository(type(entities[0])), method)
        argument = entities if method.endswith("_many") else entities[0]
        if self.mode == "retried" and not self.uow.session.dirty:
            with undone(self.uow):
                write(argument)
        write(argument)
        if self.is_direct:
            self.uow.session.expunge_all()

    def delete(self, entity):
        self.uow.repository(type(entity)).delete(entity, cascade=True)


def relationships_of(model):
    return [related.class_attribute for related in sa.inspect(model).relationships if related.lazy != "dynamic"]


def replace_collections(db, m):
    host = db.read(m.Host, 1)
    collect = set if m is SETS else list
    for keys in ((2, 3), (3,)):
        tags, disks = (collect(db.refer(model, key) for key in keys) for model in (m.Tag, m.Disk))
        host.tags, host.disks = tags, disks
        db.write("update", host)
        assert sorted(ids(host.tags)) == sorted(ids(host.disks)) == [*keys]
        assert {disk.host_id for disk in host.disks} == {1}
    db.write("update", host)


def write_replaced_read(db, m):
    host = db.read(m.Host, 1)
    replaced = next(disk for disk in host.disks if disk.id == 1)
    host.disks = [db.refer(m.Disk, 1)]
    db.write("put", host)
    replaced.name = "not an orphan"
    db.write("update", replaced)


def add_with_shared_rows(db, m):
    tags = [db.refer(m.Tag, 1) for _ in range(4)]
    hosts = [m.Host(id=key, tags=[tags.pop()], disks=[m.Disk(id=key, tag=tags.pop())]) for key in (8, 9)]
    db.write("add_many", *hosts)


def put_new_and_stored(db, m):
    host, one, other = db.read(m.Host, 1), db.refer(m.Tag, 3), db.refer(m.Tag, 3)
    host.tags.append(one)
    host.name = "changed"
    db.write("put_many", host, m.Host(id=9, tags=[other]))


def move_child(db, m):
    source, target, disk = db.read(m.Host, 2), db.read(m.Host, 1), db.refer(m.Disk, 3)
    source.disks.clear()
    target.disks.append(disk)
    db.write("put_many", source, target)
    disk.name = "has the new version"
    db.write("update", disk)


def share_replaced_tag(db, m):
    owner, other, tag = db.read(m.Host, 1), db.read(m.Host, 2), db.refer(m.Tag, 1)
    owner.tags = [tag]
    other.tags.append(tag)
    db.write("update", other)
    db.write("update", owner)


def move_child_in_two_calls(db, m):
    source, target, disk = db.read(m.Host, 1), db.read(m.Host, 2), db.refer(m.Disk, 1)
    source.disks.clear()
    target.disks.append(disk)
    db.write("update", target)
    db.write("update", source)


def assign_parents(db, m):
    disks = [db.read(m.Disk, key) for key in (1, 2, 3)]
    parents = [(db.refer(m.Tag, 1), db.refer(m.Host, 2)) for _ in disks]
    for disk, (tag, host) in zip(disks, parents, strict=True):
        disk.tag, disk.host = tag, host
    db.write("put_many", *disks)


def change_both_reads(db, m):
    host, disk, tag = db.read(m.Host, 2), db.read(m.Disk, 3), db.refer(m.Tag, 2)
    host.disks[0].tag = tag
    disk.parts.append(m.Part(id=9))
    host.disks = [disk]
    db.write("update", host)


def remove_loaded_orphan(db, m):
    host, disk = db.read(m.Host, 2), db.read(m.Disk, 3)
    for disks in ([disk], []):
        host.disks = disks
        db.write("update", host)


def mix_with_session(db, m):
    held, host = db.hold(m.Host, 1), db.read(m.Host, 1)
    host.tags = [db.hold(m.Tag, 2), db.hold(m.Tag, 3)]
    host.disks.append(m.Disk(id=9))
    host.name = "changed"
    db.write("update", host)
    assert held.name == host.name == "changed"


def update_version_held_by_session(db, m):
    held, disk = db.hold(m.Disk, 1), db.read(m.Disk, 1)
    for key in (2, 3):
        disk.tag = db.hold(m.Tag, key)
        db.write("update", disk)
        assert (disk.tag_id, disk.version) == (held.tag_id, held.version) == (key, key)


def delete_parent(db, m):
    db.delete(db.refer(m.Host, 1))


def rearrange(db, m, seed):
    """Redistribute new reads of all tags and disks three times, by assignment or in place."""
    chance = random.Random(seed)
    hosts = [db.read(m.Host, 1), db.read(m.Host, 2), m.Host(id=7, tags=[], disks=[])]
    owners = dict.fromkeys((1, 2, 3))
    for _ in range(3):
        owners = {key: chance.choice(hosts) for key in owners if chance.random() < 0.85}
        plan = []
        for host in chance.sample(hosts, 3):
            plan.append((host, "tags", [db.refer(m.Tag, key) for key in (1, 2, 3) if chance.random() < 0.6]))
            plan.append((host, "disks", [db.refer(m.Disk, key) for key in owners if owners[key] is host]))
        for host, name, items in plan:
            if chance.random() < 0.5:
                setattr(host, name, items)
            else:
                getattr(host, name).clear()
                getattr(host, name).extend(items)
        db.write("put_many", *chance.sample(hosts, 3))


def read_rows(uow, m):
    uow.session.flush()
    tables = m.metadata.sorted_tables
    return [uow.session.execute(table.select().order_by(*table.primary_key)).all() for table in tables]


def compare(storage, m, scenario):
    with storage.unit_of_work() as uow:
        scenario(BySession(uow), m)
        expected = read_rows(uow, m)
    for mode in ("plain", "loaded", "retried"):
        with storage.unit_of_work() as uow:
            scenario(ByRepository(uow, mode), m)
            assert read_rows(uow, m) == expected, mode


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize(
    "scenario",
    [
        *(replace_collections, write_replaced_read, add_with_shared_rows, put_new_and_stored, move_child),
        *(assign_parents, change_both_reads, remove_loaded_orphan, mix_with_session, update_version_held_by_session),
        *(delete_parent, share_replaced_tag, move_child_in_two_calls),
    ],
)
def test_related_rows_match_plain_session(storage, variant, scenario):
    compare(storage, VARIANTS[variant], scenario)


@pytest.mark.parametrize(("seed", "variant"), [*enumerate([*VARIANTS] * 2)])
def test_random_rearrangements_match_plain_session(storage, seed, variant):
    compare(storage, VARIANTS[variant], partial(rearrange, seed=seed))


def test_sets_and_dynamic_collections_match_plain_session(storage):
    compare(storage, SETS, replace_collections)
    for scenario in (add_with_shared_rows, assign_parents, delete_parent):
        compare(storage, DYNAMIC, scenario)


@pytest.mark.parametrize("method", ["put", "update"])
@pytest.mark.parametrize("mode", ["plain", "loaded", "retried"])
def test_constructed_object_replaces_the_stored_links(uow, method, mode):
    m, db = VARIANTS["orphans"], ByRepository(uow, mode)
    db.write(method, m.Host(id=1, tags=[db.refer(m.Tag, key) for key in (2, 3, 3)]))
    assert ids(db.read(m.Host, 1).tags) == [2, 3]


def test_different_column_changes_of_duplicates_are_rejected(uow):
    m, db = VARIANTS["orphans"], ByRepository(uow, "plain")
    disks = [m.Disk(id=key, host_id=1, tag=db.refer(m.Tag, 1)) for key in (8, 9)]
    for disk in disks:
        disk.tag.name = str(disk.id)
    with refused("Tag.name", "only one"):
        db.write("add_many", *disks)
    disks[0].tag.name = "9"
    db.write("add_many", *disks)
    assert db.refer(m.Tag, 1).name == "9"


@pytest.mark.parametrize("method", ["put", "update"])
def test_constructed_object_may_refer_to_objects_of_the_session(uow, method):
    m, db = VARIANTS["orphans"], ByRepository(uow, "plain")
    db.write(method, m.Host(id=1, tags=[db.hold(m.Tag, 3)], disks=[db.hold(m.Disk, 3)]))
    db.write("put", m.Disk(id=9, host=db.hold(m.Host, 2)))
    hosts = [db.read(m.Host, key) for key in (1, 2)]
    assert [(ids(host.tags), ids(host.disks)) for host in hosts] == [([3], [3]), ([2, 3], [9])]


def test_contradictory_changes_of_duplicates_are_rejected(uow):
    m, db = VARIANTS["orphans"], ByRepository(uow, "plain")
    for other in (None, db.refer(m.Tag, 3)):
        host, disk = db.read(m.Host, 2), db.read(m.Disk, 3)
        host.disks[0].tag, disk.tag = db.refer(m.Tag, 2), other
        host.disks = [disk]
        with refused("Disk.tag", "only one"):
            db.write("update", host)
    disk, held = db.refer(m.Disk, 1), db.hold(m.Disk, 1)
    disk.tag = db.hold(m.Tag, 2)
    disk.name, held.name = "one", "other"
    with pytest.raises(ConflictError):
        db.write("update", disk)


@pytest.mark.parametrize("variant", ["orphans", "no backrefs"])
def test_delete_without_cascade_names_the_option(storage, variant):
    m = VARIANTS[variant]
    hosts = storage.repository(m.Host)
    host = hosts.add(m.Host(id=9, disks=[m.Disk(id=9)]))
    with pytest.raises(MissingReferenceError, match="omit cascade=False"):
        hosts.delete(host, cascade=False)
    hosts.delete(host)
    assert storage.repository(m.Disk).find(9) is None


@pytest.mark.parametrize("variant", ["orphans", "nulling"])
def test_cascade_updates_children_in_session(uow, variant):
    m = VARIANTS[variant]
    disk = uow.session.get(m.Disk, 1)
    uow.repository(m.Host).delete(1, cascade=True)
    assert disk.host_id is None if variant == "nulling" else uow.session.get(m.Disk, 1) is None


@pytest.mark.parametrize("uselist", [True, False])
def test_moved_child_without_version_survives_in_a_tree(uow, uselist):
    class Base(orm.DeclarativeBase):
        pass

    class Folder(Base):
        __tablename__ = f"folders_{next(NUMBERS)}"
        id = orm.mapped_column(sa.Integer, primary_key=True)
        parent_id = orm.mapped_column(sa.ForeignKey(f"{__tablename__}.id"))
        content = orm.relationship("Folder", cascade="all, delete-orphan", uselist=uselist)

    uow.session.execute(sa.schema.CreateTable(Folder.__table__))
    folders = uow.repository(Folder)
    folders.add_many([Folder(id=1), Folder(id=2)])
    child = folders.add(Folder(id=3, parent_id=1))
    source, target = (folders.get(key, load=[Folder.content]) for key in (1, 2))
    source.content, target.content = ([], [child]) if uselist else (None, child)
    folders.update(target)
    folders.update(source)
    assert folders.get(3).parent_id == 2


@pytest.mark.parametrize("variant", ["orphans", "no backrefs", "passive", "by value"])
@pytest.mark.parametrize("move", ["pop", "append only", "second read"])
def test_cascade_is_rejected_until_a_move_is_written(uow, variant, move):
    m, db = VARIANTS[variant], ByRepository(uow, "plain")
    source, target = db.read(m.Host, 1), db.read(m.Host, 2)
    disk = source.disks[0] if move == "append only" else source.disks.pop(0)
    target.disks.append(db.refer(m.Disk, 1) if move == "second read" else disk)
    with refused("Host.disks", "new parent first"):
        db.delete(source)
    db.write("update", target)
    db.delete(source)
    assert ids(uow.repository(m.Disk).list()) == [1, 3]


def test_cascade_rejects_unwritten_removal_of_a_grandchild(uow):
    m = VARIANTS["orphans"]
    hosts = uow.repository(m.Host)
    host = hosts.get(2, load=[orm.selectinload(m.Host.disks).selectinload(m.Disk.parts)])
    uow.session.expunge_all()
    host.disks[0].parts.clear()
    with refused("Disk.parts"):
        hosts.delete(host, cascade=True)
    hosts.delete(host.id, cascade=True)
    assert uow.repository(m.Part).find(3) is None
