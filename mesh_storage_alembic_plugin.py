"""The Alembic plugin of mesh_storage, for processes that import its models before they import Alembic.

Alembic loads this module in every process, so it is outside the package, and does not import it.
"""

import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any


class _Plugin(ModuleType):
    def __iter__(self) -> Iterator[ModuleType]:
        """Yield the plugin itself, because Alembic 1.18 expects a collection of modules."""
        yield self

    def setup(self, plugin: Any) -> None:
        plugin.add_autogenerate_comparator(_compare, "schema", qualifier="postgresql")


def _compare(context: object, *_: object) -> None:
    hooks = sys.modules.get("mesh_storage.models.alembic_hooks")
    if install := getattr(hooks, "install_filter_for_plugin", None):
        install(context)


PLUGIN = _Plugin(__name__)
