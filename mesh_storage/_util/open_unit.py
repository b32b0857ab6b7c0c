"""The unit of work that the application has open."""

from contextvars import ContextVar
from typing import Any

OPEN_UNIT: ContextVar[Any] = ContextVar("mesh_storage unit of work", default=None)
"""The context manager of the innermost writable unit of work, of either API. Tasks and threads may inherit it."""
EDITING: ContextVar[Any] = ContextVar("mesh_storage transaction", default=None)
"""The transaction whose rollback undoes the edits of outside objects that are made in this context."""
