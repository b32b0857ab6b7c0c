"""Tests of async telemetry: per-task spans, spans of canceled calls, and connection pool metrics."""

import asyncio
import inspect
from typing import Any

import pytest
from opentelemetry import trace
from pydantic import SecretStr

from mesh_storage import SerializationError, Settings, UnavailableError, aio
from mesh_storage._call_modes import declares_iterator
from mesh_storage.aio import AsyncConsensusLogRepository, AsyncMeshStorage, AsyncUnitOfWork
from tests.aio.conftest import Run, assert_eventually, put
from tests.support.helpers import message, occupied_async
from tests.telemetry.recorder import Recorder

POOL = "db.client.connection."


def opened(url: str, recorder: Recorder, *, statistics: bool = False, **settings: Any) -> Any:
    given = Settings(url=SecretStr(url), **settings)
    return AsyncMeshStorage.open(settings=given, telemetry=recorder.telemetry(statistics=statistics))


def test_concurrent_tasks_get_separate_parent_spans(run: Run, mesh_storage_url: str) -> None:
    recorder = Recorder()

    async def main() -> None:
        async with opened(mesh_storage_url, recorder) as storage:
            met = asyncio.Barrier(2)

            async def one(number: int) -> None:
                async with storage.begin() as uow:
                    await met.wait()
                    await uow.state.put(f"k{number}", b"v")
                    await met.wait()

            await asyncio.gather(one(1), one(2))
        assert not trace.get_current_span().is_recording()

    run(main())
    parents = {span.parent.span_id for span in recorder.spans("state.put") if span.parent}
    assert parents == {span.context.span_id for span in recorder.spans("unit_of_work") if span.context}
    assert len(parents) == 2


def test_canceled_call_and_closed_stream_end_their_spans(run: Run, mesh_storage_url: str) -> None:
    recorder = Recorder()

    async def main() -> None:
        async with opened(mesh_storage_url, recorder) as storage:
            async with storage.begin() as uow:
                await uow.messages.store_many(map(message, range(3)))
                rows = uow.messages.stream(batch_size=1)
                await anext(rows)
                await rows.aclose()
            async with storage.begin() as holder:
                await holder.state.put("k", b"v")
                with pytest.raises(TimeoutError):
                    async with storage.begin() as uow, asyncio.timeout(0.05):
                        await uow.state.put("k", b"")

    run(main())
    assert recorder.by("db.client.operation.duration", "db.operation.name", "error.type") == {
        ("messages.store_many", None): 1,
        ("messages.stream", None): 1,
        ("state.put", None): 1,
        ("state.put", "CancelledError"): 1,
    }
    assert len(recorder.spans()) == 4 + 3


def test_async_metrics_count_retries_connections_and_pool_waits(run: Run, mesh_storage_url: str) -> None:
    recorder = Recorder()
    failures: list[Exception] = [SerializationError()]

    async def work(uow: AsyncUnitOfWork) -> None:
        await uow.state.put("k", b"v")
        if failures:
            raise failures.pop()

    async def main() -> None:
        async with opened(mesh_storage_url, recorder, statistics=True, pool_size=1, pool_timeout=0.5) as storage:
            await storage.run(work)
            async with occupied_async(storage):
                waiting = asyncio.create_task(put(storage, "never"))
                await assert_eventually(lambda: recorder.by(f"{POOL}pending_requests") == {(): 1})
                with pytest.raises(UnavailableError):
                    await waiting
                assert recorder.by(f"{POOL}pending_requests") == {(): 0}
                assert recorder.by(f"{POOL}count", f"{POOL}state") == {"idle": 0, "used": 1}
            assert recorder.by(f"{POOL}count", f"{POOL}state") == {"idle": 1, "used": 0}
            # Metrics can be collected both in the event loop's thread and in another thread.
            assert "mesh_storage.changes.length" in recorder.metrics()
            assert "mesh_storage.changes.length" in await asyncio.to_thread(recorder.metrics)

    run(main())
    assert recorder.by("mesh_storage.unit_of_work.retries", "error.type") == {"SerializationError": 1}
    assert recorder.by(f"{POOL}timeouts") == {(): 1}
    assert recorder.by(f"{POOL}wait_time") == recorder.by(f"{POOL}use_time") == {(): 3}
    assert recorder.by(f"{POOL}create_time") == {(): 1}
    assert recorder.by(f"{POOL}max") == {}  # A closed storage reports no pool size.
    spans = recorder.spans("unit_of_work work")
    assert [(span.attributes or {})["mesh_storage.attempt"] for span in spans] == [1, 2]


def test_calls_on_named_raft_group_create_spans(run: Run, mesh_storage_url: str) -> None:
    recorder = Recorder()

    async def main() -> None:
        async with opened(mesh_storage_url, recorder) as storage, storage.begin() as uow:
            other = uow.consensus_log.group("other")
            assert isinstance(other, AsyncConsensusLogRepository)
            await other.append(1, 1, {})

    run(main())
    assert [span.name.split()[0] for span in recorder.spans()] == ["consensus_log.append", "unit_of_work"]


def test_async_repository_methods_are_coroutines_except_known_exceptions() -> None:
    kinds = [getattr(aio, name) for name in aio.__all__ if name.endswith("Repository")]
    methods = [(name, getattr(kind, name)) for kind in kinds for name in dir(kind) if not name.startswith("_")]
    streams = {name for name, method in methods if declares_iterator(method)}
    others = {name for name, method in methods if not inspect.iscoroutinefunction(method)}
    assert others == streams | {"group", "fallback_reasons", "session"}
