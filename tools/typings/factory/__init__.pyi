# Type stubs for the parts of factory_boy that mesh_storage.testing uses. The package's own type hints are incomplete.
from collections.abc import Callable
from typing import Any, TypeVar

_T = TypeVar("_T")

class Factory[T]:
    _meta: Any
    @classmethod
    def build(cls, **kwargs: Any) -> _T: ...
    @classmethod
    def create(cls, *, uow: Any, **kwargs: Any) -> Any: ...
    @classmethod
    def build_batch(cls, size: int, **kwargs: Any) -> list[_T]: ...

# Each declaration is typed as the value that it generates, so factory attributes have the types of their values.
def Sequence[T](function: Callable[[int], _T]) -> _T: ...  # noqa: N802 - factory_boy's name
def LazyFunction[T](function: Callable[[], _T]) -> _T: ...  # noqa: N802 - factory_boy's name
def LazyAttribute[T](function: Callable[[Any], _T]) -> _T: ...  # noqa: N802 - factory_boy's name
