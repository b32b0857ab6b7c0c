"""Files work as people save them, or get a message that names the cause."""

import json
import sys
from decimal import Decimal
from pathlib import Path

import openpyxl
import pytest

from mesh_storage import ConfigurationError, InvalidInputError, topology
from mesh_storage.topology.records import MAX_BYTES

NODES = "name,ip_address,port,description\r\n007,10.0.0.1,8443,Zürich €\r\ngw-2,10.0.0.2,9000,\r\n"
EXPECTED = [
    {"name": "007", "ip_address": "10.0.0.1", "port": 8443, "description": "Zürich €"},
    {"name": "gw-2", "ip_address": "10.0.0.2", "port": 9000, "description": ""},
]
SAVED = {
    **{name: NODES.encode(name) for name in ("utf-8", "utf-8-sig", "utf-16")},
    "semicolons": NODES.replace(",", ";").encode(),
    "tabs": NODES.replace(",", "\t").encode("utf-16"),
    "sep line": ("sep=;\r\n" + NODES.replace(",", ";")).encode("utf-8-sig"),
    "title": ("Name\n\nInventory, December 2026,,\n" + NODES).encode(),
    "empty rows": NODES.replace("\r\n", "\r\n,,,\r\n\r\n").encode(),
    "carriage returns": NODES.replace("\r\n", "\r").encode(),
    "headers": NODES.replace("name,ip_address,port", " Node Name ,IP Address,PORT").encode(),
    "wrapped header": NODES.replace("ip_address", '"IP\nAddress"').encode(),
    "float ports": NODES.replace("8443", "8443.0").encode(),
    "empty port": NODES.replace("8443", "").encode(),
    "spaces and trailing commas": NODES.replace(",", " , ").replace("\r\n", ",,\r\n").encode(),
}
GRAPH = """<graphml xmlns="http://graphml.graphdrawing.org/xmlns">
    <key id="l" for="node" attr.name="label" attr.type="string"><default/></key>
    <key id="k" for="edge" attr.name="key" attr.type="int"/>
    <graph edgedefault="undirected">
    <node id="0"><data key="l">A</data></node><node id="1"><data key="l">A</data></node>
    <node id="2"><data key="l">A (2)</data></node><node id="3"/>
    <edge source="1" target="0"><data key="k">0</data></edge><edge source="1" target="0"><data key="k">0</data></edge>
    <edge source="2" target="2"/><edge source="2" target="3"/>
    </graph></graphml>"""


def read(directory: Path, data: bytes | str, name: str = "file.csv", **options) -> topology.Topology:
    (directory / name).write_bytes(data.encode() if isinstance(data, str) else data)
    return topology.read_file(directory / name, **options)


@pytest.mark.parametrize("name", SAVED)
def test_csv_variants_give_the_same_nodes(tmp_path: Path, name: str) -> None:
    assert [{"description": ""} | node.values for node in read(tmp_path, SAVED[name]).nodes] == EXPECTED


@pytest.mark.parametrize("encoding", ["cp1250", "cp852", "iso-8859-2", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize(
    ("name", "text"), [("a.csv", "name,ip_address\nŁódź,a\n"), ("a.json", '[{"name": "Łódź", "ip_address": "a"}]')]
)
def test_other_encoding_must_be_named(tmp_path: Path, name: str, text: str, encoding: str) -> None:
    with pytest.raises(InvalidInputError, match="--encoding"):
        read(tmp_path, text.encode(encoding), name)
    assert read(tmp_path, text.encode(encoding), name, encoding=encoding).nodes[0].values["name"] == "Łódź"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_byte_order_mark_overrides_the_encoding(tmp_path: Path, encoding: str) -> None:
    assert [node.values for node in read(tmp_path, NODES.encode(encoding), encoding="cp1252").nodes] == EXPECTED


@pytest.mark.parametrize("encoding", ["klingon", "base64"])
def test_unknown_encoding_is_rejected(tmp_path: Path, encoding: str) -> None:
    with pytest.raises(InvalidInputError, match=f"no encoding '{encoding}'"):
        read(tmp_path, NODES, encoding=encoding)


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ("source;target;Latency (ms)\na;b;1,5\na;b;1,250\na;b;1.234,5", ["1.5", "1.25", "1234.5"]),
        ("source;target;latency_ms\na;b;1.5\na;b;1.250", ["1.5", "1.25"]),
        ('source,target,latency_ms\na,b,"1,5"\na,b,1E+3', ["1.5", "1000"]),
        ('source,target,latency_ms\na,b,1.250\na,b,"1,234,567"', ["1.25", "1234567"]),
    ],
)
def test_numbers_follow_the_decimal_mark_of_the_file(tmp_path: Path, rows: str, expected: list[str]) -> None:
    assert [each.values["latency_ms"] for each in read(tmp_path, rows).routes] == [*map(Decimal, expected)]


