"""The repository methods whose concurrent direct calls are batched. `aio/_queue/long_polls.py` binds `claim` itself."""

from __future__ import annotations

from typing import Any

from mesh_storage._batched_reads import entry_reads, model_reads
from mesh_storage._batching import Bind
from mesh_storage._kv.batching import bind_merge_node_state, bind_put_node_state, bind_put_state
from mesh_storage._kv.sql import ROUTING_TABLE, RUNTIME_CONFIG, STATE
from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.session.session_class import SessionFactory
from mesh_storage._nodes.heartbeat_sql import NODE_STATES
from mesh_storage._queue.batched_messages import bind_send, bind_store
from mesh_storage._queue.batching import bind_ack, bind_nack
from mesh_storage._queue.sql.claim import MESSAGES
from mesh_storage.models import Mesh, Node, Route

_OF_RUNTIME_TABLES: dict[str, dict[str, Bind]] = {
    "messages": {
        "store": bind_store,
        "send": bind_send,
        "ack": bind_ack,
        "nack": bind_nack,
        **entry_reads("messages", MESSAGES),
    },
    "node_states": {
        "put": bind_put_node_state,
        "merge": bind_merge_node_state,
        **entry_reads("node_states", NODE_STATES),
    },
    "state": {"put": bind_put_state, **entry_reads("state", STATE)},
    "routing_table": entry_reads("routing_table", ROUTING_TABLE),
    "runtime_config": entry_reads("runtime_config", RUNTIME_CONFIG),
}
_MODELS: dict[str, Any] = {"meshes": Mesh, "nodes": Node, "routes": Route}


class BatchedMethods(dict[str | ModelInfo[Any], dict[str, Bind]]):
    """Maps a repository's name, or the `ModelInfo` of a mapped class, to the repository's batched methods by name."""

    def __init__(self, sessions: SessionFactory) -> None:
        super().__init__(_OF_RUNTIME_TABLES.items())
        self._sessions = sessions

    def __missing__(self, repository: str | ModelInfo[Any]) -> dict[str, Bind]:
        methods: dict[str, Bind] = {}
        if not isinstance(repository, str):
            methods = model_reads(repository.table.name, repository, self._sessions)
        elif repository in _MODELS:
            methods = model_reads(repository, model_of(_MODELS[repository]), self._sessions)
        return self.setdefault(repository, methods)
