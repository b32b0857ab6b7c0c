from typing import Any

class Factory[T]:
    _meta: Any
    @classmethod
    def build(cls, **kwargs: Any) -> T: ...
    @classmethod
    def create(cls, *, uow: Any, **kwargs: Any) -> Any: ...
    @classmethod
    def build_batch(cls, size: int, **kwargs: Any) -> list[T]: ...
