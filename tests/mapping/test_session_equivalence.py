"""Generated models produce the same rows, objects and listener calls in a repository and in a plain Session.

A feature may be on the fast-path allowlist only if this module has a Hypothesis strategy for it.
"""

import copy
import itertools
import json
from dataclasses import dataclass, field
from typing import Any

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import event, orm
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.ext.mutable import MutableDict

from mesh_storage._mapping import column_codecs
from mesh_storage._mapping.column_codecs import stored_type
from mesh_storage.models import Base
from tests.mapping.test_columns import KINDS
from tests.support.both_apis import opener


class Dumped(sa.TypeDecorator):
    """A type that stores None as an empty JSON object instead of NULL."""

    impl, cache_ok = sa.Text, True

    def process_bind_param(self, value, _dialect):
        return json.dumps({} if value is None else value)

    def process_result_value(self, value, _dialect):
        return value and json.loads(value)


class Digest(sa.TypeDecorator):
    """A type whose stored value differs from the value that was written."""

    impl, cache_ok = sa.Text, True

    def process_bind_param(self, value, _dialect):
        return value and f"digest of {len(value)}"


class AutoString(sa.TypeDecorator):
    """A type that chooses its implementation by dialect, like SQLModel's string type."""

    impl, cache_ok = sa.String, True

    def load_dialect_impl(self, dialect):
        return dialect.type_descriptor(sa.String(30))


class WrappedJson(sa.TypeDecorator):
    impl, cache_ok = pg.JSONB, True


# hstore and citext need extensions, and a Session cannot write None to jsonpath: test_columns.py covers these types.
COVERED_ELSEWHERE = {"hstore", "citext", "jsonpath"}
TYPES = {name: each for name, each in KINDS.items() if name not in COVERED_ELSEWHERE} | {
    "dumped": (Dumped(), {"a": 1}, [2]),
    "digest": (Digest(), "a", "bc"),
    "auto string": (AutoString(), "a", "b"),
    "wrapped json": (WrappedJson(), {"a": 1}, [2]),
}
SLOW_TYPES = {"oid", "regclass", "regconfig", "tsquery", "encoded", "pickle"}
DECORATED = ["decorated", "dumped", "digest", "auto string", "wrapped json"]
DEFAULTS = ["none", "constant", "callable", "onupdate"]
FAST_FEATURES = [
    *("library base", "dataclass", "version", "generated key", "server default", "sql default", "sql onupdate"),
    *("computed", "sequence", "deferred", "column_property", "undeclared default", "relationship"),
    *("listeners", "session listener", "context default", "version generator", "unmapped column", "converted default"),
]
SLOW_FEATURES = [
    *("reconstructor", "mutable", "composite", "single table", "joined table", "subquery property"),
]


@dataclass
class Point:
    x: int | None
    y: int | None


@dataclass
class Built:
    """A generated model and the calls that its listeners have recorded."""

    model: Any = None
    calls: list[tuple[str, Any]] = field(default_factory=list)

    def record_flush(self, session, *_):
        for name in ("new", "dirty", "deleted"):
            self.calls += [(name, each.n) for each in getattr(session, name) if isinstance(each, self.model)]


def column_of(type_name, default):
    kind, one, other = TYPES[type_name]
    if isinstance(kind, sa.types.SchemaType) or type_name == "enums":
        kind = kind.copy()
    options = {
        "none": {},
        "constant": {"default": one},
        "callable": {"default": lambda: copy.deepcopy(one)},
        "onupdate": {"onupdate": lambda: copy.deepcopy(other)},
    }
    return orm.mapped_column(kind, **options[default])


