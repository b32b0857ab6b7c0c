"""Execute deletes and bulk updates through a Session, and check the bulk writes of the application."""

from collections.abc import Mapping, Sequence
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.orm import MANYTOONE, ORMExecuteState, Session
from sqlalchemy.orm.attributes import set_committed_value
from sqlalchemy.sql import visitors

from mesh_storage._adapters.sqlalchemy import events_of
from mesh_storage._adapters.sqlalchemy.object_state import is_query
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.column_values import preparer_of
from mesh_storage._mapping.criteria_cache import Expressions
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.session.reader import fetch_unique, load_all_columns
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.inspection import LABELS
from mesh_storage.models.labels import has_library_labels

type IdentityKeys = set[Any]

_UNLOADED = sentinel("_UNLOADED")


def delete_many(session: Session, model: ModelInfo[Any], criteria: Sequence[Any]) -> int:
    """Delete the matching rows and return the row count."""
    given = Expressions(criteria)
    conditions = given.for_session(model.entities)
    if _has_one_table(model):
        return _execute(
            session, model, sa.delete(model.model).where(*conditions), None, is_keyed=model.is_keyed(given.criteria)
        )
    entities = [entity for (entity,) in _lock_rows(session, model, conditions)]
    delete_objects(session, entities, cascade=False)
    return len(entities)


def update_many(
    session: Session,
    model: ModelInfo[Any],
    criteria: Sequence[Any],
    values: Mapping[str, Any],
    written: IdentityKeys | None,
) -> int:
    """Update the matching rows and return the row count.

    If a single UPDATE statement is used, the identity map keys of the updated rows are added to `written`.
    """
    expressions = {name: value for name, value in values.items() if is_sql(value.__class__)}
    given = Expressions(criteria, list(expressions.values()), order_field="values")
    conditions = given.for_session(model.entities)
    has_generator = model.mapper.version_id_col is not None and model.mapper.version_id_generator
    # One UPDATE can increase a counter, but only a flush can call the application's version generator.
    if _has_one_table(model) and (model.counts_versions or not has_generator):
        version = preparer_of(model).columns.version
        counted = {version: model.columns[version] + 1} if version and model.counts_versions else {}
        assignments = {model.columns[name]: value for name, value in {**counted, **values}.items()}
        update = sa.update(model.model).where(*conditions).values(assignments)
        return _execute(session, model, update, written, is_keyed=not expressions and model.is_keyed(given.criteria))
    # Evaluate the expressions in the SELECT, because an UPDATE of one table cannot refer to the model's other tables.
    rows = _lock_rows(session, model, conditions, *(expression.label(None) for expression in expressions.values()))
    for entity, *computed in rows:
        for name, value in {**values, **dict(zip(expressions, computed, strict=True))}.items():
            setattr(entity, name, value)
    session.flush()
    return len(rows)


def lock_versions(session: Session, model: ModelInfo[Any], criteria: Sequence[Any]) -> dict[Any, Any]:
    """Lock the matching rows as an UPDATE would, and return their versions by identity key."""
    given = Expressions(criteria)
    version = getattr(model.model, preparer_of(model).columns.version or "")
    query = sa.select(version, *model.key_attributes).where(*given.for_session(model.entities))
    query = query.order_by(*model.key_attributes).with_for_update(of=model.mapper.primary_key[0], key_share=True)
    rows = session.execute(query, execution_options=model.forced_plan if model.is_keyed(given.criteria) else {})
    return {model.mapper.identity_key_from_primary_key(tuple(key)): stored for stored, *key in rows}


def _has_one_table(model: ModelInfo[Any]) -> bool:
    return model.can_lock and all(
        mapper.persist_selectable is model.table for mapper in model.mapper.self_and_descendants
    )


def _execute(
    session: Session, model: ModelInfo[Any], statement: Any, written: IdentityKeys | None, *, is_keyed: bool
) -> int:
    # If the session has objects, `"fetch"` makes SQLAlchemy update those whose rows the statement changes. A caller
    # that passes `written` refreshes them itself, so it needs only their keys.
    needs_sync = session.identity_map and written is None
    options: dict[str, Any] = {"synchronize_session": "fetch" if needs_sync else False}
    if is_keyed:
        options |= model.forced_plan
    if written is None:
        result: Any = session.execute(statement, execution_options=options)
        return int(result.rowcount)
    keys = session.execute(statement.returning(*model.ties), execution_options=options).all()
    written.update(model.mapper.identity_key_from_primary_key(tuple(key)) for key in keys)
    return len(keys)


def _lock_rows(session: Session, model: ModelInfo[Any], conditions: Sequence[Any], *columns: Any) -> list[Any]:
    rows = model.add_lock(model.entities.add_columns(*columns).where(*conditions).order_by(*model.key_attributes), True)
    return fetch_unique(session.execute(rows.options(*load_all_columns(model))))


def delete_objects(session: Session, entities: Sequence[Any], *, cascade: bool) -> None:
    """Delete objects through a session.

    Without `cascade` or delete listeners, the database's foreign keys decide what happens to related rows.
    """
    emptied: list[tuple[dict[str, Any], str, object]] = []
    for entity in entities:
        mapper = sa.inspect(entity).mapper
        if not (cascade or events_of(mapper).before_delete or events_of(mapper).after_delete):
            # Make the relationships look empty, so that the flush neither loads nor changes the related rows.
            for relationship in mapper.relationships:
                cascades = relationship.direction is not MANYTOONE or relationship.cascade.delete
                if cascades and not relationship.viewonly and not is_query(relationship):
                    attributes = entity.__dict__
                    emptied.append((attributes, relationship.key, attributes.get(relationship.key, _UNLOADED)))
                    set_committed_value(entity, relationship.key, [] if relationship.uselist else None)
        session.delete(entity)
    try:
        session.flush()
    finally:
        # The caller may still hold a deleted object, and a rollback makes it persistent again. It must not still
        # show the empty relationships from above.
        for attributes, name, value in emptied:
            if attributes.pop(name, _UNLOADED) is not _UNLOADED and value is not _UNLOADED:
                attributes[name] = value


def rename_labels(executed: ORMExecuteState) -> None:
    """Give `Node.labels` its mapped name in the parameters of a write.

    SQLAlchemy skips a hybrid's `bulk_dml` for an UPDATE with criteria, and when it updates the session's objects.
    """
    mapper = executed.bind_mapper
    if mapper is None or not has_library_labels(mapper.class_):
        return
    parts = visitors.iterate(cast("Any", executed.statement))
    if any(isinstance(part, sa.BindParameter) and part.key == "labels" for part in parts):
        return

    def rename(row: Mapping[str, Any]) -> dict[str, Any]:
        return {LABELS if name == "labels" else name: value for name, value in row.items()}

    rows = executed.parameters or []
    executed.parameters = rename(rows) if isinstance(rows, Mapping) else [rename(row) for row in rows]


def check_bulk_versions(executed: ORMExecuteState) -> None:
    """Raise a clear error if a bulk UPDATE by primary key omits the row versions. SQLAlchemy would raise `KeyError`."""
    mapper = executed.bind_mapper
    statement = executed.statement
    rows = executed.parameters
    if mapper is None or mapper.version_id_col is None or not isinstance(rows, list):
        return
    name = mapper.get_property_by_column(mapper.version_id_col).key
    if isinstance(statement, sa.Update) and statement.whereclause is None and any(name not in row for row in rows):
        raise InvalidInputError(
            f"a bulk update by primary key needs the {name} of each row, as it was read; or select the rows with "
            f"update({mapper.class_.__name__}).where(...)",
            field=name,
        )
