"""Each object gets its own copy of a mutable default, so an in-place change of one row is never stored in another."""

import copy
import json
import pickle
import threading
from collections import OrderedDict, defaultdict
from dataclasses import dataclass, field
from enum import Enum
from types import MappingProxyType
from uuid import uuid4

import pytest
import sqlalchemy as sa
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict
from sqlalchemy.dialects.postgresql import ARRAY, JSONB
from sqlalchemy.ext.mutable import Mutable, MutableDict, MutableList
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

from tests.schema.alembic_environment import engine_of
from tests.support.both_apis import opener, unwrapped

WAYS = ["repository", "uow.session"]


@dataclass
class Plan:
    data: object


@dataclass(slots=True)
class SlottedPlan:
    data: object


@dataclass(frozen=True)
class FrozenPlan:
    data: object


@dataclass(eq=False)
class UncomparedPlan:
    data: object


class Options(BaseModel):
    model_config = ConfigDict(extra="allow")
    data: object = None


def decorate(stored_as, send, read):
    class Decorated(sa.TypeDecorator):
        impl = stored_as
        cache_ok = True

        def process_bind_param(self, value, _dialect):
            return send(value)

        def process_result_value(self, value, _dialect):
            return read(value)

    return Decorated()


def pickled_json():
    """Return a JSON type that stores any object."""
    return decorate(JSONB, lambda value: pickle.dumps(value).hex(), lambda text: pickle.loads(bytes.fromhex(text)))  # noqa: S301


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def storage(request, url):
    with opener(request.param) as opens, opens(url) as storage:
        yield storage


@pytest.fixture(scope="module")
def define_site(url):
    """Return a function that defines a model. A changed default would outlive its test in a shared one."""
    engine = engine_of(url)

    def define(kind, **options):
        class Base(DeclarativeBase):
            pass

        class Site(Base):
            __tablename__ = f"sites_{uuid4().hex}"
            id = mapped_column(sa.Integer, primary_key=True)
            name = mapped_column(sa.Text)
            data = mapped_column(kind, **options)
            version = mapped_column(sa.Integer, nullable=False)
            __mapper_args__ = {"version_id_col": version}  # noqa: RUF012

        Base.metadata.create_all(engine)
        return Site

    return define


def add(storage, way, *sites):
    with storage.begin() as uow:
        if way == "uow.session":
            uow.session.add_all(sites)
        else:
            uow.repository(type(sites[0])).add_many(sites)
    return sites


def rename(storage, way, model):
    with storage.begin() as uow:
        sites = uow.repository(model).list()
        for site in sites:
            site.name = uuid4().hex
            if way == "repository":
                uow.repository(model).update(site)
    return sites


def read_data(storage, model):
    return [site.data for site in storage.repository(model).list()]


def list_members(value):
    if isinstance(value, Options):
        return [value.data, *value.model_extra.values()]
    if hasattr(value, "data"):
        return [value.data]
    if isinstance(value, dict):
        return [value[key] for key in sorted(value)]
    return [*value] if isinstance(value, (list, tuple)) else []


def describe(value):
    """Return a snapshot of a value that later changes do not affect."""
    if isinstance(value, set):
        return sorted(value)
    if isinstance(value, int):
        return value
    return [describe(member) for member in list_members(value)]


def change_every_part(value):
    for member in list_members(value):
        change_every_part(member)
    if isinstance(value, dict):
        value[uuid4().hex] = 99
    elif isinstance(value, list):
        value.append(99)
    elif isinstance(value, set):
        value.add(99)
    elif isinstance(value, (Plan, SlottedPlan, UncomparedPlan, Options)):
        value.data = 99


def build_json(members):
    return st.lists(members, max_size=2) | st.dictionaries(st.sampled_from("ab"), members, max_size=2)


def build_objects(members):
    records = st.sampled_from([Plan, SlottedPlan, FrozenPlan, UncomparedPlan])
    return st.one_of(
        build_json(members),
        st.tuples(members),
        st.builds(lambda record, member: record(member), records, members),
        st.builds(Options, data=members, extra=members),
        members.map(lambda member: OrderedDict(a=member)),
        members.map(lambda member: defaultdict(list, a=member)),
    )


