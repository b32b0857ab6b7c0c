"""Generate related models and their tables, triggers and policies from a seed, for test_write_equivalence.py.

Every generated model has the attributes `n`, whose special values set off triggers and constraints, and `u`, which is
unique. All generated values come from counters and sequences, so two runs of a program can store equal rows.
"""

import enum
import itertools
import json
import random
import types
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.ext.mutable import MutableDict

from mesh_storage import Mesh, Node
from tests.support import roles

VIOLATING = 99
"""The value of `n` that a CHECK constraint rejects."""
SKIPPED = 98
"""The value of `n` for which a trigger skips the write."""
HIDDEN = 97
"""The value of `n` that a policy lets the role write, but not read."""
FORBIDDEN = 96
"""The value of `n` that a policy does not let the role write."""
VALUES_PER_STEP = 1000
"""The numbers that counters and sequences may use in one step of a program."""


class Color(enum.Enum):
    RED = "r"
    GREEN = "g"


class Dumped(sa.TypeDecorator):
    """A type that stores None as an empty JSON object instead of NULL."""

    impl = sa.Text
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return json.dumps({} if value is None else value)

    def process_result_value(self, value, _dialect):
        return value and json.loads(value)


class Shouted(sa.TypeDecorator):
    """A type whose stored value differs from the written one, and that rejects one value in Python."""

    impl = sa.Text
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        if value == "rejected":
            raise ValueError(value)
        return value and value.upper()


class Lowered(sa.TypeDecorator):
    """A type that converts its values in SQL."""

    impl = sa.Text
    cache_ok = True

    def bind_expression(self, value):
        return sa.func.lower(value)

    def column_expression(self, column):
        return sa.func.reverse(column, type_=self)


class WrappedJson(sa.TypeDecorator):
    impl = pg.JSONB
    cache_ok = True


class TransactionId(sa.types.UserDefinedType):
    """The type of `xmin`, which the server cannot compare with a parameter that is cast to text."""

    cache_ok = True

    def get_col_spec(self):
        return "xid"


class Kind(NamedTuple):
    """A column type, with a constant in SQL, valid values, and values that Python or the server rejects."""

    type: Any
    sql: str
    values: list[Any]
    invalid: tuple[Any, ...] = ()


