"""The type of a duration setting, which accepts seconds or a `timedelta` and reads back as seconds."""

from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import BeforeValidator, Field

from mesh_storage._util.durations import DAY_S, Duration

if TYPE_CHECKING:

    class Seconds:
        """A descriptor, from which type checkers derive different types for the argument and the attribute."""

        def __get__(self, instance: object, owner: type) -> float: ...

        def __set__(self, instance: object, value: Duration) -> None: ...

else:

    def _convert_timedelta(value: object) -> object:
        return value.total_seconds() if isinstance(value, timedelta) else value

    Seconds = Annotated[float, Field(ge=0, le=DAY_S, allow_inf_nan=False), BeforeValidator(_convert_timedelta)]


def default_seconds(seconds: float) -> Any:
    """Return the number unchanged, with a type that is accepted as the default of a `Seconds` field."""
    return seconds