def build(columns, features, name):
    """Return a new model in a new registry."""
    built, registry = Built(), orm.registry()
    bases = (Base, orm.DeclarativeBase) if "library base" in features else (orm.DeclarativeBase,)
    base = type("Generated", bases, {"registry": registry, "type_annotation_map": None})
    numbers, mapper_args = itertools.count(100), {}
    key = orm.mapped_column(
        sa.Integer, primary_key=True, default=(lambda: next(numbers)) if "generated key" in features else None
    )
    attributes = {"__tablename__": name, "id": key, "n": orm.mapped_column(sa.Integer)}
    attributes |= {f"c{number}": column_of(*each) for number, each in enumerate(columns)}
    extras = {
        "server default": lambda: orm.mapped_column(sa.Integer, server_default="3"),
        "sql default": lambda: orm.mapped_column(sa.Text, default=sa.func.length("abc")),
        "sql onupdate": lambda: orm.mapped_column(
            sa.Integer, default=0, onupdate=sa.literal_column("sql_onupdate") + 1
        ),
        "computed": lambda: orm.mapped_column(sa.Integer, sa.Computed("n * 2", persisted=True)),
        "sequence": lambda: orm.mapped_column(sa.Integer, sa.Sequence(f"{name}_numbers")),
        "deferred": lambda: orm.mapped_column(sa.Text, default="large", deferred=True),
        "column_property": lambda: orm.column_property(attributes["n"] + 1),
        "undeclared default": lambda: orm.mapped_column(sa.Integer),
        "mutable": lambda: orm.mapped_column(MutableDict.as_mutable(pg.JSONB()), default=dict),
        "composite": lambda: orm.composite(Point, sa.Column("x", sa.Integer), sa.Column("y", sa.Integer)),
        "context default": lambda: orm.mapped_column(sa.Text, default=lambda context: context.current_column.name),
        "subquery property": lambda: orm.column_property(sa.select(sa.literal(7)).scalar_subquery()),
        "converted default": lambda: orm.mapped_column(sa.Boolean, default=0),
    }
    attributes |= {feature.replace(" ", "_"): make() for feature, make in extras.items() if feature in features}
    if "version" in features or "version generator" in features:
        attributes["version"] = mapper_args["version_id_col"] = orm.mapped_column(sa.Integer)
    if "version generator" in features:
        mapper_args["version_id_generator"] = lambda old: (old or 0) + 5
    if "unmapped column" in features:
        attributes["__table_args__"] = (sa.Column("unmapped", sa.Text, default="app"),)
        mapper_args["exclude_properties"] = ["unmapped"]
    if "relationship" in features:
        attributes["parent_id"] = orm.mapped_column(sa.ForeignKey(f"{name}.id", ondelete="SET NULL"))
        attributes["children"] = orm.relationship("Model", passive_deletes="all", order_by="Model.id")
    if "reconstructor" in features:
        attributes["loaded"] = orm.reconstructor(lambda self: setattr(self, "was_loaded", True))
    if "dataclass" in features:  # Like a default dataclass, the model compares by value and is unhashable.
        attributes |= {"__eq__": lambda one, other: vars(one).get("n") == vars(other).get("n"), "__hash__": None}
    inherits = "single table" in features or "joined table" in features
    if inherits:
        attributes["kind"] = orm.mapped_column(sa.Text)
        mapper_args |= {"polymorphic_on": "kind", "polymorphic_identity": "base"}
    built.model = type("Model", (base,), attributes | {"__mapper_args__": mapper_args})
    if inherits:
        own = {"own": orm.mapped_column(sa.Integer, default=9), "__mapper_args__": {"polymorphic_identity": "child"}}
        if "joined table" in features:
            foreign_key = orm.mapped_column(sa.ForeignKey(f"{name}.id"), primary_key=True)
            own |= {"__tablename__": f"{name}_child", "id": foreign_key}
        built.model = type("Child", (built.model,), own)
    listen(built, features)
    return built


def listen(built, features):
    def recorder(name):
        def record(_mapper, _connection, entity):
            built.calls.append((name, entity.n))
            if name == "before_insert":
                entity.n = (entity.n or 0) + 1000

        return record

    for name in ("insert", "update", "delete") if "listeners" in features else ():
        for when in ("before", "after"):
            event.listen(built.model, f"{when}_{name}", recorder(f"{when}_{name}"))
    if "session listener" in features:
        event.listen(orm.Session, "before_flush", built.record_flush)


class BySession:
    """A reference implementation of the repository methods that uses a plain Session."""

    def __init__(self, connection, model):
        self.session, self.model = orm.Session(connection, join_transaction_mode="rollback_only"), model

    def add_many(self, entities):
        self.session.add_all(entities)
        self.session.flush()
        return entities

    def find(self, key):
        self.session.expunge_all()
        return self.session.get(self.model, key)

    def update(self, entity):
        self.session.flush()
        return entity

    def put(self, entity):
        self.session.expunge_all()
        merged = self.session.merge(entity)
        self.session.flush()
        return merged

    def delete(self, key):
        self.session.delete(self.find(key))
        self.session.flush()

    def list(self, *criteria, load=()):
        self.session.expunge_all()
        query = sa.select(self.model).where(*criteria).options(*map(orm.selectinload, load))
        return self.session.scalars(query.order_by(self.model.id)).all()


def visible(entity, *, is_read):
    """Return an object's class name and attributes, omitting `column_property` values after a write."""
    mapper = sa.inspect(entity).mapper
    names = [each.key for each in mapper.column_attrs if is_read or isinstance(each.columns[0], sa.Column)]
    names += ["composite"] * hasattr(entity, "composite") if is_read else []
    values = {name: getattr(entity, name) for name in names}
    return (
        type(entity).__name__,
        {name: (is_read and type(value), value) for name, value in values.items()},
        getattr(entity, "was_loaded", None) if is_read else None,
    )


