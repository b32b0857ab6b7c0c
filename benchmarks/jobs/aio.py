"""The jobs of the async API. A `_plain` function is the AsyncSession's side."""

from collections.abc import Iterator
from functools import partial

from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker

from benchmarks.jobs.job import Job, run_within_async
from benchmarks.jobs.models import Account, Item
from benchmarks.jobs.steps import edit
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork


async def _edit(uow: AsyncUnitOfWork, number: int) -> int:
    return edit(await uow.repository(Account).get(number))


async def _edit_plain(session: AsyncSession, number: int) -> int:
    return edit(await session.get(Account, number))


async def _edit_in_session(uow: AsyncUnitOfWork, number: int) -> int:
    return await _edit_plain(uow.session, number)


async def _read_page(storage: AsyncMeshStorage, _number: int) -> list[int]:
    page = await storage.repository(Item).page(Item.size == 0, limit=50)
    return [item.id for item in page.items]


async def _read_page_plain(session: AsyncSession, _number: int) -> list[int]:
    items = await session.scalars(select(Item).filter_by(size=0).order_by(Item.id).limit(50))
    return [item.id for item in items]


def list_jobs(storage: AsyncMeshStorage, engine: AsyncEngine) -> Iterator[Job]:
    sessions = async_sessionmaker(engine, expire_on_commit=False)
    autocommit_sessions = async_sessionmaker(engine.execution_options(isolation_level="AUTOCOMMIT"))
    rows = {"accounts": 100, "items": 100}
    edit_plain = run_within_async(sessions.begin, _edit_plain)
    edit_in_session = run_within_async(storage.begin, _edit_in_session)
    read_page_plain = run_within_async(autocommit_sessions, _read_page_plain)
    yield Job("async: get, edit versioned", run_within_async(storage.begin, _edit), edit_plain, calls=40, rows=rows)
    yield Job("async: uow.session: get, edit", edit_in_session, edit_plain, calls=40, rows=rows)
    yield Job("async: direct page of 50", partial(_read_page, storage), read_page_plain, calls=50, rows=rows)