DIGITS = st.integers(0, 9)
JSON_VALUES = st.recursive(DIGITS, build_json, max_leaves=4)
JSON_DICTS = st.dictionaries(st.sampled_from("ab"), JSON_VALUES)
OBJECTS = build_objects(st.recursive(DIGITS | st.sets(DIGITS), build_objects, max_leaves=4))
COLUMNS = st.one_of(
    st.tuples(st.just(JSONB), build_json(JSON_VALUES)),
    st.tuples(st.just(lambda: ARRAY(sa.Integer)), st.lists(DIGITS)),
    st.tuples(st.just(lambda: decorate(sa.Text, json.dumps, json.loads)), build_json(JSON_VALUES)),
    st.tuples(st.just(lambda: MutableDict.as_mutable(JSONB())), JSON_DICTS | JSON_DICTS.map(MutableDict)),
    st.tuples(st.sampled_from([pickled_json, sa.PickleType]), OBJECTS),
)


@pytest.mark.parametrize("way", WAYS)
@settings(max_examples=15)
@given(column=COLUMNS, is_function=st.booleans(), count=st.sampled_from([2, 9]))
@example(column=(JSONB, {"a": []}), is_function=False, count=2)
@example(column=(pickled_json, ([], SlottedPlan([]), FrozenPlan([]), UncomparedPlan(1))), is_function=False, count=2)
@example(column=(sa.PickleType, Options(data=OrderedDict(a={1}), extra=[])), is_function=True, count=2)
def test_change_of_a_default_alters_neither_another_object_nor_a_later_row(
    storage, define_site, way, column, is_function, count
):
    create_type, value = column
    expected = describe(value)
    default = (lambda: value) if is_function else value
    model = define_site(create_type(), default=default, onupdate=default)

    first, *others = add(storage, way, *(model() for _ in range(count)))
    change_every_part(first.data)
    others += add(storage, way, model())
    assert [describe(site.data) for site in others] == [expected] * count

    first, *others = rename(storage, way, model)
    change_every_part(first.data)
    others += add(storage, way, model())
    assert [describe(site.data) for site in others] == [expected] * (count + 1)
    assert [*map(describe, read_data(storage, model))] == [expected] * (count + 2)


@pytest.mark.parametrize(
    ("kind", "default", "edit", "expected"),
    [
        (JSONB(), {}, lambda data, name: data.update({name: 1}), [{"ams": 1}, {"fra": 1}]),
        (ARRAY(sa.Text), [], list.append, [["ams"], ["fra"]]),
        (MutableList.as_mutable(ARRAY(sa.Text)), MutableList(), MutableList.append, [["ams"], ["fra"]]),
        (
            MutableDict.as_mutable(JSONB()),
            {"a": []},
            lambda data, name: data["a"].append(name),
            [{"a": ["ams"]}, {"a": ["fra"]}],
        ),
    ],
    ids=["json", "array", "mutable list", "mutable dict"],
)
def test_tracked_change_of_a_default_is_stored_in_its_own_row(storage, define_site, kind, default, edit, expected):
    model = define_site(kind, default=default)
    for name in ("ams", "fra"):
        with storage.begin() as uow:
            edit(uow.repository(model).add(model()).data, name)
    assert read_data(storage, model) == expected


class TrackedOptions(Mutable, BaseModel):
    port: int = 0
    tags: list[str] = []

    @classmethod
    def coerce(cls, _key, value):
        return value

    def __setattr__(self, name, value):
        super().__setattr__(name, value)
        self.changed()


def tracked_options():
    return TrackedOptions.as_mutable(decorate(JSONB, TrackedOptions.model_dump, TrackedOptions.model_validate))


def test_constant_of_a_mutable_model_is_copied_and_reports_its_changes(storage, define_site):
    model = define_site(tracked_options(), default=TrackedOptions())
    for port in (1, 2):
        with storage.begin() as uow:
            uow.session.add(site := model())
            uow.session.flush()
            site.data.tags.append(str(port))
            site.data.port = port
    assert [(data.port, data.tags) for data in read_data(storage, model)] == [(1, ["1"]), (2, ["2"])]


