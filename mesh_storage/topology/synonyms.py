"""The headers that other tools use for our columns."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import SequenceMatcher

from mesh_storage.topology.columns import COLUMNS, column_of, normalized
from mesh_storage.topology.records import Kind

SYNONYMS: dict[Kind, dict[str, tuple[str, ...]]] = {
    "meshes": {},
    "nodes": {
        "name": (
            "nome nom nombre naam nazwa имя 名称 名前",
            "hostname devicename devicehostname computername machinename servername switchname routername gerätename",
            "sysname systemname assetname vmname 主机名 设备名称",
            "host device node",
            "label",
            "displayname visiblename sharedname caption",
            "fqdn dnsname",
            "server switch router computer machine",
        ),
        "ip_address": (
            (
                "ip ipaddr primaryip primaryipaddress managementip managementipaddress mgmtip mgmtipaddress deviceip "
                "hostip ipaddresshost deviceipdns ansiblehost ipadresse adresseip endereçoip direcciónip indirizzoip "
                "ip地址 ipアドレス"
            ),
            "addresses ipaddresses ips tailscaleips",
            "ipv4 ipv4address primaryip4 primaryipv4",
            "ipv6 ipv6address primaryip6 primaryipv6",
            "interfacesip",
        ),
        "id": ("id", "nodeid"),
        "description": ("notes",),
        "platform": ("platformname", "os", "operatingsystem"),
        "status": ("devicestatus", "devicestatusname", "statusname"),
        "version": ("clientversion",),
    },
    "routes": {
        "source": (
            "sourcenode sourcedevice sourcehost srcdevice sideadevice terminationadevice devicea adevice localdevice",
            "from src fromnode fromdevice nodea node1 device1",
            "sourceid sourcenodeid fromid",
        ),
        "target": (
            (
                "targetnode targetdevice targethost dstdevice destinationdevice sidebdevice terminationbdevice deviceb "
                "bdevice zdevice remotedevice"
            ),
            "to dst dest destination tonode todevice nodeb node2 device2",
            "targetid targetnodeid toid",
        ),
        "direction": ("direction", "type"),
    },
}
"""Groups of equally likely headers, the most likely group first. `id` and `direction` are used but not stored."""
UNDIRECTED_SOURCES = frozenset({"sideadevice", "terminationadevice", "devicea", "adevice", "nodea", "node1", "device1"})
"""The headers of lists of cables, which have no direction."""
ROLES = frozenset({"server", "switch", "router", "computer", "machine"})
"""The synonyms that are more often the role of a device than a header."""
COMMON_VALUES = ROLES | {"host", "device", "node", "label"}
"""The synonyms of `name` that do not prove that a line is a header."""
_RANKS = {
    kind: {
        word: (name, rank)
        for name, groups in columns.items()
        for rank, group in enumerate(groups, 1)
        for word in group.split()
    }
    for kind, columns in SYNONYMS.items()
}
_SIMILARITY = 0.82
_MAX_LENGTH_DIFFERENCE = 2


def recognize_header(kind: Kind, header: str) -> tuple[str, int] | None:
    """Return the column that a header stands for, and the header's rank. Our own names have rank 0."""
    column = column_of(kind, header)
    return (column.name, 0) if column else _RANKS[kind].get(normalized(header))


def find_misspelled(kind: Kind, header: str, present: Iterable[str]) -> str | None:
    """Return the missing column of which an unknown header is probably a misspelling."""
    word = normalized(header)
    for name in sorted(COLUMNS[kind].keys() - {*present, "labels"}):
        known = normalized(name)
        if word[:1] != known[0] or word == known or abs(len(word) - len(known)) > _MAX_LENGTH_DIFFERENCE:
            continue
        has_one_typo = len(word) == len(known) and sum(map(str.__ne__, word, known)) == 1
        if has_one_typo or sorted(word) == sorted(known) or SequenceMatcher(None, word, known).ratio() > _SIMILARITY:
            return name
    return None
