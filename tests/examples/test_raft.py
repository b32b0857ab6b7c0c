"""Tests that the Raft example's three servers agree despite random kills, and that its checks detect errors."""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from mesh_storage.aio import AsyncMeshStorage
from tests.examples.conftest import EXAMPLES, QUIET
from tests.support.postgres_servers import unused_port


@pytest.fixture
def raft(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(str(EXAMPLES))
    import raft.calls
    import raft.checks
    import raft.follower
    import raft.tickets

    yield raft
    for name in [name for name in sys.modules if name.partition(".")[0] == "raft"]:
        del sys.modules[name]


@pytest.mark.heavy
def test_raft_example_issues_unique_ticket_numbers_while_servers_are_killed() -> None:
    ran = subprocess.run(
        [sys.executable, "-m", "raft.play", "15"],
        cwd=EXAMPLES,
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, **QUIET},
        timeout=300,
    )
    assert (ran.returncode, ran.stderr) == (0, ""), ran.stdout
    drawn, *killed = (int(number) for number in re.findall(r"\d+", ran.stdout))
    assert drawn > 10
    assert sum(killed) > 0
    assert ran.stdout.endswith("\nEvery client got a unique number in request order, and the logs agree.\n")


@pytest.mark.parametrize(
    ("tickets", "complaint"),
    [
        ([(0, 1, 1), (2, 3, 2), (2, 5, 3), (4, 5, 4)], None),
        ([(0, 1, 1), (2, 3, 2), (2, 3, 2)], "number 3 is missing, or the one before it was given twice"),
        ([(0, 1, 1), (2, 3, 3)], "number 2 is missing, or the one before it was given twice"),
        ([(0, 1, 2), (2, 3, 1)], "number 2 was issued before a lower number was requested"),
    ],
)
def test_raft_example_checker_detects_duplicate_missing_or_misordered_tickets(
    raft: Any, tickets: list[tuple[int, int, int]], complaint: str | None
) -> None:
    checks = raft.checks
    assert checks.wrong_tickets([checks.Ticket(*each) for each in tickets]) == ([complaint] if complaint else [])


@pytest.mark.timing
def test_raft_example_discards_truncated_rpc_messages(raft: Any, caplog: pytest.LogCaptureFixture) -> None:
    async def answer_half(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b'{"term": 1')
        writer.close()

    async def talk() -> None:
        async with await asyncio.start_server(answer_half, "127.0.0.1", port := unused_port()):
            with pytest.raises(ConnectionError, match="no response to the vote call"):
                await raft.calls.call(port, "vote")
        serving = asyncio.create_task(raft.calls.serve(port := unused_port(), {}))
        answer = None
        while answer is None:
            await asyncio.sleep(0.01)
            with suppress(ConnectionRefusedError):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b'["vote", [1')
                writer.write_eof()
                answer = await reader.read()
        assert answer == b""
        writer.close()
        serving.cancel()

    asyncio.run(talk())
    assert caplog.messages == []


def test_raft_example_resolves_pending_ticket_from_installed_snapshot(raft: Any, mesh_storage_url: str) -> None:
    async def draw() -> int | None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            tickets = raft.tickets.Tickets(storage)
            waiting = asyncio.create_task(tickets.number("somebody", 3))
            await asyncio.sleep(0)
            async with storage.begin() as uow:
                await uow.consensus_log.install_snapshot(3, 1, b'{"somebody": 1}')
            await tickets.apply()
            async with asyncio.timeout(5):
                number: int | None = await waiting
                return number

    assert asyncio.run(draw()) == 1


def test_raft_follower_adopts_higher_term_even_when_denying_vote(raft: Any, mesh_storage_url: str) -> None:
    """Otherwise a server that was partitioned for a long time would depose one leader after another."""

    async def ask() -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            follower = raft.follower.Follower(storage, raft.tickets.Tickets(storage))
            assert (await follower.append(1, 0, 0, [(1, 1, "somebody")], 1))["done"]
            for term in (50, 49):
                assert not (await follower.vote(term, "behind", 0, 0))["done"]
                async with storage.unit_of_work(read_only=True) as uow:
                    state = await uow.consensus_log.hard_state()
                assert (state.term, state.vote, state.last_index) == (50, None, 1)
            assert (await follower.vote(50, "up to date", 1, 1))["done"]

    asyncio.run(ask())