def test_mutable_model_from_a_function_keeps_its_identity(add_default):
    created = TrackedOptions()
    assert add_default(tracked_options(), lambda: created)[0] is created


def test_put_copies_the_default_of_its_unique_key(storage, define_site):
    default = []
    model = define_site(decorate(JSONB, list, list), default=default, unique=True)
    with storage.begin() as uow:
        uow.repository(model).put(model(), by=[model.data]).data.append("ams")
    assert default == []


@pytest.mark.parametrize("storage", ["sync"], indirect=True)
@pytest.mark.parametrize("synchronize", ["evaluate", "fetch"])
def test_bulk_update_gives_each_object_its_own_onupdate_value(storage, define_site, synchronize):
    model = define_site(JSONB, onupdate={})
    with storage.begin() as uow:
        uow.session.add_all(sites := [model(), model()])
        uow.session.execute(sa.update(model).values(name="new").execution_options(synchronize_session=synchronize))
        sites[0].data["ams"] = 1
        assert sites[1].data == {}


@pytest.mark.parametrize("way", WAYS)
def test_change_by_an_after_insert_listener_stays_out_of_later_rows(storage, define_site, way):
    model = define_site(JSONB, default={})
    sa.event.listen(model, "after_insert", lambda _mapper, _connection, site: site.data.update({site.name: 1}))
    for name in ("ams", "fra"):
        add(storage, way, model(name=name))
    assert "ams" not in read_data(storage, model)[1]


def test_default_from_the_execution_context_is_copied(storage, define_site):
    shared = {}
    model = define_site(JSONB, default=lambda context: shared if context.current_parameters else None)
    storage.repository(model).add(model()).data["ams"] = 1
    assert shared == {}


@pytest.mark.parametrize("way", WAYS)
def test_untouched_default_causes_no_update_and_no_warning(storage, define_site, way, caplog):
    model = define_site(JSONB, default={"tags": []})
    (site,) = add(storage, way, model())
    storage.repository(model).update(site)
    assert storage.repository(model).get(site.id).version == 1
    assert not caplog.records


def test_mutable_dict_still_reports_its_changes(storage, define_site):
    model = define_site(MutableDict.as_mutable(JSONB()), default={})
    with storage.begin() as uow:
        uow.session.add_all([site := model(), model()])
        uow.session.flush()
        site.data["ams"] = 1
        assert list(unwrapped(uow.session).dirty) == [site]


@pytest.mark.parametrize("way", WAYS)
def test_object_gets_a_copy_of_the_value_that_the_caller_supplied(storage, define_site, way):
    model = define_site(pickled_json(), default={})
    data = {"own": 1}
    (site, _) = add(storage, way, model(data=data), model())
    data.clear()
    assert site.data == {"own": 1}


@pytest.fixture
def add_default(storage, define_site):
    """Return a function that adds a row with a default. It returns the object's value, and the value read back."""

    def add_row(kind, default):
        model = define_site(kind, default=default)
        (site,) = add(storage, "repository", model())
        return site.data, *read_data(storage, model)

    return add_row


@dataclass
class Limits:
    ports: list = field(default_factory=list)


class Tier(Limits, Enum):
    FREE = ([22],)


@pytest.mark.parametrize(
    ("stored_as", "constant"),
    [
        (sa.Text, Plan("free")),
        (sa.Text, Options()),
        (JSONB, FrozenPlan("free")),
        (JSONB, ("free",)),
        (JSONB, Tier.FREE),
        (JSONB, MappingProxyType({})),
        (JSONB, object()),
    ],
)
def test_constant_that_a_type_recognizes_keeps_its_identity(add_default, stored_as, constant):
    kind = decorate(stored_as, lambda value: str(value is constant), str)
    kept, stored = add_default(kind, constant)
    assert kept is constant
    assert stored == "True"


def test_type_receives_the_default_itself(add_default):
    free = {"name": "free"}
    assert add_default(decorate(sa.Text, lambda value: str(value is free), str), free) == (free, "True")


@pytest.mark.parametrize("wrap", [list, MutableList, Plan])
def test_other_objects_inside_a_default_keep_their_identity(add_default, wrap):
    lock = threading.Lock()
    kept, _ = add_default(decorate(JSONB, bool, bool), lambda: wrap([lock]))
    assert getattr(kept, "data", kept)[0] is lock


