"""Values for every column of the library's models. They come from the mappers, so that no hidden column is missed."""

from datetime import UTC, datetime
from decimal import Decimal

import sqlalchemy as sa

from mesh_storage.models.aggregates import AGGREGATES
from mesh_storage.models.inspection import public_name

MODELS = [aggregate.model for aggregate in AGGREGATES]
GENERATED = {"version", "created", "updated", "created_at", "updated_at"}
"""The names of the columns whose values differ between two equal writes."""
PARENTS = f"""
    INSERT INTO mesh (mesh_id, mesh_name) SELECT 'mesh_{1:025}' || n, 'parent ' || n FROM generate_series(0, 2) AS n;
    INSERT INTO nodes (node_id, node_name, ip_address)
    SELECT 'node_{1:025}' || n, 'parent ' || n, '::1' FROM generate_series(0, 5) AS n
"""
"""Inserts the rows to which the foreign keys of `build_values` refer."""


def list_columns(model):
    """Return the columns that a caller sets, by the name of the constructor's argument."""
    return {
        public_name(name): column for name, column in sa.inspect(model).columns.items() if column.name not in GENERATED
    }


def build_values(model, variant=0):
    """Return an argument for each of those columns. The variants 0, 1 and 2 share only their primary key."""
    return {
        name: _build_value(model, name, column, 0 if column.primary_key else variant)
        for name, column in list_columns(model).items()
    }


def _build_value(model, name, column, variant):
    by_name = {
        "id": f"{model.__name__.lower()}_{0:026}",
        "mesh_id": f"mesh_{10 + variant:026}",
        "source_node_id": f"node_{10 + variant:026}",
        "target_node_id": f"node_{13 + variant:026}",
        "status": ("STATUS_ACTIVE", "STATUS_INACTIVE", "STATUS_PENDING")[variant],
    }
    if name in by_name:
        return by_name[name]
    if isinstance(column.type, sa.JSON):
        return {"site": str(variant)}
    return {
        str: f"{name} {variant}",
        bytes: b"%d" % variant,
        bool: variant != 1,
        int: variant + 1,
        Decimal: Decimal(variant + 1),
        datetime: datetime(2100 + variant, 1, 1, tzinfo=UTC),
    }[getattr(column.type, "impl_instance", column.type).python_type]


def read_row(session, model):
    """Return the stored columns of the row that `build_values` describes, or an empty dict."""
    columns = list_columns(model)
    key = [column == build_values(model)[name] for name, column in columns.items() if column.primary_key]
    row = session.execute(sa.select(*columns.values()).where(*key)).first()
    return {} if row is None else dict(zip(columns, row, strict=True))
