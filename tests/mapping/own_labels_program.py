"""Check an application that has its own `labels` on nodes. Arguments: a database URL, a directory and a case.

test_model_subclasses.py runs each case in a separate process, because it changes the shared metadata.
"""

import sys
from pathlib import Path
from typing import Any

from alembic import command
from alembic.config import Config
from sqlalchemy import ARRAY, ForeignKey, Text
from sqlalchemy.orm import Mapped, mapped_column, relationship

from mesh_storage import MeshStorage, Node
from mesh_storage.models import Base

ENV = """
from alembic import context
from mesh_storage import models, schema
schema.run_migrations(context, models.Base.metadata)
"""


def define_model(case: str) -> Any:
    class Tag(Base):
        __tablename__ = "tags"
        node_id: Mapped[str] = mapped_column(Text, ForeignKey("nodes.node_id"), primary_key=True)
        node: Mapped[Node] = relationship(backref="labels" if case == "backref" else None, overlaps="labels")

    if case == "backref":
        Base.registry.configure()
        return Node
    kind, _, place = case.partition(" in ")
    bodies: dict[str, dict[str, Any]] = {
        "array": {"labels": mapped_column(ARRAY(Text))},
        "annotation": {"__annotations__": {"labels": Mapped[str | None]}},
        "relationship": {"labels": relationship(Tag, overlaps="node")},
        "attribute": {"labels": None},
    }
    if not place:
        return type("Device", (Node,), bodies[kind])
    mixin = type("Mixin", (), bodies[kind])
    return type("Device", (mixin, Node) if place == "first mixin" else (Node, mixin), {})


def main(url: str, directory: str, case: str) -> None:
    model = define_model(case)
    config = Config(Path(directory, "alembic.ini"), attributes={"url": url})
    command.init(config, f"{directory}/migrations")
    Path(directory, "migrations", "env.py").write_text(ENV)
    command.revision(config, "labels", autogenerate=True)
    command.upgrade(config, "head")
    command.check(config)
    is_related = case in ("relationship", "backref")
    own: Any = [] if is_related else ["own"] if case.startswith("array") else "own"
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        devices: Any = uow.repository(model)
        device = devices.add(model(name="a", ip_address="::1", labels=own))
        uow.nodes.label(device.id, {"site": "ams"})
        devices.label(device.id, {"role": "gateway"})
        devices.put(model(name="a", ip_address="::2", labels=own))
        uow.session.expunge_all()
        (found,) = devices.list(selector="site=ams", load=[model.labels] if is_related else [])
        for read in (devices.update(found), uow.session.get_one(model, device.id)):
            assert read.labels == (None if case.startswith("attribute") else own)
            assert read.mesh_labels == {"site": "ams", "role": "gateway"}


if __name__ == "__main__":
    main(*sys.argv[1:])
