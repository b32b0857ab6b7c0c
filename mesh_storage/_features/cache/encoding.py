"""Encode model objects as JSON for Redis. Pickle would let anyone with write access to Redis execute code."""

import hashlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from datetime import datetime
from decimal import Decimal
from typing import Any

from pydantic_core import to_json
from sqlalchemy import DateTime, LargeBinary, Numeric
from sqlalchemy.dialects.postgresql import JSONB

from mesh_storage._features.changes.types import WATCHABLE
from mesh_storage._mapping.table_sql import TableStatements
from mesh_storage._postgres import jsonb
from mesh_storage.errors import MeshStorageError
from mesh_storage.models.base import Base

LAYOUT = hashlib.md5(repr([kind.names for kind in WATCHABLE.values()]).encode(), usedforsecurity=False).hexdigest()[:8]
"""A hash of the models' attribute names.

The hash prevents library versions with different attributes from sharing cache entries.
"""


def _plain(value: Any) -> str:
    return to_json(value).decode()


# Each column type that has no JSON equivalent is listed with its encoder and decoder.
_TYPES: list[tuple[type[Any], Callable[[Any], str], Callable[[Any], Any]]] = [
    (LargeBinary, lambda value: _plain(b64encode(value).decode()), lambda text: b64decode(text, validate=True)),
    (DateTime, lambda value: _plain(value.isoformat()), datetime.fromisoformat),
    (Numeric, lambda value: _plain(str(value)), Decimal),
]


class Encoding[M: Base]:
    """Encoder and decoder for one model. All attribute values and types survive a round trip."""

    def __init__(self, aggregate: TableStatements[M]) -> None:
        self._aggregate = aggregate
        self._writers: list[Callable[[Any], str]] = []
        self._readers: list[tuple[int, Callable[[Any], Any]]] = []
        for number, column in enumerate(aggregate.stored):
            type_: Any = column.type
            writer: Callable[[Any], str] = jsonb.dumps if isinstance(type_, JSONB) else _plain
            for kind, write, read in _TYPES:
                if isinstance(type_, kind):
                    writer = write
                    self._readers.append((number, read))
            self._writers.append(writer)

    def dumps(self, entities: Iterable[M]) -> str | None:
        """Encode model objects as JSON, or return None if any value might not survive a round trip."""
        try:
            return f"[{','.join(map(self._row, entities))}]"
        except ValueError, MeshStorageError:  # Other applications may store JSON that this library rejects.
            return None

    def loads(self, text: str | bytes) -> list[M]:
        """Decode model objects from JSON. Raises `ValueError` if the text is not valid output of `dumps`."""
        try:
            rows = jsonb.loads(text)
            for row in rows:
                for number, read in self._readers:
                    if row[number] is not None:
                        row[number] = read(row[number])
            entities = list(map(self._aggregate.load.of_values, rows))
        except (TypeError, LookupError, ArithmeticError, MeshStorageError) as error:
            raise ValueError("not a valid entry for this cache") from error
        return entities

    def _row(self, entity: M) -> str:
        values = vars(entity)
        texts = [
            "null" if (value := values.get(name)) is None and write is not jsonb.dumps else write(value)
            for name, write in zip(self._aggregate.names, self._writers, strict=True)
        ]
        return f"[{','.join(texts)}]"
