"""The chaos workload of direct calls and long polls."""

import asyncio
import random
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from mesh_storage import ConflictError, Delivery, MeshStorageError, Message, NotFoundError
from tests.chaos.history import Record
from tests.chaos.worker import OPENING_S, SILENCE_S, Worker

RECEIVERS = ("inbox-0", "inbox-1", "inbox-2")
WRITES = ("store", "send", "put node state", "merge node state", "put state")
"""The kinds of direct write that the library must batch."""
KINDS = (*WRITES, "overwrite", "put hot key", "merge hot key", "get", "long poll")

_TICK_S = 0.2
"""The interval between steps. All workers start the same kind of step at each tick, so that their calls are batched."""
_TIMEOUTS_S = (None, None, 0.3, 2.0)
_WITHIN_S = (None, None, None, 1.0, 6.0)
_ATTEMPTS, _RETRY_DELAYS_S = 5, 0.3
"""The number of attempts of a direct call, and the maximum sum of the delays between them."""
LEASE_S = 3.0
MAX_CLAIMS = 1000
"""The value of `max_attempts`. It is high so that faults never dead-letter a delivery."""


class Caller(Worker):
    """A worker that makes direct calls, with and without `timeout` and `within`."""

    _within_s: float | None = None

    def _view(self, timeout: float | None) -> Any:
        options = {name: value for name, value in (("timeout", timeout), ("within", self._within_s)) if value}
        return self._storage.with_options(**options) if options else self._storage

    @asynccontextmanager
    async def _calling(self, kind: str, timeout_s: float | None, wait: float = 0.0) -> AsyncGenerator[Any]:
        """Yield the storage or a view for one call, and check the duration of the call."""
        attempt_s = OPENING_S + 2 * SILENCE_S if timeout_s is None else timeout_s
        name = kind if timeout_s is None else f"{kind}(timeout)"
        limit_s = _ATTEMPTS * attempt_s + _RETRY_DELAYS_S
        if self._within_s is not None:
            name = f"{kind}(within)"
            limit_s = self._within_s
        with self._limit(f"direct {name}", wait + limit_s):
            yield self._view(timeout_s)

    def _count_success(self, kind: str, timeout: float | None) -> None:
        self._record.succeeded[self._side, kind, timeout is not None] += 1
        self._record.succeeded_within[self._side] += self._within_s is not None


