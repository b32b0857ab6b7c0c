"""A guess never changes a stored value or decides what a row is."""

import csv
import json
from contextlib import suppress

import openpyxl
import pytest

from mesh_storage import InvalidInputError, Node, topology
from mesh_storage.topology import Counts
from mesh_storage.topology.records import MAX_BYTES

UNCHANGED = Counts(0, 0, 1)
CHANGED = Counts(0, 1, 0)


@pytest.fixture
def load(mesh_storage, tmp_path):
    """Store the node `gw`, and return a function that imports a text or a JSON value."""
    mesh_storage.nodes.add(Node(name="gw", ip_address="10.0.0.1", description="kept", labels={"site": "ams"}))

    def run(content, suffix="csv", **options):
        path = tmp_path / f"file.{suffix if isinstance(content, str) else 'json'}"
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return topology.import_file(mesh_storage, path, **options)

    return run


@pytest.mark.parametrize(
    "content",
    [
        "name,port,bmc_ip\ngw,,192.0.2.9",
        "name,port,IP\ngw,,192.0.2.9",
        "name,port,lan_ip,wan_ip\ngw,,192.0.2.8,192.0.2.9",
        "name,port,from,to\ngw,,a,b",
        "Name,IP\ngw,192.0.2.9",
        "Hostname,IP\ngw,offline",
        "name,Notes,OS\ngw,x,y",
        "Name,IP Address,Notes,Notes,OS\ngw,10.0.0.1,x,y,z",
        "Hostname,public_ip\ngw,192.0.2.9",
        "Host,Workload,IP\ngw,web,192.0.2.9",
        "Hostname,IP\ngw,192.0.2.300",
        "Name,IP Address\ngw,192.0.2.1 (old)",
        "Name,IP Address\ngw,n/a",
        "name,ip_address,labels\ngw,10.0.0.1,production",
        "name,ip_address,labels\ngw,10.0.0.1,",
        [{"name": "gw", "ip_address": "10.0.0.1", "labels": ["x"], "properties": {"port": 22}}],
    ],
)
def test_guess_never_changes_stored_values(load, mesh_storage, content):
    before = topology.export_text(mesh_storage).text
    with suppress(topology.InvalidFileError):
        load(content)
    assert topology.export_text(mesh_storage).text == before
    result = load(content, strict=False)
    assert (result.nodes, bool(result.warnings)) == (UNCHANGED, True)


@pytest.mark.parametrize(
    ("content", "columns"),
    [
        ("Hostname,IP,VM,Pod\ngw,192.0.2.9,yes,1", {}),
        ('Hostname,IP,Site\ngw,"192.0.2.9,",x', {}),
        ("Hostname,IP\ngw,192.0.2.9 / 192.0.2.1", {}),
        ("name,port,bmc_ip\ngw,,192.0.2.9", {"ip_address": "bmc_ip"}),
        ("Host,VM,IP\ngw,web,192.0.2.9", {"name": "Host"}),
        ({"count": 1, "data": [{"hostname": "gw", "ip": "192.0.2.9"}]}, {}),
    ],
)
def test_certain_column_changes_the_stored_value(load, mesh_storage, content, columns):
    assert load(content, columns=columns).nodes == CHANGED
    assert mesh_storage.nodes.first().ip_address == "192.0.2.9"


@pytest.mark.usefixtures("load")
def test_guess_that_the_caller_replaces_is_stored(mesh_storage, tmp_path):
    (tmp_path / "file.csv").write_text("Hostname,public_ip\ngw,192.0.2.9")
    content = topology.read_file(tmp_path / "file.csv")
    content.nodes[0].values["ip_address"] = "192.0.2.10"
    assert topology.import_topology(mesh_storage, content).nodes == CHANGED


def test_direction_of_a_stored_route_changes_only_on_request(load):
    load("source,target\ngw,b", create_nodes=True)
    text = "source,target,type\ngw,b,undirected"
    with pytest.raises(topology.InvalidFileError, match=r"command: --column bidirectional=type$"):
        load(text)
    assert load(text, strict=False).routes == UNCHANGED
    assert load(text, columns={"bidirectional": "type"}).routes == CHANGED


@pytest.mark.parametrize(
    ("content", "suffix", "advice"),
    [
        ("name,port,rack\ngww,1,4", "csv", "required for a new node"),
        ("Name,Rack\ngww,4", "csv", "required for a new node"),
        ("name,port,old_ip\ngww,1,192.0.2.9", "csv", "required for a new node"),
        ("source,target,note\ngw,typo,x", "csv", "no node 'typo'"),
        ("VM,Primary IP Address,Host\nweb,192.0.2.9,gw", "csv", "--column name="),
        ("Host Name,VM Name,IP\ngw,web,192.0.2.9", "csv", "--column 'name=VM Name'"),
        ("Service,Server,IP\nweb,gw,192.0.2.9", "csv", "--column name="),
        ("Device,Interface\ngw,eth0\ngw,eth1", "csv", "--column name="),
        ("Hostname,Instance,IP\ngw,web,192.0.2.9", "csv", "--column name="),
        ("Hostname,Local Port,Remote Device\ngw,eth0,b", "csv", "--column source="),
        ("Device,Interface,Connected To\ngw,eth0,b", "csv", "--column source="),
        ("Device,Neighbor\ngw,b", "csv", "--column source="),
        ("ID,Label,Side A,Side B\n1,c1,gw,b", "csv", "--column source="),
        ("Name,Side A,Side B\nc1,gw,b", "csv", "--column"),
        ("From,To\nx,y", "csv", "command: --create-nodes"),
        ("From,To\ngw,", "csv", "every row would be skipped"),
        ("[server]\nweb-1\nweb-2", "txt", "ansible-inventory"),
        ("web-1 ansible_host=192.0.2.1", "txt", "ansible-inventory"),
        ("all:\n  hosts:", "yml", "yq"),
        ("all:\n  hosts:", "json", "yq"),
        ({"items": [{"metadata": {"name": "a"}, "status": {"addresses": []}}]}, "json", "jq"),
        ({"Reservations": [{"Instances": [{"PrivateIpAddress": "192.0.2.1"}]}]}, "json", "jq"),
        ({"users": [{"name": "a"}], "groups": [{"name": "b"}]}, "json", "jq"),
    ],
)
def test_doubtful_file_is_rejected_with_advice(load, content, suffix, advice):
    with pytest.raises(InvalidInputError, match=advice):
        load(content, suffix)


