"""A job, and the ways to run its two sides in a transaction."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass, field

from sqlalchemy import Engine
from sqlalchemy.orm import Session, sessionmaker

from mesh_storage import MeshStorage, UnitOfWork

type Side = Callable[[int], object]
"""A function or coroutine function that does a job once. It receives the number of the call, which starts at 1."""
type Work[T] = Callable[[T, int], object]
"""A side that also receives an open unit of work, Session or database."""


@dataclass(frozen=True)
class Job:
    """The same work, done with the library and with a plain Session."""

    name: str
    ours: Side
    plain: Side
    calls: int = 1
    """The number of calls in a round."""
    rows: Mapping[str, int] = field(default_factory=dict)
    """The number of rows in each table at the start of a round."""
    is_traced: bool = True
    """False if the job opens its own connections, which the trace cannot see."""


def run_within[T](scope: Callable[[], AbstractContextManager[T]], work: Work[T]) -> Side:
    """Return a side that enters a new `scope()` for each call of `work`."""

    def call(number: int) -> object:
        with scope() as opened:
            return work(opened, number)

    return call


def run_within_async[T](
    scope: Callable[[], AbstractAsyncContextManager[T]], work: Callable[[T, int], Awaitable[object]]
) -> Side:
    """Return an async side that enters a new `scope()` for each call of `work`."""

    async def call(number: int) -> object:
        async with scope() as opened:
            return await work(opened, number)

    return call


class Clients:
    """A storage and plain Sessions on the same database."""

    def __init__(self, storage: MeshStorage, engine: Engine) -> None:
        self.storage = storage
        self.sessions = sessionmaker(engine, expire_on_commit=False)
        # A direct read sends no BEGIN, so its baseline must not send one either.
        autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
        self.autocommit_sessions = sessionmaker(autocommit, expire_on_commit=False)

    def pair(self, name: str, ours: Work[UnitOfWork], plain: Work[Session], *, calls: int = 1, **rows: int) -> Job:
        """Return a job whose sides each run in one transaction."""
        return Job(name, run_within(self.storage.begin, ours), run_within(self.sessions.begin, plain), calls, rows)

    def pair_sessions(self, name: str, work: Work[Session], *, calls: int = 1, **rows: int) -> Job:
        """Return a job that runs the same code on `uow.session` and on a plain Session."""

        def ours(uow: UnitOfWork, number: int) -> object:
            return work(uow.session, number)

        return self.pair(f"uow.session: {name}", ours, work, calls=calls, **rows)
