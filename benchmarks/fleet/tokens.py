"""The tokens of docs/long-polling.md. Only service processes import it, because it adds a table to `Base`."""

from __future__ import annotations

import hashlib

from sqlalchemy import ForeignKey
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.models import Base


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
