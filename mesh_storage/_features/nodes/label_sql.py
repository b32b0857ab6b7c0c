"""SQL expressions that select nodes by their labels."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB

from mesh_storage._features.nodes.selectors import Requirement
from mesh_storage.models import Node
from mesh_storage.models.inspection import LABELS, table_of

_COLUMN = table_of(Node).c[LABELS]
_IS_INDEXED = _COLUMN != sa.literal_column("'{}'")
"""The predicate of the partial index, which the planner cannot derive from `@>`."""


def uses_index(requirements: Sequence[Requirement]) -> bool:
    """Return whether the index on labels can find the nodes that meet one of the requirements."""
    return any(requirement.values is not None and not requirement.is_negated for requirement in requirements)


def build_criteria(requirements: Sequence[Requirement]) -> list[Any]:
    criteria: list[Any] = [_IS_INDEXED] if uses_index(requirements) else []
    for key, values, is_negated in requirements:
        if values is None:
            matches = _COLUMN.bool_op("?")(sa.literal(key, sa.Text))
        elif len(values) == 1:
            matches = _COLUMN.bool_op("@>")(sa.literal({key: values[0]}, JSONB))
        else:
            choices = sa.literal([{key: value} for value in values], ARRAY(JSONB, dimensions=1))
            matches = _COLUMN.bool_op("@>")(sa.any_(choices))
        criteria.append(~matches if is_negated else matches)
    return criteria