NOON = datetime(2020, 1, 2, 12, tzinfo=UTC)
DOCUMENTS = [{"b": 1, "a": [1]}, {"b": True, "a": [1]}, [1.0, None], {}, "text", 5]
KINDS = {
    "integer": Kind(sa.Integer(), "7", [0, 1, -5, 70_000], (2**31, "x")),
    "bigint": Kind(sa.BigInteger(), "7", [1, 40_000, 2**40], (2**63,)),
    "text": Kind(sa.Text(), "'d'", ["", "a", "100%", "$1 :x 'é\\"], ("\0", 5)),
    "varchar": Kind(sa.String(4), "'d'", ["a", "abcd"], ("too long", "ab      ")),
    "boolean": Kind(sa.Boolean(), "true", [True, False], ("yes", 1)),
    "numeric": Kind(
        sa.Numeric(6, 2), "1.5", [Decimal("1.5"), Decimal("2.30"), 3, 0.25], (Decimal(10**5), Decimal("2.345"))
    ),
    "float": Kind(sa.Float(), "1.5", [0.1, 2, float("inf")], ("x",)),
    "date": Kind(sa.Date(), "'2001-02-03'", [NOON.date(), date(1999, 1, 1)], (NOON,)),
    "timestamptz": Kind(
        sa.DateTime(timezone=True),
        "'2001-02-03 00:00Z'",
        [NOON, NOON.astimezone(timezone(timedelta(hours=2))), NOON + timedelta(microseconds=1)],
        (NOON.replace(tzinfo=None),),
    ),
    "interval": Kind(sa.Interval(), "'1 day'", [timedelta(0), timedelta(days=40, seconds=1)]),
    "bytes": Kind(sa.LargeBinary(), "'d'", [b"", b"\0\xff"], ("x",)),
    "uuid": Kind(sa.Uuid(), f"'{UUID(int=7)}'", [UUID(int=1), UUID(int=2)], ("x",)),
    "uuid text": Kind(sa.Uuid(as_uuid=False), f"'{UUID(int=7)}'", [str(UUID(int=1)), UUID(int=255).hex.upper()]),
    "enum": Kind(sa.Enum(Color, name="color"), "'RED'", [Color.RED, Color.GREEN, "GREEN"], ("BLUE",)),
    "text enum": Kind(sa.Enum(Color, native_enum=False), "'RED'", [Color.RED, Color.GREEN], ("BLUE",)),
    "json": Kind(sa.JSON(), "'[7]'", DOCUMENTS, ({"a": {1}},)),
    "jsonb": Kind(pg.JSONB(), "'[7]'", [*DOCUMENTS, sa.JSON.NULL], ({"a": "\0"}, [float("nan")], {1: (2,)})),
    "nullable jsonb": Kind(pg.JSONB(none_as_null=True), "'[7]'", DOCUMENTS, ({"a": {1}},)),
    "wrapped jsonb": Kind(WrappedJson(), "'[7]'", DOCUMENTS),
    "integer array": Kind(pg.ARRAY(sa.Integer), "'{7}'", [[], [1, None], [70_000]], (["x"], (1, 2))),
    "text array": Kind(pg.ARRAY(sa.Text), "'{d}'", [[], ["a", "NULL", '{"}']], (["\0"],)),
    "dumped": Kind(Dumped(), "'[7]'", [{"a": 1}, [2]]),
    "shouted": Kind(Shouted(), "'d'", ["a", "A", "bc"], ("rejected",)),
    "lowered": Kind(Lowered(), "'de'", ["Ab", "cd"]),
}
KEYS = [
    *("serial", "identity", "identity always", "descending identity", "sequence", "given integer", "counted integer"),
    *("text", "python uuid", "server uuid", "composite"),
]
VERSIONS = ["none", "none", "counter", "counter", "generator", "xmin"]
DEFAULTS = ["none", "none", "constant", "callable", "sql", "server", "python and server", "onupdate", "sql onupdate"]
COLUMN_NAMES = [
    *("number", "value", "value_1", "old_0", "param_1", "two words", "50%", "%s", "a:b", ":c", "$1", 'say "x"', "it's"),
    *("select", "user", "Order", "é", "a.b", "x[0]", "?"),
]
TABLE_NAMES = ["plain", "plain", "Two Words", "100%", "a:b", "$1", 'say "x"', "it's"]
MODEL_FEATURES = {
    "server fetched": 0.15,
    "computed": 0.15,
    "eager defaults": 0.2,
    "schema": 0.2,
    "required": 0.1,
    "undeclared default": 0.1,
    "unmapped column": 0.1,
    "deferred column": 0.05,
    "changing trigger": 0.15,
    "skipping trigger": 0.15,
    "changing after trigger": 0.08,
    "row audit": 0.5,
    "statement audit": 0.3,
    "row security": 0.15,
    "insert-only policy": 0.03,
    "insert-only grant": 0.03,
    "deferrable unique": 0.12,
    "deferred unique": 0.12,
    "deferred foreign key": 0.25,
    "discriminator": 0.1,
    "mutable": 0.1,
}
"""The probability of each feature."""
LINKS = ["both ways", "both ways", "backref", "to parent", "to children", "foreign key"]
CASCADES = [
    {},
    {"cascade": "all, delete-orphan"},
    {"cascade": "all, delete-orphan", "passive_deletes": True},
    {"passive_deletes": True},
    {"passive_deletes": "all"},
]
SETUP = f"""
    CREATE SCHEMA "Other schema";
    CREATE TYPE color AS ENUM ('RED', 'GREEN');
    CREATE TABLE audit (id bigserial PRIMARY KEY, event text, detail text);
    CREATE FUNCTION audit_row() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
        INSERT INTO audit (event, detail) VALUES (TG_OP || ' ' || TG_TABLE_NAME, coalesce(NEW::text, OLD::text));
        RETURN NULL;
    END $$;
    CREATE FUNCTION audit_statement() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
        -- The deletion of a held object may send one more DELETE if its row is gone or has another version.
        INSERT INTO audit (event, detail) SELECT TG_OP || ' statement ' || TG_TABLE_NAME, count(*) FROM written
        HAVING count(*) > 0 OR TG_OP <> 'DELETE';
        RETURN NULL;
    END $$;
    CREATE FUNCTION note(event text, detail text) RETURNS void LANGUAGE sql SECURITY DEFINER
    AS 'INSERT INTO audit (event, detail) VALUES (event, detail)';
    GRANT USAGE ON SCHEMA "Other schema" TO {roles.NAME};
    ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO {roles.NAME};
    ALTER DEFAULT PRIVILEGES GRANT USAGE ON SEQUENCES TO {roles.NAME};
"""
"""The objects that all generated tables share."""
_SERIAL_NUMBERS = itertools.count()


