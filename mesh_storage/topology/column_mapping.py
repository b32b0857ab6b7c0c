"""The import policy: which header supplies which column, and which columns are guesses.

docs/importing.md states the policy. The other modules only apply these decisions, and
tests/topology/headers.toml freezes their results.
"""

import re
from collections import defaultdict
from itertools import takewhile

from mesh_storage.topology.columns import (
    COLUMNS,
    COMMON_VALUES,
    DIRECTIONS,
    ROLES,
    SYNONYMS,
    choose_address,
    column_of,
    find_misspelled,
    has_addresses,
    is_host,
    is_labels,
    list_examples,
    mentions_address,
    normalized,
    parse_address,
    quoted,
    recognize_header,
)
from mesh_storage.topology.grids import find_column
from mesh_storage.topology.records import (
    CONVERT,
    ENDS,
    FURTHER_LABEL,
    GENERATED_ID,
    HEADER,
    LENIENT,
    Kind,
    Layout,
    Options,
    Problem,
    RefusalError,
    Remedy,
    Row,
    Table,
    choose_column,
    is_blank,
    show_option,
)

_REQUIRED = frozenset({"name", "ip_address", "source", "target"})
_MAYBE_ADDRESS = re.compile(r"^ip|ip(v?[46])?\d?$|addr|^host(name)?$|^mgmt|^management")
_OTHER_ADDRESS = re.compile(r"gateway|gw|mask|subnet|network|dns|ntp|peer|neighbor|remote|proxy|nexthop|localaddresses")
_VERSION = re.compile(r"version|firmware")
_NO_ADDRESS = re.compile(rf"range|pool|prefix|block|scope|broadcast|(start|end)(ip|addr|$)|{_VERSION.pattern}")
"""Matches the headers of ranges and version numbers, whose values may look like addresses."""
_MAYBE_OWN = re.compile(r"network|(back|front)[ _-]?end|loopback.*|dns[ _-]?name")
"""Matches the words that prevent a guess, although the addresses under them may belong to the rows."""
_ADDRESS_HINT = re.compile(r"\d\.\d+\.\d+\.\d|\w\.[^\W\d]|:[\da-fA-F]*:")
_DNS_HEADER = re.compile(r"fqdn|(dns|host)name")
_SECOND_ADDRESS = re.compile(r"bmc|ipmi|^ilo|drac|oob|^old|old$|^prev|former|backup")
_OTHER_SUBJECT = re.compile(r"^(vm|guest|virtualmachine|instance|container|pod)(name)?$|^neighbou?r(?!s|count)")
_MAYBE_SUBJECT = re.compile(
    r"(service|workload|app|application|database|db|job|process|website|vhost|jail|lxc|ct|vps|server|machine|computer"
    r"|interface|iface|intf|if|nic)(name)?|vmid"
)
"""Matches what runs on a device or is part of it, and may have its own address."""
_PART = re.compile(r"(interface|iface|intf|if|nic)(name)?")
_ATTRIBUTE = re.compile(
    r"(device|host|node|server|asset|hardware)?"
    r"(site|location|region|zone|area|country|city|campus|branch|office|building|floor|room|closet|datacent(er|re)|dc"
    r"|pop|facility|rack|cabinet|row|position|role|type|kind|class|category|function|purpose|tier|group|cluster|pool"
    r"|env|environment|stage|state|priority|vendor|manufacturer|make|brand|model|firmware|serial|sn|asset|(service)?tag"
    r"|uuid|mac(address)?|tenant|customer|company|org|organi[sz]ation|department|dept|team|project|account|owner|contact"
    r"|provider|domain|network|subnet|vlan|vrf|comment|note|date|timestamp|created|updated|lastseen)"
    r"(s|name|id|code|number|no|group)?"
)
"""Matches a familiar property of a device, which is neither what a row describes nor the end of a link."""
_MAYBE_NAME = re.compile(r"(?!user|login|first|last|full|file|parent).*(name|label)|title|text|(device|host|asset)id")
_OTHER_WORD = re.compile(r"ports|port\d+|parts?|posts?|stats|states|cast")
"""Matches the words that resemble one of our columns, but have their own meaning."""
_OTHER_END = re.compile(
    r"^(remote|peer|neighbo|connect(ed|s)to|cable|side|termination|local(int|port)|[abz](end|side)|end[abz]$)"
)
_PORT_OWNER = re.compile(
    r"((?!is|has).*switch|sw|(patch)?panel|uplink|connect(ed|s)to|neighbou?r)"
    r"(device|(host)?name|id|no|number|ip|(ip)?address)?"
)
"""Matches the device that a node is plugged into."""
_UPLINKS = ("switch", "router")
_HOST_HEADERS = ("host", "hostname", "address")
_OTHER_UNIT = re.compile("bandwidth[kgt]?bps|latency[nuµμ]?s")
_EXPORTED = {
    "meshes": {*COLUMNS["meshes"]},
    "nodes": {"name", "ip_address", "region_id", "public_key"},
    "routes": COLUMNS["routes"].keys() - {"source_mesh", "target_mesh"},
}
"""The columns by which an export is recognized."""
_MAX_LISTED = 40


