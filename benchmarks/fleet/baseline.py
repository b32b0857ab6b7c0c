"""The same service without the library: one prepared statement per event on a psycopg pool, and LISTEN/NOTIFY."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

import psycopg
from psycopg.rows import TupleRow
from psycopg_pool import AsyncConnectionPool

from benchmarks.fleet.library import INITIAL_STATES
from benchmarks.fleet.plan import LEASE_S, LOST_AFTER_S, Plan, format_node_id
from benchmarks.harness.samples import CONTENT, encode

_TABLES = """
    CREATE TABLE devices (
        id text PRIMARY KEY, state jsonb NOT NULL, seen_at timestamptz NOT NULL, lost_at timestamptz
    ) WITH (fillfactor = 70);
    CREATE TABLE commands (
        seq bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, id text NOT NULL, device text NOT NULL,
        content bytea NOT NULL, sent_at timestamptz NOT NULL DEFAULT now(), due_at timestamptz NOT NULL DEFAULT now(),
        attempts int NOT NULL DEFAULT 0, result bytea, UNIQUE (id, device)
    ) WITH (fillfactor = 70);
    CREATE INDEX ON commands (device, seq) WHERE result IS NULL;
    CREATE INDEX ON commands (sent_at);
"""
_HEARTBEAT = "UPDATE devices SET state = state || %s::jsonb, seen_at = now(), lost_at = NULL WHERE id = %s"
_INSERT = """
    INSERT INTO commands (id, device, content) {rows} ON CONFLICT DO NOTHING RETURNING pg_notify('commands', device)
"""
_SEND = _INSERT.format(rows="VALUES (%s, %s, %s)")
_BROADCAST = _INSERT.format(rows="SELECT %s, unnest(%s::text[]), %s")
_LEASE = f"""
    UPDATE commands SET due_at = now() + interval '{LEASE_S} s', attempts = attempts + 1
    WHERE seq = (SELECT seq FROM commands WHERE device = %s AND result IS NULL {{first}}) AND due_at <= now()
    RETURNING seq, attempts, content
"""
_CLAIM = _LEASE.format(first="AND due_at <= now() ORDER BY seq LIMIT 1 FOR UPDATE SKIP LOCKED")
_CLAIM_IN_ORDER = _LEASE.format(first="ORDER BY seq LIMIT 1 FOR UPDATE")
_ACKNOWLEDGE = "UPDATE commands SET result = %s WHERE seq = %s AND attempts = %s AND device = %s RETURNING seq"
_MARK_LOST = f"""
    UPDATE devices SET lost_at = now() WHERE seen_at < now() - interval '{LOST_AFTER_S} s' AND lost_at IS NULL
    RETURNING id
"""
_PURGE = "DELETE FROM commands WHERE sent_at < now() - interval '7 days' AND result IS NOT NULL"


class BaselineService:
    """The baseline's side. It allows one waiting call per node, and its listener does not reconnect."""

    ACKNOWLEDGED = "SELECT id FROM commands WHERE result IS NOT NULL"

    def __init__(self, pool: AsyncConnectionPool, plan: Plan) -> None:
        self._pool = pool
        self._claim = _CLAIM_IN_ORDER if plan.key else _CLAIM
        self._waiters: dict[str, asyncio.Future[None]] = {}

    @staticmethod
    def populate(url: str, plan: Plan) -> None:
        """Create the tables, register the nodes, and queue two commands for each offline node."""
        offline = [format_node_id(number) for number in range(plan.online, plan.nodes)]
        with psycopg.connect(url) as connection:
            connection.execute(_TABLES)
            connection.execute(f"INSERT INTO devices {INITIAL_STATES}", {"nodes": plan.nodes, "online": plan.online})
            for turn in range(2):
                connection.execute(_BROADCAST, (f"old-{turn}", offline, CONTENT))

    @classmethod
    @asynccontextmanager
    async def open(cls, url: str, plan: Plan) -> AsyncGenerator[BaselineService]:
        """Open a pool of the library's default size, and one more connection that listens."""
        arguments = {"autocommit": True, "prepare_threshold": 0}
        pool: AsyncConnectionPool = AsyncConnectionPool(url, kwargs=arguments, min_size=10, open=False)
        async with pool, await psycopg.AsyncConnection.connect(url, autocommit=True) as listener:
            await pool.wait()
            await listener.execute("LISTEN commands")
            service = cls(pool, plan)
            listening = asyncio.create_task(service._listen(listener))
            try:
                yield service
            finally:
                listening.cancel()

    async def _listen(self, listener: psycopg.AsyncConnection) -> None:
        async for notification in listener.notifies():
            waiter = self._waiters.get(notification.payload)
            if waiter is not None and not waiter.done():
                waiter.set_result(None)

    async def _execute(self, statement: str, *parameters: object) -> None:
        async with self._pool.connection() as connection:
            await connection.execute(statement, parameters)

    async def _fetch(self, statement: str, *parameters: object) -> list[TupleRow]:
        async with self._pool.connection() as connection:
            return await (await connection.execute(statement, parameters)).fetchall()

    async def record_heartbeat(self, node: str, load: float) -> None:
        """Merge the load into the node's state."""
        await self._execute(_HEARTBEAT, encode({"load": load}), node)

    async def send(self, command_id: str, node: str, content: bytes) -> None:
        """Queue a command for one node."""
        await self._execute(_SEND, command_id, node, content)

    async def broadcast(self, command_id: str, nodes: list[str], content: bytes) -> None:
        """Queue a command for many nodes."""
        await self._execute(_BROADCAST, command_id, nodes, content)

    async def claim(self, node: str, wait: float) -> list[TupleRow]:
        """Wait for the node's next command, and lease it."""
        # Registering before the first query ensures that no notification is missed.
        waiter = self._waiters[node] = asyncio.get_running_loop().create_future()
        try:
            if rows := await self._fetch(self._claim, node):
                return rows
            with suppress(TimeoutError):
                await asyncio.wait_for(waiter, wait)
                return await self._fetch(self._claim, node)
            return []
        finally:
            del self._waiters[node]

    async def acknowledge(self, node: str, claim: TupleRow) -> bytes:
        """Store the result of a command, and return the command's content."""
        seq, attempts, content = claim
        if not await self._fetch(_ACKNOWLEDGE, b"ok", seq, attempts, node):
            raise psycopg.IntegrityError(f"command {seq} was claimed again")
        return bytes(content)

    async def mark_lost(self) -> int:
        """Mark silent nodes, and return their number."""
        return len(await self._fetch(_MARK_LOST))

    async def maintain(self) -> None:
        """Delete finished commands that are older than a week."""
        await self._execute(_PURGE)
