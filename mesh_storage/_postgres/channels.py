"""The channels on which a commit is announced, and the SQL that notifies them.

Any role may listen, so a notification has no payload, and its channel reveals at most eight bits of a checksum.

The writer sends the notification in the same round trip as its commit, but as a separate transaction. Inside a write
transaction, NOTIFY would hold a server-wide lock until the commit has reached the disk, which halves the throughput of
concurrent writers.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from zlib import crc32

from mesh_storage.models.aggregates import AGGREGATES
from mesh_storage.models.table_names import TABLES

type Channels = frozenset[str]

NO_CHANNELS: Channels = frozenset()
_OF_RECEIVERS = [f"mesh_storage_{number}" for number in range(256)]
"""With a single channel, 100 unrelated sends per second cost each idle consumer 4.6% of a core."""
RECEIVERS = "mesh_storage_receivers"
"""The parameter of `send_statement` by which a unit of work's session recognizes a send."""
ALL_RECEIVERS = frozenset(_OF_RECEIVERS)
_CASCADE = "mesh_storage_256"
"""A deletion may cascade to any table with a foreign key."""
LEASES = frozenset({"mesh_storage_257"})
"""A state entry was deleted, which may have released a lease."""
_OF_LIBRARY_TABLES = {
    aggregate.table_name: f"mesh_storage_{number}"
    for number, aggregate in enumerate(AGGREGATES, start=258)
    if aggregate.watched_since
}
HEARTBEATS = frozenset({_OF_LIBRARY_TABLES["mesh_node_state"]})
"""A heartbeat is a change only if its node was lost, which its writer cannot know. Compare this set by identity."""
RESULTS = frozenset({"mesh_storage_511"})
"""A delivery has left a result, or has died. Compare this set by identity."""
ACKNOWLEDGEMENTS = frozenset([*RESULTS])
"""A delivery has ended without a result, for which callers rarely wait. Compare this set by identity."""
_OF_APP_TABLES = [f"mesh_storage_{number}" for number in range(512, 768)]
_QUEUE_TABLES = ("mesh_messages", "mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes")

_NAME = r'(?:"[^"]*"|[\w$]+)'
_WRITE = re.compile(
    rf"\b(insert\s+into|merge\s+into|delete\s+from|(?<!for )(?<!key )(?<!do )update)\s+(?:only\s+)?"
    rf"(?:{_NAME}\.)?({_NAME})"
)


def choose_receiver_channels(receivers: Iterable[str]) -> Channels:
    return frozenset({_OF_RECEIVERS[crc32(receiver.encode()) % len(_OF_RECEIVERS)] for receiver in receivers})


def choose_watch_channels(tables: Iterable[str]) -> Channels:
    """Return the channels that announce the changes of these tables, whose names may have a schema."""
    return frozenset({_CASCADE, *(_choose_table_channel(table.lower()) for table in tables)})


@lru_cache(maxsize=512)
def find_write_channels(sql: str) -> Channels:
    """Return the channels of the tables that a statement writes. A wrong guess only wakes a reader early or late."""
    writes = _WRITE.findall(sql.lower())
    if writes == [("insert into", "mesh_node_state")]:
        return HEARTBEATS
    if all(table in _QUEUE_TABLES for _, table in writes):
        if ("insert into", "mesh_outcomes") in writes:
            return RESULTS
        if ("delete from", "mesh_deliveries") in writes:
            return ACKNOWLEDGEMENTS
    channels: set[str] = set()
    for command, name in writes:
        table = name.strip('"')
        if table in _OF_LIBRARY_TABLES or table not in TABLES:
            channels.add(_choose_table_channel(table))
        if command.startswith("delete") and table == "mesh_state":
            channels |= LEASES
        elif command.startswith("delete") and (table in ("mesh", "nodes") or table not in TABLES):
            channels.add(_CASCADE)
    return frozenset(channels)


@lru_cache(maxsize=512)
def build_notification(channels: Channels, durability: str = "strict") -> bytes:
    """Return one statement that notifies all channels.

    Another application's NOTIFY holds the server-wide lock while its commit waits for a standby. A strict commit has to
    wait for that standby anyway, but a relaxed one gives up its notification.
    """
    names = ",".join(sorted(channels)).encode()
    if len(channels) == 1 and durability == "strict":  # This form needs no plan.
        return b"NOTIFY " + names
    limit = b"" if durability == "strict" else b", set_config('lock_timeout', '100', true)"
    return b"SELECT count(pg_notify(name, ''))%b FROM unnest(CAST('{%b}' AS text[])) AS name" % (limit, names)


def _choose_table_channel(table: str) -> str:
    _, _, name = table.rpartition(".")
    return _OF_LIBRARY_TABLES.get(name) or _OF_APP_TABLES[crc32(name.encode(errors="replace")) % len(_OF_APP_TABLES)]