def test_all_invalid_values_are_reported_with_line_and_column(tmp_path: Path) -> None:
    rows = 'Title\nname,ip_address,port,platfrom\n"two\nlines",a,1,bsd\n,b,70000\n\nc,,8.5\nd,e,"8,443"\nf,g,1,2,3\n'
    with pytest.raises(topology.InvalidFileError, match="nearest known column is 'platform'") as raised:
        read(tmp_path, rows)
    assert [(each.location, each.column) for each in raised.value.problems] == [
        ("the header", "platfrom"),
        ("line 5", "name"),
        ("line 5", "port"),
        ("line 7", "port"),
        ("line 8", "port"),
        ("line 9", "5"),
    ]


@pytest.mark.parametrize(
    ("name", "data", "cause"),
    [
        ("a.csv", b"", "empty"),
        ("a.csv", b"gw-1,10.0.0.1\n", "no header"),
        ("a.csv", b"name,ip_address,source,target\n", "both nodes"),
        ("a.csv", b"name,ip_address,IP Address\n", "two columns for ip_address"),
        ("a.csv", b'name,ip_address\na,b\n"c,d\ne,f\n', "line 3 .* quotation mark"),
        ("a.csv", "name\nü\n".encode() + "ü\n".encode("cp1252"), "line 3 is not valid utf-8; .* --encoding"),
        ("a.csv", NODES.replace("ü", "u").replace("€", "").encode("utf-16-le"), "--encoding utf-16-le"),
        ("a.csv", b"PK\x03\x04", "workbook"),
        ("a.csv", b"source;target;cost\na;b;1,000\n", "ambiguous"),
        ("a.csv", b"source\ttarget\tbandwidth_mbps\na\tb\t10.000\n", "ambiguous"),
        ("a.graphml", GRAPH.replace('id="3"/', 'id="3"><graph><node id="4"/></graph></node').encode(), "nested graph"),
        ("a.xlsx", b"", "not a valid workbook"),
        ("a.pdf", b"", r"\.csv, \.json or \.graphml"),
        ("a.json", b'{"nodes": [}', "not valid JSON"),
        ("a.json", b"[" * 100_000, "not valid JSON"),
        ("a.json", b'{"hosts": []}', "lists"),
        ("a.graphml", GRAPH[:200].encode(), "not well-formed"),
        ("a.json", b'{"nodes": 1, "hosts": [{"name": "a"}]}', "lists"),
        ("a.json", b'{"nodes": [1], "links": [{"source": 0, "target": 1}]}', "must be an object"),
        ("a.json", b'[{"name": null, "ip_address": "a", "port": 1}]', "a value is required"),
        ("a.csv", b"source,target,bidirectional\na,b,maybe\n", "neither true nor false"),
        ("a.graphml", b"<graphml>" + b"<a>" * 200, "nests more than 200"),
        ("a.graphml", b"<graphml><graph><hyperedge/></graph></graphml>", "has a hyperedge"),
        ("a.graphml", GRAPH.replace('id="3"', 'id="2"').encode(), "node 4 has no unique id"),
        ("a.graphml", b"<html/>", "one GraphML graph"),
        ("a.graphml", b'<!DOCTYPE g [<!ENTITY a "a"><!ENTITY b "&a;&a;">]><graphml>&b;</graphml>', "entities"),
        ("a.graphml", '<!DOCTYPE g [<!ENTITY a "a">]><graphml/>'.encode("utf-16"), "entities"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unreadable_file_gets_a_message_that_names_the_cause(
    tmp_path: Path, name: str, data: bytes, cause: str
) -> None:
    with pytest.raises(InvalidInputError, match=cause):
        read(tmp_path, data, name)


def test_missing_and_oversized_files_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidInputError, match="No such file"):
        topology.read_file(tmp_path / "a.csv")
    with (tmp_path / "a.csv").open("wb") as sparse:
        sparse.truncate(MAX_BYTES["csv"] + 1)
    with pytest.raises(InvalidInputError, match="256 MiB"):
        topology.read_file(tmp_path / "a.csv")


def test_graphml_keeps_duplicate_labels_and_parallel_links_and_skips_a_loop(tmp_path: Path) -> None:
    content = read(tmp_path, GRAPH, "a.graphml", strict=False)
    assert [each.values["name"] for each in content.nodes] == ["A", "A (3)", "A (2)", "3"]
    assert [tuple(map(each.values.get, ("source", "target", "bidirectional"))) for each in content.routes] == [
        ("A (3)", "A", True),
        ("A (3)", "A", True),
        ("A (2)", "3", True),
    ]
    assert any("to itself" in each for each in content.warnings)


def test_graphml_reads_key_defaults_and_label_attributes(tmp_path: Path) -> None:
    graph = """<graphml xmlns:y="y"><key id="p" for="node" attr.name="port" attr.type="int"><default>7</default></key>
        <graph><node id="0"><data key="d"><y:Label Text="gw"/></data></node>
        <node id="1"><data key="p">8</data></node></graph></graphml>"""
    nodes = read(tmp_path, graph, "a.graphml", strict=False).nodes
    assert [(node.values["name"], node.values["port"]) for node in nodes] == [("gw", 7), ("1", 8)]


@pytest.mark.parametrize(("ids", "ends"), [("xy", "ab"), ([1, 0], "ba"), ("10", "ba")])
def test_numeric_link_ends_are_positions_unless_they_are_ids(tmp_path: Path, ids, ends: str) -> None:
    nodes = [{"id": node_id, "name": name} for node_id, name in zip(ids, "ab", strict=True)]
    (route,) = read(tmp_path, json.dumps({"nodes": nodes, "links": [{"source": 0, "target": 1}]}), "a.json").routes
    assert route.values["source"] + route.values["target"] == ends


def test_link_to_repeated_id_is_rejected(tmp_path: Path) -> None:
    nodes = [{"id": node_id, "name": name} for node_id, name in ("xa", "xb", "yc")]
    with pytest.raises(topology.InvalidFileError, match="several nodes have the id 'x'"):
        read(tmp_path, json.dumps({"nodes": nodes, "links": [{"source": "x", "target": "y"}]}), "a.json")


def test_misspelled_json_list_gets_a_warning(tmp_path: Path) -> None:
    content = read(tmp_path, '{"nodes": [{"name": "a", "ip_address": "a"}], "ruotes": []}', "a.json")
    assert "unknown keys are ignored: 'ruotes'" in content.warnings[0]


def test_inventory_status_may_contain_hyphens(tmp_path: Path) -> None:
    (node,) = read(tmp_path, "hostname,ip,status\na,10.0.0.1,in-service\n").nodes
    assert node.values["status"] == "STATUS_IN_SERVICE"


@pytest.mark.parametrize(
    ("options", "cause"),
    [({}, "empty"), ({"sheet": "x"}, "no sheet 'x'"), ({"format": "ods"}, "format must"), ({"path": []}, "one file")],
)
def test_empty_workbook_and_invalid_options_are_rejected(tmp_path: Path, options: dict, cause: str) -> None:
    openpyxl.Workbook().save(tmp_path / "a.xlsx")
    with pytest.raises(InvalidInputError, match=f" {cause}|^{cause}"):
        topology.read_file(**{"path": tmp_path / "a.xlsx"} | options)


def test_workbook_requires_the_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "defusedxml", None)
    with pytest.raises(ConfigurationError, match="Excel files require"):
        read(tmp_path, b"", "a.xlsx")


def test_workbook_cell_limit_counts_all_sheets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    workbook = openpyxl.Workbook()
    for title in "ab":
        workbook.create_sheet(title).append(["name", "ip_address"])
    workbook.save(tmp_path / "a.xlsx")
    monkeypatch.setattr("mesh_storage.topology.formats.xlsx_format._MAX_CELLS", 3)
    with pytest.raises(InvalidInputError, match="too many cells"):
        topology.read_file(tmp_path / "a.xlsx")


def test_error_counts_the_kinds_of_problems_that_it_omits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesh_storage.topology.files._MAX_GROUPS", 1)
    with pytest.raises(topology.InvalidFileError, match="and 2 more kinds of problems"):
        read(tmp_path, "source,target,bidirectional,cost,latency_ms\na,b,maybe,1,1\na,c,true,x,1\na,d,true,1,x\n")


def test_labels_column_is_read_despite_unknown_columns(tmp_path: Path) -> None:
    (node,) = read(tmp_path, 'name,ip_address,labels,rack\na,10.0.0.1,"{""site"": ""ams""}",7\n').nodes
    assert node.values["labels"] == {"site": "ams"}


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ("name,ip_address\na,192.0.2.1\n# b,192.0.2.2\n", True),
        ("name,ip_address\na,192.0.2.1\n  #b,192.0.2.2\n", True),
        ('"name","ip_address"\n"a","192.0.2.1"\n"# b","192.0.2.2"\n', True),
        ('name,ip_address\na,192.0.2.1\n"# b",192.0.2.2\n', False),
        ("no,name,ip_address\n1,a,192.0.2.1\n#2,b,192.0.2.2\n", True),
        ("name,ip_address\na,192.0.2.1\n#1 pump,192.0.2.2\n", False),
        ("no,name,ip_address\n#1,a,192.0.2.1\n#2,b,192.0.2.2\n", False),
        ("color,name,ip_address\n#ff0000,a,192.0.2.1\n#00ff00,b,192.0.2.2\n", False),
        ("site,name,ip_address\nnorth,a,192.0.2.1\n#N/A,b,192.0.2.2\n", False),
    ],
)
def test_commented_row_is_imported_only_on_request(storage, tmp_path, text, is_refused):
    path = tmp_path / "nodes.csv"
    path.write_text(text)
    if is_refused:
        with pytest.raises(topology.InvalidFileError, match="line 3: the row starts with #"):
            topology.import_file(storage, path)
    warnings = topology.import_file(storage, path, strict=not is_refused).warnings
    assert (storage.nodes.count(), any("leading #" in warning for warning in warnings)) == (2, is_refused)