class ColumnMapping:
    """The meaning of the headers of one table."""

    def __init__(self, source: str, table: Table, options: Options) -> None:
        self._source = source
        self._table = table
        self.is_lenient = options.is_lenient
        self._is_graphml = table.layout is Layout.GRAPHML
        self.fallbacks: dict[str, list[str]] = {"name": [], "ip_address": []}
        """The headers to try if a row has no value under the column's own header."""
        self.may_use_id_as_address = False
        """Whether the key of a JSON object or the id of a GraphML node is the last fallback for the address."""
        self.labels = {
            key: header
            for key, wanted in options.labels.items()
            if table.kind == "nodes" and (header := self._find_header(wanted))
        }
        """The header of each label."""
        self.chosen = {
            name: header
            for name, wanted in options.columns.items()
            if table.kind != "meshes" and name in {*COLUMNS[table.kind], *SYNONYMS[table.kind]}
            if wanted and (header := self._find_header(wanted))
        }
        self._disabled = {name for name, wanted in options.columns.items() if not wanted}
        self.headers = dict(self.chosen)
        """The header of each column."""
        self.candidates = self._rank_headers()
        self._own = {column.name for header in table.samples if (column := column_of(table.kind, header))}
        self.is_export = self._own >= _EXPORTED[table.kind]
        is_exact = table.layout is Layout.PLAIN and table.samples.keys() <= COLUMNS[table.kind].keys()
        self.clears_values = self.is_export or is_exact
        """Whether an empty cell sets the default. In another tool's file, it means that the value is unknown."""
        present = {*self.chosen, *self._disabled, *(_REQUIRED & self.candidates.keys())}
        if table.is_grid:  # In other formats, only some of the items may have the misspelled key.
            present |= self._own
        self._misspelled = {
            header: name
            for header in self._list_unused()
            if not _is_familiar(table.kind, header) and (name := find_misspelled(table.kind, header, present))
            if not self._has_other_meaning(name, header)
        }
        has_own_keys = self._own >= ({*ENDS} if table.kind == "routes" else {"name"})
        self._is_ours = table.layout in (Layout.PLAIN, Layout.GRAPHML) and self._has_own_headers(has_keys=has_own_keys)
        synonyms = self.candidates.keys() - (table.samples if self._is_graphml else self._own)
        extends_ours = has_own_keys and table.layout is Layout.PLAIN
        self.guessed = synonyms if self._is_ours or extends_ours or self._is_graphml else set[str]()
        """The columns that may fill in a new row, but not change a stored one."""
        for name, headers in self.candidates.items():
            self._choose(name, [header for header in headers if self._is_plausible(name, header)])
        if table.kind == "nodes":
            self._guess_address()
            self._add_fallbacks()
            self._check_name()
            self._check_port()

    def _find_header(self, wanted: str) -> str | None:
        if wanted in self._table.samples:
            return wanted
        return next((header for header in self._table.samples if normalized(header) == normalized(wanted)), None)

    def _list_unused(self) -> list[str]:
        used = {*self.headers.values(), *self.labels.values(), *self.fallbacks["name"], *self.fallbacks["ip_address"]}
        return [header for header in self._table.samples if header not in used]

    def _rank_headers(self) -> dict[str, list[str]]:
        """Return the most likely headers for each column that the caller has not chosen."""
        samples = self._table.samples
        ranked = defaultdict[str, dict[int, list[str]]](dict)
        for header in samples:
            first = header.removesuffix(" (2)")
            if match := recognize_header(self._table.kind, first if first in samples else header):
                name, rank = match
                is_free = name == "id" or header not in self.chosen.values()
                if is_free and name not in {*self.chosen, *self._disabled}:
                    ranked[name].setdefault(rank, []).append(header)
        return {name: by_rank[min(by_rank)] for name, by_rank in ranked.items()}

    def _has_own_headers(self, *, has_keys: bool) -> bool:
        """Return whether the required columns are spelled as in an export, or at least half the headers are known."""
        headers = self._table.samples.keys() - self._misspelled.keys()
        is_exact = headers >= ({*ENDS} if self._table.kind == "routes" else {"name", "ip_address"})
        if self._is_graphml or not has_keys:
            return is_exact or (headers <= COLUMNS[self._table.kind].keys() and (has_keys or not self._is_graphml))
        has_address_synonym = "ip_address" in self.candidates.keys() - self._own
        return is_exact or 2 * len(self._own) >= len(headers) + has_address_synonym

    def _is_inventory(self) -> bool:
        """Return whether another tool has probably written the table, even if most of its headers are also ours."""
        if "ip_address" not in self.headers:
            return self.headers.keys() == {"id", "name"}
        has_other_columns = len(self._table.samples) > len(self._own) + len(self._misspelled)
        return has_other_columns and self.headers["ip_address"].lower() != "ip_address"

    def _is_plausible(self, name: str, header: str) -> bool:
        values = self._table.samples[header]
        if name == "labels":  # Neo4j and others have a column of this name with another meaning.
            if self.is_export:  # In an export, a damaged cell is an error.
                has_labels = not values or any(str(value).startswith("{") for value in values)
            else:
                has_labels = self._is_ours and any(map(is_labels, values))
            return has_labels and header not in self.labels.values()
        if name == "direction":
            return any(str(value).strip().lower() in DIRECTIONS for value in values)
        if self._has_other_meaning(name, header):
            return False
        if self._is_graphml:  # Other programs write attributes such as `Version` with other meanings.
            return header == name != "id" or (name in self.guessed and name in {"ip_address", *self._own} & _REQUIRED)
        return name in {"id", *self._own} or not self._own >= {"name", "ip_address"}

    def _has_other_meaning(self, name: str, header: str) -> bool:
        """Return whether a column has only values of another kind, such as a monitor's codes or a switch's ports."""
        values = self._table.samples[header]
        if not values or self.is_export:
            return False
        if name == "status":  # 0 means "enabled" in Zabbix, and "down" in LibreNMS.
            return all(isinstance(value, bool) or re.fullmatch(r"\s*-?[\d.]+\s*", str(value)) for value in values)
        return name == "port" and not self.clears_values and all(str(value)[0].isalpha() for value in values)

    def _choose(self, name: str, headers: list[str]) -> None:
        filled = [header for header in headers if self._table.samples[header]] or headers
        if name == "name":  # Next to `device_name`, the IP addresses under `hostname` are what a tool connects to.
            filled = [header for header in filled if not self._has_host_addresses(header)] or filled
        if len(filled) <= 1 or not (self._table.samples[filled[0]] or name in self._own):
            self.headers.update((name, header) for header in filled[:1])
        elif not (self._is_ours and name in self.guessed):
            count = "several" if filled[2:] else "two"
            cause = f"the file has {count} columns for {name}: {list_examples(filled, _MAX_LISTED)}"
            raise self._ask(name, cause, filled)

    def _ask(self, name: str, cause: str, headers: list[str]) -> RefusalError:
        """Return the refusal of a table in which one of several headers must be chosen, the most likely one first."""
        options = tuple(choose_column(name, header) for header in headers[:_MAX_LISTED])
        message = f"{cause}; pass {' or '.join(map(show_option, options))}"
        return RefusalError(self._source, [Problem(f"{HEADER} of {self._source}", name, message, options)])

    def _check_name(self) -> None:
        """Ask for the name if the rows may describe something else than the node that a header like `Host` names."""
        samples = self._table.samples
        declares_nodes = self._table.layout not in (Layout.PLAIN, Layout.INVENTORY)
        if declares_nodes or "name" in {*self._own, *self.chosen, *self._disabled}:
            return
        name = self.headers.get("name", "")
        has_address = "ip_address" in self.headers
        others = [
            header for header in samples if header not in self.headers.values() and not _has_flags(samples[header])
        ]
        ends = [header for header in others if _OTHER_END.search(normalized(header))]
        rivals = [header for header in others if _OTHER_SUBJECT.search(normalized(header))]
        unknown = [
            header
            for header in others
            if not (recognize_header("nodes", header) or _ATTRIBUTE.fullmatch(normalized(header)))
        ]
        if not (name and has_address):
            rivals += ends
        if not (name or has_address) and "id" in self.headers and _has_flags(samples[self.headers["id"]]):
            may_link = self._table.is_response and len(unknown) >= len(ENDS)  # APIs also number links.
            rivals += [header for header in unknown if may_link or find_column("routes", header) in ENDS]
        is_gephi = normalized(name) == "label" and "id" in self.headers
        if normalized(name) in COMMON_VALUES and not is_gephi:
            unused = self._list_unused()
            subjects = [header for header in unused if _MAYBE_SUBJECT.fullmatch(normalized(header))]
            before = {header for header in takewhile(name.__ne__, samples) if _has_names(samples[header])}
            rivals += [header for header in subjects if header in before]
            if normalized(name) in _UPLINKS and has_address:  # In a list of cameras, the address is the camera's.
                rivals += [header for header in unknown if header in before and header in unused]
            if repeats := len({*map(str, samples[name])}) < len(samples[name]):
                rivals += subjects + ends if has_address else unused
            if subjects or ends or repeats or before.intersection(unknown, unused):
                self.guessed |= self.headers.keys() - self.chosen.keys()
        if rivals:
            raise self._ask_for_subject(name, rivals[0], may_link=not name or rivals[0] in ends)

    def _ask_for_subject(self, name: str, rival: str, *, may_link: bool) -> RefusalError:
        shown = " and ".join(quoted(header) for header in (name, rival) if header)
        cause = f"it is unclear what a row with {shown} describes"
        if may_link:
            remedy = "pass --column name=HEADER for nodes, or --column source=HEADER --column target=HEADER for routes"
            return RefusalError(self._source, [Problem(f"{HEADER} of {self._source}", "", f"{cause}; {remedy}")])
        word = normalized(rival)
        is_guest = _OTHER_SUBJECT.search(word) or _MAYBE_SUBJECT.fullmatch(word)
        is_connected = normalized(name) in _UPLINKS and _has_names(self._table.samples[rival])
        is_subject = (is_guest or is_connected) and not _PART.fullmatch(word)
        return self._ask("name", cause, [rival, name] if is_subject else [name, rival])

    def _check_port(self) -> None:
        """Ask whether `Port` is the TCP port if another header, such as `Switch`, suggests a physical one."""
        samples = self._table.samples
        port = self.headers.get("port", "")
        if self.is_export or "port" in self.chosen or not (port and samples[port]):
            return
        for header in samples:
            if header not in self.headers.values() and _PORT_OWNER.fullmatch(normalized(header)):
                cause = f"next to {quoted(header)}, {quoted(port)} may be a physical port instead of the TCP port"
                raise self._ask("port", cause, ["", port])

    def _guess_address(self) -> None:
        """Recognize a header such as `public_ip` or `Address` if most of its values are addresses."""
        if "ip_address" in {*self.headers, *self._disabled, *self._misspelled.values()}:
            return
        unused = self._list_unused()
        headers = [
            header
            for header in unused
            if _MAYBE_ADDRESS.search(normalized(header)) and is_own_address(header)
            if has_addresses(self._table.samples[header])
        ] or [header for header in unused if self._has_hosts(header) and not self._is_graphml]
        if headers:
            self.guessed.add("ip_address")
            self._choose("ip_address", headers)
        elif self._table.layout is Layout.KEYED and any(map(self._has_hosts, self.candidates.get("name", ()))):
            self.headers["ip_address"] = self.headers.pop("name")  # The key is the name, as in Nornir's inventory.
        elif "name" not in self.chosen and has_addresses(self._table.samples.get(self.headers.get("name", ""), [])):
            self._prefer_other_name()

    def _prefer_other_name(self) -> None:
        """Take the name from another header if `hostname` has IP addresses, as it does next to LibreNMS's `sysName`."""
        header = self.headers["name"]
        others = [
            other
            for other in self._list_unused()
            if find_column("nodes", other) == "name" and self._may_name_rows(other)
            if self._table.samples[other] and not has_addresses(self._table.samples[other])
        ]
        if others and self._has_hosts(header):
            self.headers |= {"name": others[0], "ip_address": header}
            self.guessed.add("ip_address")

    def _may_name_rows(self, header: str) -> bool:
        """Return False for a header such as `Switch`, which may name another device. OpenSSH's `Host` is an alias."""
        word = normalized(header)
        return word not in COMMON_VALUES or (word in ("host", "device") and _has_names(self._table.samples[header]))

    def _has_hosts(self, header: str) -> bool:
        return normalized(header) in _HOST_HEADERS and has_addresses(self._table.samples[header], is_host)

    def _has_host_addresses(self, header: str) -> bool:
        values = self._table.samples[header]
        return normalized(header) in _HOST_HEADERS and has_addresses(values) and all(map(is_host, values))

    def is_address_as_name(self, name: str) -> bool:
        """Return whether a node's name is also its address. Under a header such as `Name`, a dot proves nothing."""
        is_host_header = normalized(self.headers.get("name", "")) in (*_HOST_HEADERS, "fqdn", "dnsname")
        return is_host(name) if is_host_header else bool(parse_address(name))

    def _add_fallbacks(self) -> None:
        unused = self._list_unused()
        if "name" not in self._disabled and (self._is_graphml or self.is_lenient or not self._is_ours):
            self.fallbacks["name"] = [header for header in unused if normalized(header) == "label"]
        has_own_address = self._is_ours and "ip_address" in self._own and not self._is_inventory()
        if "ip_address" not in {*self.chosen, *self._disabled} and not has_own_address:
            self.may_use_id_as_address = True
            matches = [(match, header) for header in unused if (match := recognize_header("nodes", header))]
            headers = [header for (name, _), header in sorted(matches) if name == "ip_address"]
            # The id of a NetJSON node is usually its main address.
            self.fallbacks["ip_address"] = headers + [
                header
                for header in (self.headers.get("id", ""), "local_addresses")
                if any(parse_address(choose_address(value)) for value in self._table.samples.get(header, ()))
            ]

    def describe(self) -> str | None:
        """Describe the mapping, unless all headers are our own column names."""
        shown = {name: headers[0] for name, headers in self.fallbacks.items() if headers} | self.headers
        shown |= {f"label {key}": header for key, header in self.labels.items()}
        if all(name == header for name, header in shown.items()):
            return None
        pairs = ", ".join(f"{quoted(header)} as {name}" for name, header in shown.items())
        return f"{self._source}: read {pairs}"

    def find_use(self, header: str, row: Row) -> str | None:
        """Return the column that a row's cell would supply, if any."""
        uses = {used: name for name, used in self.headers.items()} | dict.fromkeys(self.labels.values(), "labels")
        for name, headers in self.fallbacks.items():
            if header in headers and is_blank(row.cells.get(self.headers.get(name, ""))):
                return name
        return uses.get(header)

    def list_guessed_headers(self) -> dict[str, str]:
        """Return the headers that confirm the guesses if the caller chooses them."""
        names = self.guessed if self.fallbacks["ip_address"] else {*self.guessed, "ip_address"}
        headers = {name: header for name, header in self.headers.items() if name in names and name not in self.chosen}
        return {"bidirectional" if name == "direction" else name: header for name, header in headers.items()}

    def find_unused_name(self) -> str | None:
        """Return an ignored header, or that of the ids, which gives each row a unique name."""
        samples = self._table.samples
        if "name" in {*self.chosen, *self._disabled}:
            return None
        headers = [*self._list_unused(), *self.fallbacks["name"], *filter(None, [self.headers.get("id")])]
        row_count = max(map(len, samples.values()), default=0)
        for header in sorted(headers, key=lambda header: find_column("nodes", header) != "name"):
            values = samples[header]
            is_generated = any(GENERATED_ID.fullmatch(str(value)) for value in values)
            if self._may_be_name(header) and len(values) == row_count and _has_names(values) and not is_generated:
                return header
        return None

    def _may_be_name(self, header: str) -> bool:
        word = normalized(header)
        if recognize_header("nodes", header):
            return find_column("nodes", header) in ("name", "id") and word not in ROLES
        if (
            header == FURTHER_LABEL
            or _PART.fullmatch(word)
            or (_ATTRIBUTE.fullmatch(word) and word not in ("asset", "assetid"))
        ):
            return False
        # A table usually starts with what its rows describe, as in `Camera` or `Tower ID`.
        is_first = self._table.is_grid and header == next(iter(self._table.samples))
        return bool(_MAYBE_NAME.fullmatch(word)) or (is_first and ("name" not in self.headers or word.endswith("id")))

    def advise_address(self) -> Remedy | None:
        """Return the remedy for missing addresses, if the table has none, but an ignored column seems to."""
        samples = self._table.samples
        if self._table.kind != "nodes" or "ip_address" in self._disabled:
            return None
        if any(map(choose_address, samples.get(self.headers.get("ip_address", ""), ()))):
            return None
        headers = [header for header in self._list_unused() if self._may_have_addresses(header)]
        if not headers:
            return None
        use_names = choose_column("ip_address") if self._table.is_graph else LENIENT
        otherwise = f"{use_names} uses the names instead"
        readable = [header for header in headers if any(is_host(choose_address(value)) for value in samples[header])]
        if not readable:
            return Remedy(f"{quoted(headers[0])} has addresses among other text; give them a column; {otherwise}")
        own = [header for header in readable if may_be_own_address(header)]
        options = [choose_column("ip_address", header) for header in (own or readable)[:_MAX_LISTED]]
        text = f"{' or '.join(map(show_option, options))} supplies one, and {otherwise}"
        if own:
            return Remedy(text, (options[0],))
        # A gateway that differs in each row may be what the rows describe, so neither choice is safe to advise.
        is_unclear = any(len(samples[header]) > 1 and _has_names(samples[header]) for header in readable)
        return Remedy(text, () if is_unclear else (use_names,))

    def _may_have_addresses(self, header: str) -> bool:
        word = normalized(header)
        values = [value for value in self._table.samples[header] if choose_address(value) or mentions_address(value)]
        # Unless the import asks, a graph gets its names as addresses, so even `loopback_prefix` must count there.
        unrelated = _VERSION if self._table.is_graph else _NO_ADDRESS
        if unrelated.search(word) or not values:
            return False
        count = sum(map(mentions_address, values))
        may_have_hosts = _DNS_HEADER.search(word) and not self._has_hosts(self.headers.get("name", ""))
        if may_have_hosts or (_MAYBE_ADDRESS.search(word) and "mail" not in word):
            return count > 0 or has_addresses(values, is_host)
        return 2 * count >= len(values)

    def list_problems(self) -> list[Problem]:
        """Return the ignored columns that have values, and that were probably meant as columns of the library."""
        if self.is_lenient:
            return []
        problems: list[Problem] = []
        for header in self._list_unused():
            column = column_of(self._table.kind, header)
            name = column.name if column else self._misspelled.get(header)
            if name is None or name in {*self.chosen, *self._disabled} or not self._table.samples[header]:
                continue
            if self._has_other_meaning(name, header):
                continue
            read = choose_column(name, header)
            ignore = choose_column(name, self.headers.get(name, ""))
            if self._table.kind == "meshes":
                message = f"the nearest known column is {name!r}; correct the key; --lenient ignores it"
                problems.append(Problem(HEADER, header, message, (LENIENT,)))
            elif name == "labels" and self._is_ours and not self._is_graphml:
                message = f'the labels must be a JSON object, such as {{"site": "ams"}}; {ignore} ignores them'
                problems.append(Problem(HEADER, header, message, (ignore,)))
            elif _OTHER_UNIT.fullmatch(normalized(header)):
                message = f"{name!r} has another unit; convert the values; {show_option(ignore)} ignores them"
                problems.append(Problem(HEADER, header, message, (ignore,)))
            elif column is None and name in self._own:
                message = f"the nearest known column is {name!r}; correct the key; {show_option(ignore)} ignores it"
                problems.append(Problem(HEADER, header, message, (ignore, LENIENT)))
            elif column is None or (self._is_graphml and name not in {*self.headers, "labels", "version"}):
                remedy = f"{show_option(read)} reads it as that, and {show_option(ignore)} ignores it"
                message = f"the nearest known column is {name!r}; {remedy}"
                problems.append(Problem(HEADER, header, message, (read, LENIENT)))
        return problems

    def list_warnings(self) -> list[str]:
        """Return the warnings about ignored headers."""
        warnings = [
            f"unknown column {quoted(header)} is ignored; the nearest known column is {name!r}"
            for header, name in [*self._misspelled.items()][:_MAX_LISTED]
            if self.is_lenient or not self._table.samples[header]
        ]
        silent = {*self._misspelled, *(("label", "id", "key") if self._is_graphml else ())}
        if ignored := [header for header in self._list_unused() if header not in silent]:
            noun = "attributes" if self._is_graphml else "columns"
            remedy = (
                "; to store one, pass --label KEY=HEADER or --column NAME=HEADER" if self._table.kind == "nodes" else ""
            )
            warnings.append(f"these {noun} are ignored: {list_examples(ignored, _MAX_LISTED)}{remedy}")
            is_nested = any(isinstance(cell, (dict, list)) for cells in self._table.samples.values() for cell in cells)
            if remedy and "ip_address" not in self.headers and (is_nested or self._table.layout is Layout.INVENTORY):
                warnings[-1] += f"; to read nested values, {CONVERT}"
        return warnings