class DirectWorker(Caller):
    """A thread or task that writes and reads by key. Each write stores a unique token."""

    def __init__(
        self,
        storage: Any,
        record: Record,
        side: str,
        number: int,
        *,
        seed: str,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        super().__init__(storage, record, side, number, seed=seed, sleep=sleep)
        self._seed = seed
        self._timeout: float | None = None
        self._readable: list[tuple[str, str, str]] = []
        """The repository, key and token of each acknowledged write."""
        self._uncertain = set[str]()
        """The tokens of overwrites with an unknown outcome, which may commit at any later time."""

    def _choose(self) -> Callable[[str], Coroutine[Any, Any, None]]:
        shared = random.Random(f"{self._seed} {int((time.monotonic() - self._record.started) / _TICK_S)}")
        kinds = [
            self._store_message, self._send, self._put_node_state, self._merge_node_state, self._put_state,
            self._overwrite, self._put_hot_key, self._merge_hot_key, self._get,
        ]  # fmt: skip
        kind, timeout = shared.choice(kinds), shared.choice(_TIMEOUTS_S)
        # Some workers use another timeout, so that calls with different deadlines are concurrent.
        self._timeout = timeout if self._random.random() < 0.8 else self._random.choice(_TIMEOUTS_S)
        self._within_s = shared.choice(_WITHIN_S)
        return kind

    def pause(self) -> float:
        return _TICK_S - (time.monotonic() - self._record.started) % _TICK_S

    def patience(self) -> float | None:
        """Cancel 20% of the steps, after 10 ms on average, when a call is likely to be queued or in a batch."""
        return self._random.expovariate(100.0) if self._random.random() < 0.2 else None

    @asynccontextmanager
    async def _writing(self, kind: str, token: str, repository: str, key: str) -> AsyncGenerator[Any]:
        """Yield the repository for one write, and record the outcome of the write."""
        self._record.direct[token] = self._side, kind
        async with self._told(token, 1), self._calling(kind, self._timeout) as view:
            yield getattr(view, repository)
            self._count_success(kind, self._timeout)
            self._readable.append((repository, key, token))

    def _expect(self, token: str, found: Any) -> None:
        if token not in _tokens(found):
            self._record.fault(f"{self.doing} returned {_tokens(found)} instead of {token}")

    async def _store_message(self, token: str) -> None:
        async with self._writing("store", token, "messages", token) as messages:
            self._expect(token, await messages.store(_message(token, "b")))

    async def _send(self, token: str) -> None:
        key = self._random.choice([None, None, None, f"key-{self._random.randrange(4)}"])
        async with self._writing("send", token, "messages", token) as messages:
            self._expect(token, await messages.send(_message(token, self._random.choice(RECEIVERS)), key=key))

    async def _put_node_state(self, token: str) -> None:
        async with self._writing("put node state", token, "node_states", token) as states:
            self._expect(token, await states.put(token, {token: True}))

    async def _merge_node_state(self, token: str) -> None:
        """Merge into a new state, or into a state that other workers also change. A lost update would drop a token."""
        key = self._random.choice([token, f"shared-{self._random.randrange(3)}-{self._number // 40}"])
        async with self._writing("merge node state", token, "node_states", key) as states:
            self._expect(token, await states.merge(key, {token: True}))

    async def _put_state(self, token: str) -> None:
        async with self._writing("put state", token, "state", token) as state:
            entry = await state.put(token, token.encode())
            self._record.versions[token] = entry.version
            self._expect(token, entry)

    async def _overwrite(self, token: str) -> None:
        """Replace this worker's entry and read it back. The read must not return an older acknowledged value."""
        key = f"overwritten/{self._name}"
        self._uncertain.add(token)
        try:
            async with self._calling("overwrite", self._timeout) as view:
                await view.state.put(key, token.encode())
            self._uncertain.remove(token)
            async with self._calling("get", self._timeout) as view:
                entry = await view.state.find(key)
        except MeshStorageError as error:
            if error.committed == "no":
                self._uncertain.discard(token)
            self._note(error)
            return
        if self._uncertain.isdisjoint(_tokens(entry)):
            self._expect(token, entry)
        self._count_success("overwrite", self._timeout)

    async def _merge_hot_key(self, token: str) -> None:
        """Merge into the same state as all other workers. The key changes every 5 s, so that the state stays small."""
        key = f"hot-{int(time.monotonic() / 5)}"
        async with self._writing("merge hot key", token, "node_states", key) as states:
            self._expect(token, await states.merge(key, {token: True}))

    async def _put_hot_key(self, token: str) -> None:
        """Replace the same entry as all other workers. Each write must return its own value and its own version."""
        try:
            async with self._calling("put hot key", self._timeout) as view:
                written = await view.state.put("overwritten/hot", token.encode())
            self._expect(token, written)
            self._record.hot_versions.append(written.version)
            self._count_success("put hot key", self._timeout)
            async with self._calling("get", self._timeout) as view:
                found = await view.state.get("overwritten/hot")
        except MeshStorageError as error:
            self._note(error)
            return
        if found.version <= written.version:  # Only a later write may have replaced the value.
            self._expect(token, found)

    async def _get(self, _token: str) -> None:
        """Read one of the latest acknowledged writes with `get` or `find`."""
        if not self._readable:
            return
        repository, key, token = self._random.choice(self._readable[-5:])
        try:
            async with self._calling("get", self._timeout) as view:
                self._expect(token, await getattr(getattr(view, repository), self._random.choice(["get", "find"]))(key))
            self._count_success("get", self._timeout)
        except NotFoundError:
            self._record.fault(f"{token} was acknowledged, but a direct read did not find it")
        except MeshStorageError as error:
            self._note(error)


class Poller(Caller):
    """A thread or task that waits for deliveries, and commits one effect with each acknowledgment."""

    def _choose(self) -> Callable[[str], Coroutine[Any, Any, None]]:
        return self._long_poll

    async def _long_poll(self, token: str) -> None:
        receiver, limit = self._random.choice(RECEIVERS), self._random.choice([1, 5, 20])
        timeout, wait = self._random.choice([None, 2.0]), self._random.uniform(0.1, 1.5)
        begun = time.monotonic()
        try:
            deliveries = await self._claim(receiver, limit, timeout, wait)
            if len(deliveries) > limit or any(delivery.receiver != receiver for delivery in deliveries):
                self._record.fault(f"a long poll for {limit} deliveries of {receiver} returned {deliveries}")
            if deliveries:
                self._count_success("long poll", timeout)
                await self._acknowledge(token, deliveries)
            elif time.monotonic() - begun < wait - 0.01:
                self._record.fault(f"a long poll returned no deliveries before its wait of {wait:.2f} s had ended")
        except ConflictError:  # The lease expired during a fault.
            self._record.errors["ConflictError no"] += 1
        except MeshStorageError as error:
            self._note(error)

    async def _claim(self, receiver: str, limit: int, timeout_s: float | None, wait: float) -> list[Delivery]:
        try:
            async with self._calling("long poll", timeout_s, wait) as view:
                deliveries: list[Delivery] = await view.messages.claim(
                    receiver, limit=limit, lease=LEASE_S, max_attempts=MAX_CLAIMS, wait=wait
                )
                return deliveries
        except asyncio.CancelledError:
            self._record.disturbances["long poll cancelled"] += 1
            raise

    async def _acknowledge(self, token: str, deliveries: list[Delivery]) -> None:
        self._record.claims.extend((delivery.message.id, delivery.token) for delivery in deliveries)
        async with self._storage.begin(timeout=LEASE_S) as uow:
            await uow.messages.ack(deliveries)
            for delivery in deliveries:
                await uow.state.put(f"effect/{delivery.message.id}/{token}", b"")

    async def drain(self) -> None:
        """Acknowledge the remaining deliveries after the faults have ended, waiting for abandoned leases to expire."""
        while deliveries := await self._storage.messages.claim(
            RECEIVERS, limit=100, lease=60, max_attempts=MAX_CLAIMS, wait=LEASE_S + 1
        ):
            await self._acknowledge("drain", deliveries)

    async def cancel_during_delivery(self) -> None:
        """Cancel a long poll while its message arrives, and check that this leaves no lease and costs no attempt.

        This check runs after the faults have ended, because a lease cannot be released while the server is unavailable.
        """
        self._number += 1
        token, messages = f"{self._name}-{self._number}", self._storage.messages
        poll = asyncio.create_task(messages.claim(token, lease=600, wait=30))
        await asyncio.sleep(self._random.choice([0.0, 0.05]))  # Otherwise, the poll's first claim nearly always wins.
        async with self._told(token, 1):
            await messages.send(_message(token, token))
        await asyncio.wait([poll], timeout=self._random.uniform(0.0, self._random.choice([0.005, 0.1])))
        poll.cancel()
        await asyncio.wait([poll])
        deliveries = await messages.claim(token, wait=10) if poll.cancelled() else poll.result()
        self._record.disturbances["long poll cancelled during delivery"] += poll.cancelled()
        if (attempts := [delivery.attempts for delivery in deliveries]) != [1]:
            self._record.fault(f"after a cancelled long poll, the attempts of {token} were {attempts} instead of [1]")


def _message(token: str, receiver: str) -> Message:
    return Message(id=token, from_node="a", to_node=receiver, content=token.encode())


def _tokens(found: Any) -> list[str]:
    """Return the tokens in a message, a node state or a state entry."""
    if found is None:
        return []
    if isinstance(found, Message):
        return [found.content.decode()]
    return list(found.state) if hasattr(found, "node_id") else [found.value.decode()]
