"""The tokens of docs/long-polling.md. Only service processes import it, because it adds a table to `Base`."""

import asyncio
import hashlib
import time

from sqlalchemy import ForeignKey
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.models import Base

_CACHE_S = 60
_REFRESHED_AT_ONCE = 1000


class NodeToken(Base):
    """The hash of a node's token. In the benchmark, the token is the node's id."""

    __tablename__ = "node_tokens"

    node_id: Mapped[str] = mapped_column(ForeignKey("nodes.node_id", ondelete="CASCADE"), primary_key=True)
    digest: Mapped[bytes] = mapped_column(unique=True)


class Authenticator:
    """A lookup of tokens in the database, without a cache."""

    def __init__(self, storage: AsyncMeshStorage) -> None:
        self._tokens = storage.repository(NodeToken)

    async def authenticate(self, token: str) -> str:
        """Return the id of the token's node."""
        found = await self._tokens.find(NodeToken.digest == hashlib.sha256(token.encode()).digest())
        assert found is not None, "every simulated node has a token"
        return found.node_id


class CachingAuthenticator(Authenticator):
    """The cache of docs/citus.md, which reads its tokens again in bulk."""

    def __init__(self, storage: AsyncMeshStorage) -> None:
        super().__init__(storage)
        self._cache: dict[str, tuple[bytes, float]] = {}
        self._refreshing = asyncio.create_task(self._refresh())

    async def authenticate(self, token: str) -> str:
        """Return the id of the token's node."""
        digest = hashlib.sha256(token.encode()).digest()
        known, expiry = self._cache.get(token, (b"", 0))
        if known != digest or time.monotonic() >= expiry:
            self._cache[await super().authenticate(token)] = digest, time.monotonic() + _CACHE_S
        return token

    async def _refresh(self) -> None:
        while True:
            await asyncio.sleep(_CACHE_S / 2)
            nodes = list(self._cache)
            for start in range(0, len(nodes), _REFRESHED_AT_ONCE):
                expiry = time.monotonic() + _CACHE_S
                found = await self._tokens.get_many(nodes[start : start + _REFRESHED_AT_ONCE])
                self._cache.update({node: (token.digest, expiry) for node, token in found.items()})
