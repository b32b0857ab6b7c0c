# Type stubs for the parts of factory_boy that mesh_storage.testing uses. The package's own type hints are incomplete.
from collections.abc import Callable
from typing import Any

# Each declaration is typed as the value that it generates, so factory attributes have the types of their values.
def Sequence[T](function: Callable[[int], T]) -> T: ...  # noqa: N802 - factory_boy's name
def LazyFunction[T](function: Callable[[], T]) -> T: ...  # noqa: N802 - factory_boy's name
def LazyAttribute[T](function: Callable[[Any], T]) -> T: ...  # noqa: N802 - factory_boy's name
def LazyAttributeSequence[T](function: Callable[[Any, int], T]) -> T: ...  # noqa: N802 - factory_boy's name
