"""Pass oversized input to the repositories under resource limits. test_large_values.py runs this program."""

import resource
import sys
import time
from collections import OrderedDict
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage import InvalidInputError, Mesh, MeshStorage, Message, Route
from mesh_storage.models import Base

MIB = 2**20
NODE = "node_01ARZ3NDEKTSV4RRFFQ69G5FAV"


class Sample(Base):
    __tablename__ = "samples"
    id: Mapped[int] = mapped_column(primary_key=True)
    price: Mapped[Decimal | None] = mapped_column(sa.Numeric(10, 2))
    grid: Mapped[list[int] | None] = mapped_column(ARRAY(sa.Integer))
    labels: Mapped[dict | None] = mapped_column(JSONB)
    text: Mapped[str | None]


def doubled(pair):
    """Return a value of 60 containers that expands to 2**60 members."""
    value = 0
    for _ in range(60):
        value = pair(value)
    return value


def changed_in_place(uow):
    sample = uow.repository(Sample).add(Sample(labels={}))
    sample.labels["all"] = LISTS
    uow.repository(Sample).update(sample)


def edit_entry(uow):
    uow.runtime_config.put("k", []).value.append(LISTS)


def assign_before_query(uow, value):
    sample = uow.repository(Sample).add(Sample(labels={}))
    sample.labels = {"all": value}
    uow.repository(Sample).list()


def merge_without_loading(uow):
    sample = uow.repository(Sample).add(Sample(labels={}))
    uow.session.expunge(sample)
    sample.labels["all"] = LISTS
    uow.session.merge(sample, load=False)


@dataclass
class Pair:
    first: object
    second: object


CYCLE: list[object] = [0] * 1_000_000
CYCLE.append(CYCLE)
LISTS, HUGE_INT = doubled(lambda each: [each, each]), 1 << 30_000_000
CALLS = {
    "lists": lambda uow: uow.runtime_config.put("k", LISTS),
    "tuples": lambda uow: uow.runtime_config.put("k", doubled(lambda each: (each, each))),
    "dict subclass": lambda uow: uow.node_states.merge("k", doubled(lambda each: OrderedDict(a=each, b=each))),
    "strings": lambda uow: uow.node_states.put("k", ["é" * MIB] * 100_000),
    "rows": lambda uow: uow.routing_table.put("k", [[0] * 10_000] * 1_000_000),
    "large floats": lambda uow: uow.routing_table.put("k", [[1e308] * 1000] * 10_000),
    "JSON batch": lambda uow: uow.node_states.put_many(dict.fromkeys(map(str, range(5000)), "x" * MIB)),
    "bytes batch": lambda uow: uow.state.put_many(dict.fromkeys(map(str, range(5000)), bytes(MIB))),
    "message batch": lambda uow: uow.messages.store_many(
        [Message(id=str(n), from_node="a", to_node="b", content=each) for n, each in enumerate([bytes(MIB)] * 5000)]
    ),
    "text batch": lambda uow: uow.repository(Sample).add_many([Sample(text=each) for each in ["x" * MIB] * 5000]),
    "large exponent": lambda uow: uow.repository(Sample).add(Sample(price=Decimal("1e10000000"))),
    "small exponent": lambda uow: uow.repository(Sample).add(Sample(price=Decimal("1e-10000000"))),
    "int": lambda uow: uow.repository(Sample).add(Sample(price=HUGE_INT)),
    "int in a route": lambda uow: uow.routes.add(Route(source_node_id=NODE, target_node_id=NODE, latency_ms=HUGE_INT)),
    "int in a criterion": lambda uow: uow.repository(Sample).count(Sample.price == HUGE_INT),
    "array": lambda uow: uow.repository(Sample).add(Sample(grid=LISTS)),
    "array in a criterion": lambda uow: uow.repository(Sample).count(Sample.grid == LISTS),
    "changed in place": changed_in_place,
    "entry changed in place": edit_entry,
    "assigned before a query": lambda uow: assign_before_query(uow, LISTS),
    "cycle assigned before a query": lambda uow: assign_before_query(uow, CYCLE),
    "merged": lambda uow: uow.session.merge(Sample(id=1, labels={"all": LISTS})),
    "merged without loading": merge_without_loading,
    "name": lambda uow: uow.meshes.add_many([Mesh(name=LISTS), Mesh(name="other")]),
    "cycle": lambda uow: uow.runtime_config.put("k", CYCLE),
    "message": lambda _: Message(json=LISTS),
    "cycle in a message": lambda _: Message(json=CYCLE),
    "dataclasses in a message": lambda _: Message(json=doubled(lambda each: Pair(each, each))),
}


def main(url):
    with MeshStorage.open(url) as storage:
        storage.run(lambda uow: Sample.__table__.create(uow.session.connection()))
        in_use = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (in_use + 256 * MIB, resource.RLIM_INFINITY))
        for name, call in CALLS.items():
            # The limit only stops a call that would run for minutes; the kernel counts it in whole seconds.
            resource.setrlimit(resource.RLIMIT_CPU, (int(time.process_time()) + 5, resource.RLIM_INFINITY))
            started = time.process_time()
            try:
                storage.run(call)
            except InvalidInputError as error:
                print(f"{name}: rejected as {error.field} after {time.process_time() - started:.2f} s of CPU")


if __name__ == "__main__":
    main(sys.argv[1])
