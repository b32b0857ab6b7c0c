"""The result of `uow.session.get_bind()` under asyncio, where a call without `await` cannot get the connection."""

from __future__ import annotations

from typing import NoReturn

from sqlalchemy import Engine
from sqlalchemy.exc import MissingGreenlet

_NO_CONNECTION = (
    "greenlet_spawn has not been called, so uow.session has no connection here. Load attributes eagerly, and use "
    "`await uow.session.connection()` instead of the result of get_bind()"
)


class OfflineEngine:
    """Describes an engine, and refuses every other use.

    It is the result of `uow.session.get_bind()` under asyncio, where a call without `await` cannot get the connection.
    Packages make that call to find the dialect. The pool's engine would let them write outside the transaction, and any
    other real `Engine` would silently ignore their listeners and options, such as those that select a tenant.
    """

    def __init__(self, engine: Engine) -> None:
        vars(self).update(dialect=engine.dialect, driver=engine.driver, name=engine.name, url=engine.url, engine=self)
        vars(self)["sync_engine"] = self  # An `AsyncSession` requires this of its `bind`.

    def __getattr__(self, name: str) -> NoReturn:
        # `hasattr` must not hide the error if the caller, or SQLAlchemy's `listen`, looks for a method of an engine.
        raise MissingGreenlet(_NO_CONNECTION) if hasattr(Engine, name) else AttributeError(f"{name}: {_NO_CONNECTION}")

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise MissingGreenlet(_NO_CONNECTION)