def quote(*names):
    return ".".join('"' + name.replace('"', '""') + '"' for name in names if name is not None)


@dataclass(eq=False)
class Shape:
    """A model, and what a program has to know to create and edit its objects."""

    key: str
    version: str = "none"
    features: set[str] = field(default_factory=set)
    model: Any = None
    kinds: dict[str, Kind] = field(default_factory=dict)
    required: set[str] = field(default_factory=set)
    filled_early: set[str] = field(default_factory=set)
    """The attributes that an UPDATE of a flush expires, whereas a precompiled one returns them."""
    parent: Shape | None = None
    foreign_key: tuple[str, ...] = ()
    number: str = "n"
    unique: str = "u"
    notes: list[Any] = field(default_factory=list)

    @property
    def keys(self):
        return ("id", "part") if self.key == "composite" else ("id",)

    @property
    def table(self):
        return quote(self.model.__table__.schema, self.model.__table__.name)

    def quote_column(self, attribute):
        return quote(sa.inspect(self.model).columns[attribute].name)

    def create_key(self, number):
        """Return a primary key that the application could give to a new object."""
        match self.key:
            case "text":
                return (f"key {number}",)
            case "python uuid" | "server uuid":
                return (UUID(int=number * 7919 % 10_007),)
            case "composite":
                return (number % 3, f"part {number}")
            case "node" | "mesh":
                return (f"{self.key}_{number:026}",)
        return (number,)

    def __repr__(self):
        return f"{self.model.__name__}({self.key}, {self.version}, {sorted(self.features)}, {self.notes})"


@dataclass(eq=False)
class World:
    """The models of one program."""

    shapes: list[Shape] = field(default_factory=list)
    start: int = 0
    """The number after which the Python defaults count in the current step."""
    calls: Counter[str] = field(default_factory=Counter)
    sequences: dict[str, int] = field(default_factory=dict)
    """The direction of each sequence."""

    def count(self, model_name):
        """Return the next number for a Python default."""
        self.calls[model_name] += 1
        return self.start + self.calls[model_name]

    @property
    def has_tree(self):
        """Whether a model refers to itself. A flush then sorts single objects, in an order that varies between runs."""
        return any(shape.parent is shape for shape in self.shapes)


def create_world(seed, engine, admin):
    """Return generated models, whose tables exist."""
    chance = random.Random(f"models {seed}")
    world = World()
    is_dataclass = chance.random() < 0.25
    if is_dataclass:
        base = types.new_class("Base", (orm.MappedAsDataclass, orm.DeclarativeBase), {"kw_only": True})
    else:
        base = type("Base", (orm.DeclarativeBase,), {})
    builders = []
    for name in chance.sample("ABC", chance.choice([1, 2, 2, 3])):  # A flush sorts unrelated models by name.
        builder = ModelBuilder(name, chance, world, is_dataclass=is_dataclass)
        if builders and chance.random() < 0.75:
            builder.link_to(chance.choice(builders))
        elif chance.random() < 0.1:
            builder.link_to(builder)
        builders.append(builder)
    world.shapes = [builder.build(base) for builder in builders]
    base.registry.configure()
    with engine.begin() as connection:
        for builder in builders:
            for sequence in builder.sequences:
                connection.execute(sa.schema.CreateSequence(sa.Sequence(sequence)))
            connection.execute(sa.schema.CreateTable(builder.shape.model.__table__))
    for builder in builders:
        builder.complete_table(admin)
    return world