def test_mapped_dataclass_keeps_its_identity(add_default):
    class Base(MappedAsDataclass, DeclarativeBase):
        pass

    class Owner(Base):
        __tablename__ = "owners"
        id: Mapped[int] = mapped_column(primary_key=True)

    owner = Owner(id=7)
    kept, _ = add_default(decorate(JSONB, lambda value: value.id, int), lambda: owner)
    assert kept is owner


def test_subclass_of_dict_keeps_its_data(add_default):
    class Headers(dict):
        def __setitem__(self, key, value):
            self.setdefault(key, []).append(value)

    assert add_default(decorate(JSONB, dict, dict), lambda: Headers(via=["a"])) == ({"via": ["a"]}, {"via": ["a"]})


def test_copy_keeps_the_references_inside_a_default(add_default):
    tree = dict.fromkeys(("latest", "v1"), [])  # noqa: RUF024
    tree["root"] = tree
    kept, _ = add_default(sa.PickleType(comparator=lambda one, other: one is other), tree)
    assert kept is not tree
    assert kept["root"] is kept
    assert kept["latest"] is kept["v1"]


def test_default_that_is_too_deep_to_copy_is_stored(add_default):
    nested = []
    for _ in range(5000):
        nested = [nested]
    assert add_default(decorate(sa.Integer, len, int), lambda: nested)[1] == 1


def test_inserted_parameters_can_be_pickled(url, define_site):
    table = define_site(JSONB, default=dict).__table__
    with opener("sync") as opens, opens(url) as storage, storage.begin() as uow:
        parameters = uow.session.execute(table.insert().values(version=1)).last_inserted_params()
    assert pickle.loads(pickle.dumps(parameters)) == {"data": {}, "version": 1}  # noqa: S301


def test_default_is_copied_if_only_some_rows_of_a_flush_get_a_mutable_one(storage, define_site):
    presets = {"gateway": {"ports": []}}
    model = define_site(JSONB, default=lambda context: presets.get(context.get_current_parameters()["name"]))
    gateway, _ = add(storage, "uow.session", model(name="gateway"), model(name="sensor"))
    gateway.data["ports"].append(22)
    assert presets == {"gateway": {"ports": []}}


class NestedOptions(TrackedOptions):
    """A `Mutable` model whose list reports its changes to the model that created it."""

    def model_post_init(self, _context):
        vars(self)["tags"] = ReportingList(self.tags)
        self.tags.owner = self


class ReportingList(list):
    def append(self, item):
        super().append(item)
        self.owner.changed()


@pytest.mark.parametrize("is_function", [False, True])
def test_change_of_a_member_of_a_mutable_model_is_stored(storage, define_site, is_function):
    kind = NestedOptions.as_mutable(decorate(JSONB, NestedOptions.model_dump, NestedOptions.model_validate))
    model = define_site(kind, default=NestedOptions if is_function else NestedOptions())
    with storage.begin() as uow:
        uow.session.add(site := model())
        uow.session.flush()
        site.data.tags.append("edge")
    assert [data.tags for data in read_data(storage, model)] == [["edge"]]


def test_dataclass_objects_are_independent_only_with_a_default_factory():
    class Base(MappedAsDataclass, DeclarativeBase):
        pass

    class Site(Base):
        __tablename__ = "sites"
        id: Mapped[int] = mapped_column(primary_key=True)
        own: Mapped[dict] = mapped_column(JSONB, default_factory=dict)
        shared: Mapped[dict] = mapped_column(JSONB, default={})

    first, second = Site(1), Site(2)
    assert first.own is not second.own
    assert first.shared is second.shared


def test_edit_of_copied_parameters_leaves_the_default_unchanged(mesh_storage):
    table = sa.Table("sites", sa.MetaData(), sa.Column("data", JSONB, default={"owners": []}))
    with mesh_storage.begin() as uow:
        table.create(uow.session.connection())
        parameters = copy.copy(uow.session.execute(table.insert()).last_inserted_params())
        parameters["data"]["owners"].append("red")
        uow.session.execute(table.insert())
        assert uow.session.scalars(table.select()).all() == [{"owners": []}] * 2
