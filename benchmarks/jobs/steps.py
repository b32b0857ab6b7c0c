"""The steps that several jobs share."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from decimal import Decimal
from typing import Any

from sqlalchemy import select
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from benchmarks.jobs.models import Base, Item, build
from benchmarks.jobs.service_models import Customer
from mesh_storage import AlreadyExistsError, Node

_CREDIT = Decimal(7)


def edit(*entities: Any) -> int:
    """Change one column of each object, and return the number of objects."""
    for entity in entities:
        if isinstance(entity, Node):
            entity.port = 7
        elif isinstance(entity, Customer):
            entity.credit = _CREDIT
        else:
            entity.size = 7
    return len(entities)


def select_all(session: Session, model: Any) -> Sequence[Any]:
    """Read all objects in the order of a repository's `list`."""
    return session.scalars(select(model).order_by(model.id)).all()


def flush_new(session: Session, entities: Sequence[Base]) -> list[int]:
    """Insert the objects, and return their ids."""
    session.add_all(entities)
    session.flush()
    return [entity.id for entity in entities]


def upsert(session: Session, items: Sequence[Item]) -> Sequence[Item]:
    """Insert the items, or update those with the same name, and return the stored objects."""
    statement = insert(Item)
    statement = statement.on_conflict_do_update(index_elements=[Item.name], set_={"size": statement.excluded.size})
    values = [{"name": item.name, "size": item.size} for item in items]
    return session.scalars(statement.returning(Item), values).all()


def add_in_savepoints(
    savepoint: Callable[[], AbstractContextManager[object]], add: Callable[[Item], object], count: int
) -> None:
    """Add each of `count` items in its own savepoint, and skip those that exist."""
    for item in build(Item, count):
        with suppress(AlreadyExistsError, IntegrityError), savepoint():
            add(item)
