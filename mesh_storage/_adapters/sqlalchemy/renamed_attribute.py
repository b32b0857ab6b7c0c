"""Offer a mapped attribute under a second name that the mapper does not know."""
# pyright: reportPrivateUsage=false, reportIncompatibleVariableOverride=false, reportUnknownVariableType=false

from __future__ import annotations

from typing import Any, ClassVar

from sqlalchemy.orm import InstrumentedAttribute


class RenamedAttribute(InstrumentedAttribute[Any]):
    """Behaves like the original attribute, except that a query names its result column `result_name`.

    A synonym or a hybrid would occupy that name in the mapper, so an application could no longer use it.
    """

    __slots__ = ()
    inherit_cache = True
    result_name: ClassVar[str]

    @classmethod
    def of(cls, original: Any) -> Any:
        renamed: Any = cls(original.class_, original.key, original.parent, original.comparator, original.impl)
        renamed._slots_dispatch = original.dispatch  # Listeners of the two names must see the same events.
        return renamed

    def _memoized_attr_expression(self) -> Any:
        return super()._memoized_attr_expression()._annotate({"proxy_key": self.result_name})