@pytest.mark.parametrize(
    ("node_id", "attributes"),
    [
        ("gw", {"hostname": "other"}),
        ("gw", {"Name": "other"}),
        ("n0", {"label": "gw", "hostname": "other", "ip": "192.0.2.9"}),
        ("n0", {"label": "other", "hostname": "gw"}),
    ],
)
def test_graphml_node_is_found_under_either_name(load, node_id, attributes):
    data = "".join(f'<data key="{key}">{value}</data>' for key, value in attributes.items())
    text = f'<graphml><graph><node id="{node_id}">{data}</node></graph></graphml>'
    assert load(text, "graphml", strict="ip" not in attributes).nodes == UNCHANGED


@pytest.mark.parametrize("spell", [str, str.upper, str.title])
def test_edited_export_keeps_its_values(mesh_storage, tmp_path, spell):
    node = Node(name="@a ", ip_address="10.0.0.1/24", description="-48 V;=1", labels={"site": "ams"})
    mesh_storage.nodes.add(node)
    text = topology.export_text(mesh_storage).text
    header, row = csv.reader(text.splitlines())
    workbook = openpyxl.Workbook()
    workbook.active.append([*map(spell, header), "Notes"])
    workbook.active.append([*row, "x"])
    workbook.save(tmp_path / "a.xlsx")
    assert topology.import_file(mesh_storage, tmp_path / "a.xlsx").nodes == UNCHANGED
    mesh_storage.nodes.delete(node.id)
    topology.import_file(mesh_storage, tmp_path / "a.xlsx")
    assert topology.export_text(mesh_storage).text == text


def test_stored_prefix_length_is_kept(load):
    load("name,ip_address\ngw,10.0.0.1/24")
    assert load("Name,IP Address\ngw,10.0.0.1/24").nodes == UNCHANGED


@pytest.mark.parametrize("suffix", ["csv", "json", "graphml"])
def test_export_warns_if_it_is_too_large_to_import(mesh_storage, tmp_path, monkeypatch, suffix):
    mesh_storage.nodes.add(Node(name="süd", ip_address="a"))
    path = tmp_path / f"a.{suffix}"
    topology.export_file(mesh_storage, path)
    monkeypatch.setitem(MAX_BYTES, suffix, path.stat().st_size + 3)
    assert topology.export_file(mesh_storage, path).warnings == ()
    monkeypatch.setitem(MAX_BYTES, suffix, path.stat().st_size - 1)
    assert "limit" in topology.export_file(mesh_storage, path).warnings[0]


@pytest.mark.parametrize("key", ["results", "Result", "items", "devices"])
@pytest.mark.parametrize(("source", "target"), [("side_a", "side_b"), ("start", "end"), ("source", "sink")])
def test_advice_for_links_with_unknown_keys_works(load, key, source, target):
    content = {key: [{"id": 7, source: "gw", target: {"name": "b"}}]}
    if (key, source) != ("devices", "start"):  # Nothing in that file suggests links.
        with pytest.raises(InvalidInputError, match=f"a row with '{source}' describes; .* --column source="):
            load(content)
    assert load(content, columns={"source": source, "target": target}, create_nodes=True).routes.added == 1


def test_chosen_ends_outrank_a_hostname(load):
    content = {"results": [{"hostname": "probe", "from": "gw", "to": "b"}]}
    assert load(content, columns={"source": "from", "target": "to"}, create_nodes=True).routes.added == 1


def test_advice_for_an_unknown_leading_column_works(load):
    content = "Wing,Host,IP\neast,gw,192.0.2.9"
    assert any("--column name=Host" in warning for warning in load(content, strict=False).warnings)
    assert load(content, columns={"name": "Host"}).nodes == CHANGED


def test_nested_ends_use_the_ids_of_another_file(tmp_path):
    ends = {"source": {"id": 7, "name": "x"}, "target": {"id": 8, "name": "x"}}
    (tmp_path / "links.json").write_text(json.dumps({"results": [ends]}))
    (tmp_path / "nodes.json").write_text(json.dumps({"results": [*ends.values()]}))
    [route] = topology.read_file([tmp_path / "links.json", tmp_path / "nodes.json"], strict=False).routes
    assert route.values == {"source": "x", "target": "x (2)"}


@pytest.mark.parametrize(
    ("content", "options"),
    [
        ("name,ip_address,mesh\na,a,' office ", {}),
        ("source,target\ngw,' office ", {"create_nodes": True}),
        ("name,ip_address\na,a", {"mesh": " office "}),
    ],
)
def test_padded_name_causes_a_warning(load, content, options):
    assert any("spaces around their names: ' office '" in warning for warning in load(content, **options).warnings)
