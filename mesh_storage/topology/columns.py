"""The columns of topology files: their names here and in other tools, their defaults, and the conversion of values."""

import json
import re
from collections.abc import Callable, Iterable
from decimal import Decimal
from difflib import SequenceMatcher
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from typing import Any, NamedTuple, cast

import sqlalchemy as sa

from mesh_storage._mapping import validation
from mesh_storage._mapping.validation import check_labels
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Mesh, Node, Route
from mesh_storage.models.base import as_status
from mesh_storage.models.inspection import LABELS, LIBRARY_OBJECTS
from mesh_storage.topology.records import ENDS, Kind, is_blank

SINGULAR = {"meshes": "mesh", "nodes": "node", "routes": "route"}
DIRECTIONS = {"undirected": True, "mutual": True, "bidirectional": True, "directed": False}
_FLAGS = {
    **dict.fromkeys(("true", "t", "yes", "y", "1", "1.0", "wahr", "vrai", "verdadero"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0", "0.0", "falsch", "faux", "falso"), False),
}
_NUMBER = re.compile(r"[+-]?(\d+[.,]?\d*|[.,]\d+)([eE][+-]?\d{1,4})?", re.ASCII)
_GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}([.,' \xa0\u202f])\d{3}(?:\1\d{3})*(?:(?!\1)[.,]\d+)?", re.ASCII)
_AMBIGUOUS = re.compile(r"[+-]?[1-9]\d{0,2}([.,])\d{3}", re.ASCII)
"""Matches a number such as 1,250, in which the mark can separate either thousands or decimals."""
_MAX_NUMBER_LENGTH = 1000
_NOT_ATTRIBUTES = {"created", "updated", "version", "mesh_id", "source_node_id", "target_node_id", LABELS}
"""The table columns that each database assigns itself, or that `COLUMNS` represents in another form."""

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

_PLACEHOLDERS = frozenset({"-", "--", "\u2013", "\u2014", "?", "n/a", "na", "none", "null", "unknown", "dhcp", "tbd"})
_PREFIX_LENGTH = re.compile(r"/[\d.]+$")
_BEFORE_MASK = re.compile(r"(?<=[\da-fA-F:])(?:[\s,;/]+(?=(?:255|0)(?:\.\d+){3})|\s*/\s*(?=\d{1,3}(?![\w.:])))")
"""Matches what separates an address from its mask, wildcard mask or prefix length."""
_ADDRESS_WORDS = (re.compile(r"[\d.]{7,}(?:/[\d.]+)?"), re.compile(r"[\da-fA-F:]{7,}(?:/\d+)?"))
_DNS_NAME = re.compile(r"(?!(\d+\.){3}[^.]*$)([\w-]{1,63}\.){1,126}[^\W\d][\w-]*\.?")


class Column(NamedTuple):
    """One column of a file."""

    name: str
    stored_name: str
    """The name of the table column, which a header may use as well."""
    kind: type
    default: Any
    is_required: bool
    is_nullable: bool
    check: Callable[[Any], Any]

    def convert(self, value: Any, decimal_mark: str = ".") -> Any:
        """Convert a value from a file to the attribute's type, and validate it.

        Raises:
            InvalidInputError: The value is invalid.
        """
        if self.kind is dict:
            return self.check(value)
        if value is None and self.is_nullable:
            return None
        if value is None:
            raise InvalidInputError("a value is required")
        if self.kind is str:
            if type(value) in (int, float, Decimal):
                value = str(value)
            return self.check(as_status(value) if self.name == "status" and isinstance(value, str) else value)
        if self.kind is bool:
            word = str(value).strip().lower()
            if (flag := _FLAGS.get(word, DIRECTIONS.get(word) if self.name == "bidirectional" else None)) is None:
                raise InvalidInputError(f"{quoted(value)} is neither true nor false")
            return flag
        number = self.parse_number(value, decimal_mark)
        if self.kind is int and number != number.to_integral_value():
            raise InvalidInputError(f"{quoted(value)} is not a whole number")
        return self.check(self.kind(number))

    def parse_number(self, value: Any, decimal_mark: str = ".") -> Decimal:
        """Read a number without validating its range."""
        if isinstance(value, Decimal) and value.is_finite() and abs(value.adjusted()) < _MAX_NUMBER_LENGTH:
            return value
        if not isinstance(value, str):
            decimal_mark = "."
        elif self.kind is int:
            decimal_mark = ""  # A cost of 1.000 is more likely to mean 1000 than 1.
        return _number(str(value).strip(), decimal_mark)


def quoted(value: object) -> str:
    """Return a value for a message, shortened if necessary."""
    text = str(value)
    return repr(text if len(text) <= 255 else f"{text[:40]}...")  # noqa: PLR2004 - the length of a name


def decimal_mark_of(text: str) -> str | None:
    """Return the decimal mark that a number certainly uses, if any."""
    if len(text) > _MAX_NUMBER_LENGTH or _AMBIGUOUS.fullmatch(text) or not _NUMBER.fullmatch(text):
        return None
    return "," if "," in text else "." if "." in text else None


def _number(text: str, decimal_mark: str) -> Decimal:
    plain = text
    if len(text) <= _MAX_NUMBER_LENGTH and not text.isdecimal():
        if (ambiguous := _AMBIGUOUS.fullmatch(text)) and ambiguous[1] != decimal_mark:
            raise InvalidInputError(
                f"{quoted(text)} is ambiguous, because {ambiguous[1]!r} may separate thousands or decimals; remove a "
                "thousands separator, or add a fourth decimal digit"
            )
        if not ambiguous and (grouped := _GROUPED.fullmatch(text)):
            plain = text.replace(grouped[1], "")
    if len(text) > _MAX_NUMBER_LENGTH or not _NUMBER.fullmatch(plain):
        raise InvalidInputError(f"{quoted(text)} is not a number")
    return Decimal(plain.replace(",", "."))


def _column(name: str, column: sa.Column[Any], stored_name: str | None = None) -> Column:
    default: Any = getattr(column.default, "arg", None)
    return Column(
        name,
        stored_name or column.name,
        column.type.python_type,
        default,
        not column.nullable and default is None,
        bool(column.nullable),
        validation.of_column(name, column).one,
    )


def _attributes(model: Any, *first: str) -> dict[str, Column]:
    """Return the model's exported attributes. Those in `first` come first, and the others follow in table order."""
    columns = model.__mapper__.columns
    exported = [
        name
        for name, column in columns.items()
        if column in LIBRARY_OBJECTS and not column.primary_key and column.name not in _NOT_ATTRIBUTES
    ]
    return {name: _column(name, columns[name]) for name in (*first, *exported)}


def _references(model: Any, *names: str) -> dict[str, Column]:
    """Return columns that contain the name of a mesh, which is optional, or the name of a node."""
    columns = {name: _column(name, model.__mapper__.columns["name"], f"{name}_name") for name in names}
    return {
        name: column._replace(is_required=model is Node, is_nullable=model is Mesh) for name, column in columns.items()
    }


def _parse_labels(value: Any) -> dict[str, str]:
    try:
        labels = json.loads(value) if isinstance(value, str) else value
    except ValueError, RecursionError:
        raise InvalidInputError('the labels must be a JSON object, such as {"site": "ams"}') from None
    return {} if labels is None else check_labels("labels", labels)


def is_labels(value: Any) -> bool:
    """Return whether a cell has labels as an export writes them."""
    try:
        _parse_labels(value)
    except InvalidInputError:
        return False
    return True


_LABELS = Column("labels", "mesh_labels", dict, None, is_required=False, is_nullable=False, check=_parse_labels)
ATTRIBUTES: dict[Kind, dict[str, Column]] = {
    "meshes": _attributes(Mesh),
    "nodes": _attributes(Node, "name", "ip_address", "port", "status"),
    "routes": _attributes(Route),
}
"""The columns that are attributes of the models."""
COLUMNS: dict[Kind, dict[str, Column]] = {
    "meshes": ATTRIBUTES["meshes"],
    "nodes": ATTRIBUTES["nodes"] | _references(Mesh, "mesh") | {"labels": _LABELS},
    "routes": _references(Node, "source", "target")
    | ATTRIBUTES["routes"]
    | _references(Mesh, "source_mesh", "target_mesh"),
}
NUMERIC = {name for columns in COLUMNS.values() for name, column in columns.items() if column.kind in (int, Decimal)}


def normalized(header: str) -> str:
    """Reduce a header such as `IP Address` or `Latency (ms)` to lowercase letters and digits."""
    return "".join(filter(str.isalnum, header.lower()))


_BY_HEADER = {
    kind: {normalized(name): column for column in columns.values() for name in (column.stored_name, column.name)}
    for kind, columns in COLUMNS.items()
}


def column_of(kind: Kind, header: str) -> Column | None:
    """Return the column that a header names, if any."""
    return _BY_HEADER[kind].get(normalized(header))


def list_examples(names: list[str], limit: int = 3) -> str:
    """Return the first names for a message, and the number of the others."""
    shown = ", ".join(map(quoted, names[:limit]))
    return f"{shown} and {len(names) - limit:,} more" if len(names) > limit else shown


def count_rows(number: int, kind: Kind) -> str:
    """Return a phrase such as `1 node` or `2 routes`."""
    return f"{number:,} {kind if number != 1 else SINGULAR[kind]}"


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
        has_one_typo = len(word) == len(known) and sum(map(str.__ne__, word, known, strict=True)) == 1
        if has_one_typo or sorted(word) == sorted(known) or SequenceMatcher(None, word, known).ratio() > _SIMILARITY:
            return name
    return None


def is_network(value: Any) -> bool:
    """Return whether a value such as `10.0.0.0/8` names a network, and not one of its hosts."""
    if "/" not in str(value):
        return False
    try:
        interface = ip_interface(str(value).strip())
    except ValueError:
        return False
    # A point-to-point link, such as a /31, gives its first address to a host.
    return interface.ip == interface.network.network_address and interface.network.num_addresses > len(ENDS)


def parse_address(value: Any) -> IPv4Address | IPv6Address | None:
    """Return the IP address of a host in a value that may have a prefix length, or None."""
    if is_network(value):
        return None
    try:
        return ip_address(_PREFIX_LENGTH.sub("", str(value).strip()))
    except ValueError:
        return None


def _attach_masks(value: Any) -> str:
    """Rewrite `10.0.0.0 255.0.0.0` as `10.0.0.0/255.0.0.0`, so that the mask is not read as a second address."""
    return _BEFORE_MASK.sub("/", str(value))


def choose_address(cell: Any) -> Any:
    """Return a cell's address without its prefix length. From a list, choose the first that is not link-local."""
    if isinstance(cell, list):
        items = sorted(cast("list[object]", cell), key=lambda item: is_network(_attach_masks(item)))
        usable = (item for item in items if not ((address := parse_address(item)) and address.is_link_local))
        return choose_address(next((item for item in usable if isinstance(item, str)), None))
    if is_blank(cell) or str(cell).lower() in _PLACEHOLDERS:
        return None
    text = _attach_masks(cell)
    if is_network(text):
        return text
    parts = re.findall(r"[^\s,;]+", text.replace(" / ", " "))
    if parts and parts != [str(cell)] and all(map(parse_address, parts)):
        return choose_address(parts)
    return drop_prefix_length(cell)


def drop_prefix_length(cell: Any) -> Any:
    """Return an IP address without its prefix length, and any other value unchanged."""
    return str(cell).strip().partition("/")[0] if "/" in str(cell) and parse_address(cell) else cell


def is_host(value: Any) -> bool:
    """Return whether a value is an IP address or a DNS name with a domain."""
    return bool(parse_address(value) or _DNS_NAME.fullmatch(str(value)))


def mentions_address(value: Any) -> bool:
    """Return whether a host's address is anywhere in a value, such as a URL or a nested object."""
    words = [word.strip(".") for pattern in _ADDRESS_WORDS for word in pattern.findall(_attach_masks(value))]
    # A mask is in the reserved range, and a network without a prefix length usually ends with a zero.
    return any(address.packed[-1] and not address.is_reserved for address in filter(None, map(parse_address, words)))


def has_addresses(cells: list[Any], is_address: Callable[[Any], object] = parse_address) -> bool:
    """Return whether at least half of the filled cells contain an address."""
    values = [*filter(None, map(choose_address, cells))]
    return bool(values) and 2 * sum(bool(is_address(value)) for value in values) >= len(values)