def play(repository, session, model, columns, steps):
    """Run the steps, and return the results observed after each step."""

    def values(choices, *, is_put=False):
        chosen = {"n": choices[0]}
        for number, ((type_name, default), choice) in enumerate(zip(columns, choices[1:], strict=False)):
            # `put` writes every value that is given, and keeps None as NULL. `merge` writes only the changed values.
            if choice and not (is_put and (choice == 3 or default == "onupdate")):
                chosen[f"c{number}"] = copy.deepcopy((None, *TYPES[type_name][1:3], None)[choice])
        if hasattr(model, "server_default") and choices[-1] == 1:
            chosen["server_default"] = 9
        if hasattr(model, "sql_default") and choices[-2] == 1:
            chosen["sql_default"] = "given"
        return chosen

    shown, keys = [], []
    for call, rows in steps:
        choices = rows[0]
        key = keys[choices[0] % len(keys)] if keys else None
        if call == "add" or key is None:
            parent = {"parent_id": key} if hasattr(model, "parent_id") else {}
            added = repository.add_many([model(**values(each), **parent) for each in rows])
            keys += [each.id for each in added]
            shown += [visible(each, is_read=False) for each in added]
        elif call == "update":
            entity = repository.find(key)
            for name, value in values(choices).items():
                setattr(entity, name, value)
            entity.n = -1 - len(shown)
            shown.append(visible(repository.update(entity), is_read=False))
        elif call == "put":
            put = repository.put(model(**values(choices, is_put=True) | {"id": key, "n": -1 - len(shown)}))
            shown.append(put.n)
        else:
            repository.delete(key)
            keys.remove(key)
        load = [model.children] if hasattr(model, "children") else []
        session.expunge_all()  # The rows are compared, and not the values that were assigned.
        listed = repository.list(model.n != 2, load=load)
        shown += [(visible(each, is_read=True), load and [child.id for child in each.children]) for each in listed]
    return shown


COLUMNS = st.tuples(st.one_of(st.sampled_from(sorted(TYPES)), st.sampled_from(DECORATED)), st.sampled_from(DEFAULTS))
FEATURES = st.builds(
    set.union,
    st.sets(st.sampled_from(FAST_FEATURES), max_size=5),
    st.one_of(st.just(set()), st.sets(st.sampled_from(SLOW_FEATURES), max_size=2)),
)
ROWS = st.lists(st.tuples(*[st.integers(0, 3)] * 5), min_size=1, max_size=3)
STEPS = st.lists(st.tuples(st.sampled_from(["add", "update", "put", "delete"]), ROWS), min_size=2, max_size=4)
TABLE_NAMES = (f"generated_{number}" for number in itertools.count())
TYPICAL_STEPS = [
    ("add", [(0, 1, 0, 0, 1), (1, 0, 1, 1, 0), (3, 3, 3, 0, 0)]),
    ("add", [(0, 2, 2, 0, 0)]),
    ("update", [(1, 2, 3, 0, 0)]),
    ("put", [(2, 1, 1, 0, 0)]),
    ("delete", [(0, 0, 0, 0, 0)]),
]


def compare(storage, columns, features, steps):
    results, name = [], next(TABLE_NAMES)  # Use a new table name, because connections cache prepared statements.
    for by_repository in (True, False):
        built = build(columns, features, name)
        try:
            with storage.unit_of_work() as uow:
                connection = uow.session.connection()
                built.model.metadata.create_all(connection)
                if "undeclared default" in features:
                    connection.execute(sa.text(f"ALTER TABLE {name} ALTER undeclared_default SET DEFAULT 5"))
                repository = uow.repository(built.model) if by_repository else BySession(connection, built.model)
                shown = play(repository, uow.session, built.model, columns, steps)
                tables = built.model.metadata.tables
                rows = [
                    connection.scalars(sa.text(f"SELECT to_jsonb(t) FROM {each} t ORDER BY id")).all()
                    for each in tables
                ]
                results.append((shown, rows, built.calls))
                if by_repository:
                    is_fast = features.isdisjoint(SLOW_FEATURES) and SLOW_TYPES.isdisjoint(each for each, _ in columns)
                    assert (repository.fallback_reasons == ()) == is_fast, repository.fallback_reasons
        finally:
            if "session listener" in features:
                event.remove(orm.Session, "before_flush", built.record_flush)
    assert results[0] == results[1]


@pytest.fixture(scope="module")
def storage(url):
    with opener("sync") as opens, opens(url) as opened:
        yield opened


# Older Hypothesis versions search for references through the garbage collector, and conftest.py hides modules from the
# garbage collector.
@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore:It looks like `register_random` was passed")
@settings(derandomize=True, database=None, deadline=None, max_examples=60, suppress_health_check=list(HealthCheck))
@given(columns=st.lists(COLUMNS, min_size=1, max_size=3), features=FEATURES, steps=STEPS)
def test_repository_matches_plain_session_for_randomly_generated_models(storage, columns, features, steps):
    compare(storage, columns, features, steps)


@pytest.mark.parametrize("feature", FAST_FEATURES + SLOW_FEATURES)
def test_repository_matches_plain_session_for_each_model_feature(storage, feature):
    compare(storage, [("text", "none"), ("jsonb", "callable")], {feature}, TYPICAL_STEPS)


@pytest.mark.parametrize("type_name", TYPES)
def test_repository_matches_plain_session_for_each_column_type(storage, type_name):
    compare(storage, [(type_name, "none"), (type_name, "callable"), (type_name, "constant")], set(), TYPICAL_STEPS)


def test_every_allowlisted_column_type_has_hypothesis_strategy():
    kinds = [kind for each in (TYPES | KINDS).values() for kind in (each[0], stored_type(each[0]))]
    assert [allowed for allowed in column_codecs._TYPES if not any(isinstance(each, allowed) for each in kinds)] == []
