from typing import Any

SKIP: object

class SubFactory:
    def __init__(self, factory: type[Any]) -> None: ...
    def evaluate(self, instance: Any, step: Any, extra: dict[str, Any]) -> Any: ...