def is_own_address(header: str) -> bool:
    """Return whether the addresses under a header belong to the rows, and not to a gateway or a range."""
    return not any(pattern.search(normalized(header)) for pattern in (_OTHER_ADDRESS, _SECOND_ADDRESS, _NO_ADDRESS))


def may_be_own_address(header: str) -> bool:
    """Return whether a header such as `ip_or_subnet`, `IP/Mask` or `Network Address` may have the rows' addresses."""
    parts = re.split(r"[/(&+]|[ _](?:or|and)[ _]", header.lower())
    return any(is_own_address(_MAYBE_OWN.sub("", part)) for part in parts if part)


def find_unread_address(row: Row) -> str | None:
    """Return the header of a cell that mentions an address which may be the row's own, or its second one."""
    for header, cell in row.cells.items():
        if not _ADDRESS_HINT.search(str(cell)):  # This spares most cells of a large graph the parsing.
            continue
        word = normalized(header)
        if (_DNS_HEADER.search(word) or word in _HOST_HEADERS) and is_host(cell):
            return header
        if (may_be_own_address(header) or _SECOND_ADDRESS.search(word)) and mentions_address(cell):
            return header
    return None


def _is_familiar(kind: Kind, header: str) -> bool:
    """Return whether a header is a word with a known meaning, and therefore no misspelling."""
    word = normalized(header)
    return bool(recognize_header(kind, header) or _ATTRIBUTE.fullmatch(word) or _OTHER_WORD.fullmatch(word))


def _has_flags(values: list[object]) -> bool:
    return all(re.fullmatch(r"\d+|yes|no|true|false", str(value).lower()) for value in values)


def _has_names(values: list[object]) -> bool:
    return 0 < len(values) == len({value for value in values if isinstance(value, str) and not value.isdecimal()})