class ModelBuilder:
    """Collects the attributes of one model."""

    def __init__(self, name, chance, world, *, is_dataclass):
        self.name = name
        self.chance = chance
        self.world = world
        self.is_dataclass = is_dataclass
        features = {feature for feature, probability in MODEL_FEATURES.items() if chance.random() < probability}
        self.shape = Shape(chance.choice(KEYS), chance.choice(VERSIONS), features, notes=["dataclass"] * is_dataclass)
        self.serial = next(_SERIAL_NUMBERS)  # Connections cache prepared statements, so no name is used twice.
        self.table_name = f"{chance.choice(TABLE_NAMES)} {self.serial}".replace("plain ", "plain_")
        self.free_names = chance.sample(COLUMN_NAMES, len(COLUMN_NAMES))
        self.attributes = {}
        self.columns = {}
        self.sequences = []
        self.table_args = []
        self.mapper_args = {}
        self.add_key()
        self.add_version()
        self.add_common_columns()
        for number in range(chance.randint(1, 4)):
            self.add_typed_column(number)

    def add(self, attribute, kind, *arguments, name=None, default=None, field_default=None, **options):
        if name is None:
            name = self.free_names.pop() if self.chance.random() < 0.3 else attribute
        options.setdefault("nullable", "primary_key" not in options)
        if self.is_dataclass and (default is None or field_default is not None):
            options["default"] = field_default
        elif self.is_dataclass:
            options |= {"insert_default": default, "default_factory": types.NoneType}
        elif default is not None:
            options["default"] = default
        self.attributes[attribute] = orm.mapped_column(name, kind, *arguments, **options)
        self.columns[attribute] = self.attributes[attribute].column

    def add_key(self):
        sequence = f"numbers_{self.serial}"
        count = partial(self.world.count, self.name)
        key = {"primary_key": True}
        match self.shape.key:
            case "serial":
                self.add("id", self.chance.choice([sa.Integer, sa.BigInteger]), **key)
            case "identity" | "identity always":
                self.add("id", sa.BigInteger, sa.Identity(always=self.shape.key == "identity always"), **key)
            case "descending identity":
                self.add("id", sa.Integer, sa.Identity(increment=-1), **key)
            case "sequence":
                self.sequences.append(sequence)
                self.add("id", sa.Integer, sa.Sequence(sequence), **key)
            case "given integer":
                self.add("id", sa.Integer, autoincrement=False, **key)
            case "counted integer":
                self.add("id", sa.Integer, default=lambda: -count(), **key)
            case "text":
                self.add("id", sa.Text, **key)
            case "python uuid":
                self.add("id", sa.Uuid, default=lambda: UUID(int=2**100 - count()), **key)
            case "server uuid":
                self.sequences.append(sequence)
                self.add("id", sa.Uuid, server_default=sa.text(f"md5(nextval('{sequence}')::text)::uuid"), **key)
            case "composite":
                self.add("id", sa.Integer, **key)
                self.add("part", sa.Text, **key)

    def add_version(self):
        if self.shape.version == "none":
            return
        if self.shape.version == "xmin":
            self.add("version", TransactionId, name="xmin", system=True, server_default=sa.FetchedValue())
            self.mapper_args["version_id_generator"] = False
        elif self.shape.version == "generator":
            self.add("version", sa.Text, nullable=False)
            self.mapper_args["version_id_generator"] = lambda former: f"{former or 'v'}+"
        else:
            self.add("version", sa.Integer, nullable=False)
        self.mapper_args["version_id_col"] = self.columns["version"]

    def add_common_columns(self):
        shape = self.shape
        features = shape.features
        self.add("n", sa.Integer, nullable="required" not in features)
        shape.required = {"n"} if "required" in features else set()
        self.add("u", sa.Text)
        self.table_args.append(sa.UniqueConstraint(self.columns["u"], **self.choose_timing()))
        self.table_args.append(sa.CheckConstraint(self.columns["n"] != VIOLATING))
        if "server fetched" in features:
            self.add("fetched", sa.Integer, server_default=sa.FetchedValue(), server_onupdate=sa.FetchedValue())
        if "computed" in features:
            self.add("doubled", sa.Integer, sa.Computed(self.columns["n"] * 2, persisted=True))
            shape.filled_early.add("doubled")
        if "undeclared default" in features:
            self.add("undeclared", sa.Integer)
        if "deferred column" in features:
            self.add("large", sa.Text, default="large", deferred=True)
        if "unmapped column" in features:
            self.table_args.append(sa.Column("unmapped", sa.Text, default="inserted", onupdate="updated"))
            self.mapper_args["exclude_properties"] = ["unmapped"]
        if "discriminator" in features:
            self.add("kind", sa.Text, default="base")
            self.mapper_args |= {"polymorphic_on": self.columns["kind"], "polymorphic_identity": "base"}
        if "mutable" in features:
            shape.kinds["options"] = Kind(pg.JSONB(none_as_null=True), "", [{"a": 1}, {"a": [True]}, {}])
            self.add("options", shape.kinds["options"].type, default=lambda: {"b": 2})
        if "eager defaults" in features:
            self.mapper_args["eager_defaults"] = self.chance.choice([True, True, True, False])
            shape.notes.append(f"eager_defaults={self.mapper_args['eager_defaults']}")

    def choose_timing(self):
        if "deferred unique" in self.shape.features:
            return {"deferrable": True, "initially": "DEFERRED"}
        return {"deferrable": True} if "deferrable unique" in self.shape.features else {}

    def add_typed_column(self, number):
        chance = self.chance
        kind_name = chance.choice([*KINDS, "jsonb", "jsonb", "integer"])
        kind = KINDS[kind_name]
        default = chance.choice(DEFAULTS)
        name = self.free_names.pop()
        attribute = name if name.isidentifier() else f"c{number}"

        def generate():
            return deepcopy(kind.values[self.world.count(self.name) % 2])

        def renew():
            # After an `executemany`, SQLAlchemy shows the first row's value on all objects, so one step has one value.
            return deepcopy(kind.values[self.world.start // VALUES_PER_STEP % 2])

        expression = chance.choice([sa.text(kind.sql), sa.cast(sa.literal_column(kind.sql), kind.type)])
        if kind_name in ("integer", "text"):
            expression = sa.func.coalesce(kind.values[1], kind.values[0])  # This brings its own parameters.
        constant = deepcopy(kind.values[1])
        options = {
            "none": {},
            "constant": {"default": constant, "field_default": None if isinstance(constant, dict | list) else constant},
            "callable": {"default": generate},
            "sql": {"default": expression},
            "server": {"server_default": sa.text(kind.sql)},
            "python and server": {"default": generate, "server_default": sa.text(kind.sql)},
            "onupdate": {"onupdate": renew},
            "sql onupdate": {"onupdate": expression},
        }
        self.add(attribute, kind.type.copy(), name=name, **options[default])
        self.shape.kinds[attribute] = kind
        self.shape.notes.append((attribute, kind_name, default))
        if default == "sql onupdate":
            self.shape.filled_early.add(attribute)

    def link_to(self, parent):
        """Add a foreign key, and the relationships that follow it. The parent's is named after this model."""
        chance = self.chance
        shape = self.shape
        link = chance.choice(LINKS)
        cascade = chance.choice(CASCADES)
        shape.parent = parent.shape
        shape.foreign_key = tuple(f"parent_{name}" for name in parent.shape.keys)
        shape.notes.append((parent.name, link, cascade))
        referenced = [parent.columns[name] for name in parent.shape.keys]
        for name, column in zip(shape.foreign_key, referenced, strict=True):
            self.add(name, column.type)
        options = {"ondelete": chance.choice(["CASCADE", "SET NULL", None])}
        if "deferred foreign key" in shape.features:
            options |= {"deferrable": True, "initially": "DEFERRED"}
        own = [self.columns[name] for name in shape.foreign_key]
        self.table_args.append(sa.ForeignKeyConstraint(own, referenced, **options))

        children = f"children_{self.name}"
        downward = {"order_by": [self.columns[name] for name in shape.keys], **cascade}
        upward = {"remote_side": referenced}
        if link == "both ways":
            downward["back_populates"] = "parent"
            upward["back_populates"] = children
        elif link == "backref":
            upward["backref"] = orm.backref(children, **downward)
        if self.is_dataclass:
            downward["default_factory"] = list
            upward["default"] = None
        if link in ("both ways", "backref", "to parent"):
            self.attributes["parent"] = orm.relationship(parent.name, **upward)
        if link in ("both ways", "to children"):
            parent.attributes[children] = orm.relationship(self.name, **downward)

    def build(self, base):
        schema = "Other schema" if "schema" in self.shape.features else None
        namespace = self.attributes | {
            "__tablename__": self.table_name,
            "__table_args__": (*self.table_args, {"schema": schema}),
            "__mapper_args__": self.mapper_args,
        }
        if self.is_dataclass:
            annotations = dict.fromkeys(self.attributes, orm.Mapped[Any])
            annotations |= {name: orm.Mapped[list[Any]] for name in self.attributes if name.startswith("children")}
            namespace["__annotations__"] = annotations
        self.shape.model = type(self.name, (base,), namespace)
        if "mutable" in self.shape.features:
            MutableDict.associate_with_attribute(self.shape.model.options)
        self.shape.notes.append([self.table_name, *self.shape.model.__table__.c.keys()])
        return self.shape

    def complete_table(self, admin):
        """Create the triggers and policies, and tell the world about the sequences."""
        shape = self.shape
        table = shape.table
        for statement in (*self.list_triggers(), *self.list_restrictions()):
            admin.execute(statement)
        if "undeclared default" in shape.features:
            admin.execute(f"ALTER TABLE {table} ALTER {shape.quote_column('undeclared')} SET DEFAULT 5")
        owned = admin.execute("SELECT pg_get_serial_sequence(%s, %s)", [table, self.columns["id"].name]).fetchone()
        for sequence in filter(None, [*self.sequences, *owned]):
            self.world.sequences[sequence] = -1 if shape.key == "descending identity" else 1

    def list_triggers(self):
        shape = self.shape
        features = shape.features
        table = shape.table
        number = shape.quote_column("n")
        steps = []
        if "skipping trigger" in features:
            steps.append(
                f"IF NEW.{number} = {SKIPPED} OR TG_OP = 'DELETE' AND OLD.{number} = 3 THEN RETURN NULL; END IF;"
            )
        steps.append("IF TG_OP = 'DELETE' THEN RETURN OLD; END IF;")
        if "changing trigger" in features:
            steps.append(f"NEW.{number} := NEW.{number} / 2 * 2;")
        if "server fetched" in features:
            steps.append(f"NEW.{shape.quote_column('fetched')} := NEW.{number} + 1000;")
        if len(steps) > 1:
            body = f"$body$ BEGIN {' '.join(steps)} RETURN NEW; END $body$"
            yield f"CREATE FUNCTION before_{self.serial}() RETURNS trigger LANGUAGE plpgsql AS {body}"
            yield (
                f"CREATE TRIGGER before BEFORE INSERT OR UPDATE OR DELETE ON {table}"
                f" FOR EACH ROW EXECUTE FUNCTION before_{self.serial}()"
            )
        if "changing after trigger" in features:
            keys = " AND ".join(f"{name} = NEW.{name}" for name in map(shape.quote_column, shape.keys))
            body = f"$body$ BEGIN UPDATE {table} SET {number} = 50 WHERE {keys}; RETURN NULL; END $body$"
            yield f"CREATE FUNCTION after_{self.serial}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS {body}"
            yield (
                f"CREATE TRIGGER after AFTER INSERT OR UPDATE ON {table}"
                f" FOR EACH ROW WHEN (NEW.{number} IN (4, 5)) EXECUTE FUNCTION after_{self.serial}()"
            )
        if "row audit" in features:
            yield (
                f"CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON {table}"
                " FOR EACH ROW EXECUTE FUNCTION audit_row()"
            )
        if "statement audit" in features:
            for event, rows in (("INSERT", "NEW"), ("UPDATE", "NEW"), ("DELETE", "OLD")):
                yield (
                    f"CREATE TRIGGER audit_{event} AFTER {event} ON {table} REFERENCING {rows} TABLE AS written"
                    " FOR EACH STATEMENT EXECUTE FUNCTION audit_statement()"
                )

    def list_restrictions(self):
        features = self.shape.features
        table = self.shape.table
        differs = f"{self.shape.quote_column('n')} IS DISTINCT FROM"
        if "insert-only grant" in features:
            yield f"REVOKE SELECT, UPDATE, DELETE ON {table} FROM {roles.NAME}"
        if features & {"row security", "insert-only policy"}:
            yield f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY"
        if "insert-only policy" in features:
            yield f"CREATE POLICY adding ON {table} FOR INSERT WITH CHECK (true)"
        elif "row security" in features:
            yield f"CREATE POLICY own ON {table} USING ({differs} {HIDDEN}) WITH CHECK ({differs} {FORBIDDEN})"


def describe_library_models(node_class=Node, **kinds):
    """Return the world of meshes and nodes. `kinds` describes the extra columns of a subclass."""
    common = {"description": KINDS["text"]}
    mesh = Shape("mesh", "clock", model=Mesh, kinds=common, number="description", unique="name", required={"name"})
    node = Shape("node", "clock", model=node_class, number="port", unique="name", parent=mesh)
    node.kinds = common | kinds
    node.kinds["ip_address"] = Kind(None, "", ["::1", "10.0.0.1"], ("",))
    node.kinds["mesh_labels"] = Kind(None, "", [{}, {"zone": "a"}, {"zone": "b", "tier": ""}], ({"no key": "a"},))
    node.required = {"name", "ip_address"}
    node.foreign_key = ("mesh_id",)
    mesh.filled_early = node.filled_early = {"updated"}
    return World([mesh, node])
