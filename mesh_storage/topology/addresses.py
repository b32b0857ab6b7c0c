"""Find the address of a node in another tool's cell."""

from __future__ import annotations

import re
from collections.abc import Callable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, cast

from mesh_storage.topology.tables import is_blank

_PLACEHOLDERS = frozenset({"-", "--", "\u2013", "\u2014", "?", "n/a", "na", "none", "null", "unknown", "dhcp", "tbd"})
_PREFIX_LENGTH = re.compile(r"/[\d.]+$")
_DNS_NAME = re.compile(r"(?!(\d+\.){3}[^.]*$)([\w-]{1,63}\.){1,126}[^\W\d][\w-]*\.?")


def parse_address(value: Any) -> IPv4Address | IPv6Address | None:
    """Return the IP address in a value that may have a prefix length, or None."""
    try:
        return ip_address(_PREFIX_LENGTH.sub("", str(value).strip()))
    except ValueError:
        return None


def choose_address(cell: Any) -> Any:
    """Return a cell's address without its prefix length. From a list, choose the first that is not link-local."""
    if isinstance(cell, list):
        items = cast("list[object]", cell)
        usable = (item for item in items if not ((address := parse_address(item)) and address.is_link_local))
        return choose_address(next((item for item in usable if isinstance(item, str)), None))
    if is_blank(cell) or str(cell).lower() in _PLACEHOLDERS:
        return None
    parts = re.findall(r"[^\s,;]+", str(cell).replace(" / ", " "))
    if parts and parts != [str(cell)] and all(map(parse_address, parts)):
        return choose_address(parts)
    return drop_prefix_length(cell)


def drop_prefix_length(cell: Any) -> Any:
    """Return an IP address without its prefix length, and any other value unchanged."""
    return str(cell).strip().partition("/")[0] if "/" in str(cell) and parse_address(cell) else cell


def is_host(value: Any) -> bool:
    """Return whether a value is an IP address or a DNS name with a domain."""
    return bool(parse_address(value) or _DNS_NAME.fullmatch(str(value)))


def has_addresses(cells: list[Any], is_address: Callable[[Any], object] = parse_address) -> bool:
    """Return whether at least half of the filled cells contain an address."""
    values = [*filter(None, map(choose_address, cells))]
    return bool(values) and 2 * sum(bool(is_address(value)) for value in values) >= len(values)
