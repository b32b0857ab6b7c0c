"""A job, and the ways to run its two sides in a transaction."""

from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from dataclasses import dataclass, field

import sqlalchemy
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
    is_in_mean: bool = True
    """False for the start-up and the empty unit of work, which have their own table."""
    tracer: str | None = None
    """The tool in `tracers.py` under which the job runs."""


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

    def __init__(self, storage: MeshStorage, engine: Engine, session_class: type[Session] = Session) -> None:
        self.storage = storage
        self.sessions = sessionmaker(engine, class_=session_class, expire_on_commit=False)
        # A direct read sends no BEGIN, so its baseline must not send one either.
        autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
        self.autocommit_sessions = sessionmaker(autocommit, class_=session_class, expire_on_commit=False)

    def pair(self, name: str, ours: Work[UnitOfWork], plain: Work[Session], *, calls: int = 1, **rows: int) -> Job:
        """Return a job whose sides each run in one transaction."""
        return Job(name, run_within(self.storage.begin, ours), run_within(self.sessions.begin, plain), calls, rows)

    def pair_sessions(self, name: str, work: Work[Session], *, calls: int = 1, **rows: int) -> Job:
        """Return a job that runs the same code on `uow.session` and on a plain Session."""

        def ours(uow: UnitOfWork, number: int) -> object:
            return work(uow.session, number)

        return self.pair(f"uow.session: {name}", ours, work, calls=calls, **rows)


def add_driver(url: str) -> str:
    """Return the URL with which SQLAlchemy uses psycopg."""
    return url.replace("postgresql:", "postgresql+psycopg:")


@contextmanager
def open_clients(url: str, session_class: type[Session] | None = None) -> Generator[Clients]:
    """Yield clients whose Sessions have this class, for the library and for the baseline."""
    engine = sqlalchemy.create_engine(add_driver(url))  # OpenTelemetry replaces this function in its module.
    try:
        with MeshStorage.open(url, session_class=session_class) as storage:
            yield Clients(storage, engine, session_class or Session)
    finally:
        engine.dispose()
