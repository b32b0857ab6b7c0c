"""The files of other tools import, with gaps only on request, and importing them again changes nothing."""

import json
import zipfile
from functools import partial

import openpyxl
import pytest

from mesh_storage import InvalidInputError, Node, topology
from mesh_storage.topology import Counts, records
from mesh_storage.topology.records import MAX_BYTES
from tests.support.helpers import at_once

NODES = "name,ip_address\na,10.0.0.1\nb,10.0.0.2\n"
TWO = '<node id="a"/><node id="b"/>'


@pytest.fixture
def load(mesh_storage, tmp_path):
    """Return a function that imports texts twice, and returns the first result."""

    def run(*contents, **options):
        paths = []
        for number, content in enumerate(contents):
            text = content if isinstance(content, str) else json.dumps(content)
            suffix = {"{": "json", "[": "json", "<": "graphml"}.get(text[0], "csv")
            paths.append(tmp_path / f"{number}.{suffix}")
            paths[-1].write_text(text, encoding="utf-8")
        first, second = (topology.import_file(mesh_storage, paths, **options) for _ in range(2))
        assert second.changes == ()
        return first

    return run


@pytest.fixture
def load_leniently(load):
    return partial(load, strict=False)


def addresses(storage):
    return {node.name: node.ip_address for node in storage.nodes.list()}


def links(storage):
    names = {node.id: node.name for node in storage.nodes.list()}
    return [
        (names[route.source_node_id], names[route.target_node_id], route.bidirectional)
        for route in storage.routes.list()
    ]


def graphml(body):
    return (
        f'<graphml xmlns:y="http://www.yworks.com/xml/graphml"><graph edgedefault="directed">{body}</graph></graphml>'
    )


def yed_line(source, target):
    arrows = f'<y:Arrows source="{source}" target="{target}"/>'
    return graphml(f'{TWO}<edge source="a" target="b"><data key="line">{arrows}</data></edge>')


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("Hostname,Site,IP Address\na,x,10.0.0.1/24\nb,x,\nb,y,\n,z,\n", {"a": "10.0.0.1", "b": "b", "b (2)": "b (2)"}),
        ("name,ip_address\na,10.0.0.1/24\n", {"a": "10.0.0.1/24"}),
        ("Host,Name,IP,Status\nx,a,10.0.0.1,up\n", {"a": "10.0.0.1"}),
        ("ip,hostname,device\n10.0.0.1,,x\n", {"10.0.0.1": "10.0.0.1"}),
        ("Device,Address,gateway_ip\na,1 Main Street,10.0.0.1\n", {"a": "a"}),
        ("Id,Type\na,Name\n", {"a": "a"}),
        ("IP Address\n10.0.0.1\n", {"10.0.0.1": "10.0.0.1"}),
        ({"Self": {"HostName": "a", "TailscaleIPs": ["10.0.0.1"]}, "Peer": None}, {"a": "10.0.0.1"}),
        ({"zabbix_export": {"hosts": [{"name": "a", "interfaces": [{"ip": "10.0.0.1"}]}]}}, {"a": "10.0.0.1"}),
        ("Hostname,Role,State\nr1,router,WA\nr2,router,ID\n", {"r1": "r1", "r2": "r2"}),
        ("Inventory\nSwitch,Site\nrouter,ams\n", {"router": "router"}),
        ("name,host,username\nr1,r1.example.com,admin\n", {"r1": "r1.example.com"}),
        ("Host\n10.0.0.1/24\n", {"10.0.0.1/24": "10.0.0.1"}),
        ({"hosts": {"r1": {"hostname": "10.0.0.1"}}}, {"r1": "10.0.0.1"}),
        ({"nodes": {"c04a": {"hostname": "roof"}}}, {"roof": "roof"}),
        ("hostname,host\na,10.0.0.1\n", {"a": "10.0.0.1"}),
        ("Device,IPv4,IPv6\na,,2001:db8::1/64\n", {"a": "2001:db8::1"}),
        (NODES + "\ufeffName,IP Address\n", {"a": "10.0.0.1", "b": "10.0.0.2"}),
        ({"devices": [{"name": "a", "hostname": "x", "addresses": ["fe80::1", "10.0.0.1"]}]}, {"a": "10.0.0.1"}),
        ({"results": [{"name": "a", "primary_ip": {"address": "10.0.0.1/8"}}]}, {"a": "10.0.0.1"}),
        ({"nodes": [{"id": "10.0.0.1", "label": "a"}, {"id": "b"}], "links": []}, {"a": "10.0.0.1", "b": "b"}),
        (graphml('<node id="1"><data key="Name">a</data><data key="labels">:Router</data></node>'), {"a": "a"}),
        (graphml('<node id="1"><data key="s"><y:NodeLabel>a\nb</y:NodeLabel></data></node>'), {"a b": "a b"}),
        (graphml(f'<node id="g" yfiles.foldertype="folder"><graph>{TWO}</graph></node>'), {"a": "a", "b": "b"}),
    ],
)
def test_import_finds_names_and_addresses(load, mesh_storage, content, expected):
    is_ordinary = str(content).startswith(("<graphml", "Host\n"))
    needs_leniency = not is_ordinary and any(name.startswith(address) for name, address in expected.items())
    if needs_leniency:
        with pytest.raises(topology.InvalidFileError, match="--lenient"):
            load(content)
    load(content, strict=not needs_leniency)
    assert addresses(mesh_storage) == expected
    assert not any(node.labels for node in mesh_storage.nodes.list())


@pytest.mark.parametrize(
    ("contents", "expected"),
    [
        (["Source,Target,Type,Id,Weight\n1,2,Undirected\n1,3,Directed\n", "Id,Label\n1,a\n2,b\n"], ("a", "b", True)),
        ([NODES, "Device,OS\na,x\n", "side_a_device,side_b_device\na,b\na,\n"], ("a", "b", True)),
        (
            [{"nodes": [{"name": "a"}, {"name": "b"}], "links": [{"source": 1, "target": 0, "cost": 1.5}]}],
            ("b", "a", True),
        ),
        ([{"directed": True, "nodes": [{"id": 1}, {"id": 0}], "edges": [{"from": 1, "to": 0}]}], ("1", "0", False)),
        ([yed_line("none", "none")], ("a", "b", True)),
        ([yed_line("standard", "none")], ("b", "a", False)),
        (
            [graphml(TWO + '<edge source="a" target="b" directed="false"/><edge source="a" target="c"/>')],
            ("a", "b", True),
        ),
    ],
)
def test_import_finds_the_ends_and_direction_of_links(load, mesh_storage, contents, expected):
    load(*contents, strict=False)
    assert (links(mesh_storage), mesh_storage.nodes.count()) == ([expected], 2)


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        ("name,ip_adress,site\na,10.0.0.1,x\n", {}, "nearest known column is 'ip_address'"),
        ("nmae,ip_address,site\na,10.0.0.1,x\n", {}, "nearest known column is 'name'"),
        ("Asset,Kind\nr1,router\nr2,switch\nr3,switch\n", {}, "--column name=HEADER"),
        ("Hostname,IP\na,10.0.0.1\nAsset,Addr\nb,10.0.0.2\n", {}, "separate files"),
        ("name,ip_address,labels\na,10.0.0.1,site=ams\n", {"columns": {"labels": "labels"}}, "must be a JSON object"),
        ([{"Host": "a", "site": {"x": 1}}], {"labels": {"site": "site"}}, "contains an object"),
        ([{"Host": "a", "site": [{"x": 1}]}], {"labels": {"site": "site"}}, "contains an object"),
        ("name,port\na,1\n", {}, "--lenient"),
        ("Device,Site\na,x\n", {"strict": True}, "required for a new node"),
        (graphml(TWO + '<edge source="a" target="c"/>'), {"strict": True}, "no node 'c'"),
        ("Device,lan_ip,wan_ip\na,10.0.0.1,10.0.0.2\n", {}, "--column ip_address=lan_ip or --column ip_address=wan_ip"),
        (NODES, {"labels": {"site": "Site"}}, "no column 'Site'"),
        (NODES, {"columns": {"nam": "name"}}, "no column 'nam'"),
        (NODES + "ip_address,name\n10.0.0.3,c\n", {}, "separate files"),
        (NODES + "name,ip_address,port\nc,10.0.0.3,1\n", {}, "separate files"),
        (NODES + "source,target\na,b\n", {}, "separate files"),
        ("Host,IP\na,10.0.0.1\nHost;IP\nc;10.0.0.3\n", {}, "separate files"),
        ("name\nc\n" + NODES, {}, "separate files"),
    ],
)
def test_import_rejects_a_doubtful_file_with_a_remedy(load, mesh_storage, content, options, message):
    with pytest.raises(InvalidInputError, match=message):
        load(content, **options)
    assert addresses(mesh_storage) == {}


def test_missing_address_keeps_the_stored_address(load):
    load(NODES)
    assert load("name,ip_address\na,\n", strict=False).nodes == Counts(0, 0, 1)


def test_suffixes_survive_reordering(load_leniently):
    load_leniently("Host,IP\na,10.0.0.1\na,10.0.0.2\n")
    assert load_leniently("Host,IP\na,10.0.0.3\na,10.0.0.2\na,10.0.0.1\n").nodes == Counts(1, 0, 2)


def test_bidirectional_route_matches_from_its_other_end_and_keeps_null(load, mesh_storage):
    load(NODES, "source,target,bidirectional,latency_ms\na,b,true,\\N\n")
    assert load("source,target,cost\nb,a,7\n").routes == Counts(0, 1, 0)
    assert (links(mesh_storage), mesh_storage.routes.first().latency_ms) == ([("a", "b", True)], None)
    assert load("source,target,bidirectional\nb,a,false\n").routes == Counts(1, 0, 0)


@pytest.mark.parametrize("file_format", ["csv", "json", "graphml"])
def test_labels_survive_an_export(load, mesh_storage, file_format):
    labels = {"example.com/a": 'x;=1,"ü"\n<&', "empty": ""}
    node = mesh_storage.nodes.add(Node(name="a", ip_address="a", labels=labels))
    text = topology.export_text(mesh_storage, format=file_format).text
    mesh_storage.nodes.label(node.id, {"example.com/a": None, "empty": None, "other": "x"})
    assert load(text).warnings == ()
    assert mesh_storage.nodes.get(node.id).labels == labels


def test_import_keeps_what_a_service_writes_after_planning(load, mesh_storage, tmp_path):
    load(NODES)
    node_id = mesh_storage.nodes.get_by_name("a").id

    def write_as_service():
        mesh_storage.nodes.update_many(Node.id == node_id, values={"port": 1})
        mesh_storage.nodes.label(node_id, {"role": "gateway"})

    def after_chunk(_kind, done, total):
        if done < total:
            at_once(1, write_as_service)

    (tmp_path / "a.csv").write_text("Host,IP,OS,Site\na,,bsd,ams\nc,10.0.0.3,bsd,\n")
    topology.import_file(mesh_storage, tmp_path / "a.csv", labels={"site": "Site"}, progress=after_chunk)
    node = mesh_storage.nodes.get(node_id)
    assert (node.port, node.platform, node.labels) == (1, "bsd", {"role": "gateway", "site": "ams"})


def test_workbook_supplies_nodes_and_links(mesh_storage, tmp_path):
    workbook = openpyxl.Workbook()
    for title, rows in {
        "links": [["source", "target", "latency_ms"], [1, 2, 1.125]],
        "VLANs": [["Name", "VLAN"], ["guests", 7]],
        "Geräte": [["Inventory"], [], ["id", "Host Name", "ip"], [1, "a", "10.0.0.1"], [2.0, "b", " "]],
    }.items():
        sheet = workbook.create_sheet(title)
        for row in rows:
            sheet.append(row)
    workbook.save(tmp_path / "a.xlsx")
    assert "'VLANs'" in topology.import_file(mesh_storage, tmp_path / "a.xlsx", strict=False).warnings[0]
    assert (addresses(mesh_storage), links(mesh_storage)) == ({"a": "10.0.0.1", "b": "b"}, [("a", "b", False)])
    assert topology.read_file(tmp_path / "a.xlsx", sheet="VLANs").nodes[0].values == {"name": "guests"}


def test_workbook_is_limited_by_its_unpacked_size(tmp_path):
    with zipfile.ZipFile(tmp_path / "a.xlsx", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("xl/sharedStrings.xml", bytes(MAX_BYTES["xlsx"] + 1))
    with pytest.raises(InvalidInputError, match="unpacked workbook is larger"):
        topology.read_file(tmp_path / "a.xlsx")


@pytest.mark.parametrize("name", ["ap", "x" * 255], ids=["short", "longest"])
@pytest.mark.parametrize("remaining", [(2, 3), (3,), (3, 1)])
def test_suffixes_survive_removed_rows(load_leniently, name, remaining):
    def inventory(numbers):
        return "Host,IP\n" + "".join(f"{name},10.0.0.{number}\n" for number in numbers)

    load_leniently(inventory((1, 2, 3)))
    assert load_leniently(inventory(remaining)).nodes == Counts(0, 0, len(remaining))


def test_link_follows_a_node_to_its_stored_suffix(load_leniently, mesh_storage):
    load_leniently("Host,IP,mesh\na,10.0.0.1,m\na,10.0.0.2,m\n")
    load_leniently("Host,IP,mesh\na,10.0.0.2,m\nb,10.0.0.3,m\n", "From,To\na,b\n")
    assert links(mesh_storage) == [("a (2)", "b", False)]


def test_link_to_a_repeated_name_causes_a_warning(load_leniently):
    result = load_leniently("Host\na\na\nb\nc\n", "From,To\na,b\nc,a\nb,c\n")
    assert any("attached 2 routes to the first" in warning for warning in result.warnings)


def test_nodes_of_several_files_are_merged_only_with_the_same_id(load_leniently, mesh_storage):
    result = load_leniently("Id,Label\n1,a\n", "Id,Label\n2,a\n", "Id,Label\n2,a\n", "From,To\n1,2\n")
    assert (result.nodes.added, links(mesh_storage)) == (2, [("a", "a (2)", False)])


def test_chosen_column_identifies_the_header(load_leniently, mesh_storage):
    load_leniently("Asset,Kind,State\nr1,router,ID\nr2,switch,WA\n", columns={"name": "Asset"})
    assert addresses(mesh_storage).keys() == {"r1", "r2"}


def test_word_among_ip_addresses_causes_a_warning(load_leniently):
    result = load_leniently("Hostname,IP\na,10.0.0.1\nAsset,Where\nb,10.0.0.2\n")
    assert result.warnings == ("found a word instead of an IP address for 1 node (line 3)",)


@pytest.mark.parametrize("start", ["10.0.0.1", "10.0.0.1,router", "router"])
def test_missing_header_reveals_no_password(load, start):
    with pytest.raises(InvalidInputError, match="no header") as raised:
        load(f"r1,{start},admin,hunter2\nr2,{start},admin,hunter2\n")
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    "content",
    [
        "name,ip_address,Labels\na,a,\n",
        "name,ip_address,labels,Site\na,a,,x\n",
        {"devices": [{"name": "a", "ip_address": "a", "labels": {"x": "y"}}]},
    ],
)
def test_labels_of_another_tool_apply_only_on_request(load, mesh_storage, content):
    mesh_storage.nodes.add(Node(name="a", ip_address="a", labels={"site": "ams"}))
    assert load(content).nodes == Counts(0, 0, 1)
    assert load(content, columns={"labels": "labels"}).nodes == Counts(0, 1, 0)


def test_label_joins_a_list(load_leniently, mesh_storage):
    load_leniently([{"Host": "a", "tags": ["x", 1.5, True]}], labels={"tags": "tags"})
    assert mesh_storage.nodes.first().labels == {"tags": "x,1.5,true"}


def test_json_is_limited_by_its_values_and_columns(load):
    with pytest.raises(InvalidInputError, match="JSON values"):
        load("[" + "[[0.1]]," * (records.MAX_JSON_VALUES // 5))
    with pytest.raises(InvalidInputError, match="different keys"):
        load({"nodes": [dict.fromkeys(range(records.MAX_JSON_COLUMNS + 1))]})


def test_dense_export_fits_its_share_of_the_json_values(load, mesh_storage, monkeypatch):
    labels = dict.fromkeys("abcdefghijklmnopqrstuvwxyz0123456789", "")
    mesh_storage.nodes.add(Node(name="a", ip_address="a", description='",[{' * 10, labels=labels))
    text = topology.export_text(mesh_storage, format="json").text
    monkeypatch.setattr(records, "MAX_JSON_VALUES", 0)
    assert load(text).nodes == Counts(0, 0, 1)


@pytest.mark.parametrize("first", ["hosts", "nodes", "routers"])
def test_json_lists_of_several_roles_are_all_stored(load, mesh_storage, first):
    content = {
        first: [{"id": "h", "name": "desk", "ip": "192.0.2.1"}],
        "switches": [{"id": "s", "hostname": "cellar", "ip": "192.0.2.2"}],
        "vlans": [{"id": 7, "name": "guests"}],
        "links": [{"source": "h", "target": "s"}],
    }
    load(content)
    assert addresses(mesh_storage) == {"desk": "192.0.2.1", "cellar": "192.0.2.2"}
    assert links(mesh_storage) == [("desk", "cellar", True)]


def test_files_are_merged_unless_they_contradict_each_other(load, mesh_storage):
    load(NODES, "name,port\na,1\n")
    with pytest.raises(topology.InvalidFileError, match="column port: an earlier file or sheet gives 'a' another"):
        load("name,port\na,2\n", "name,port\na,3\n")
    assert mesh_storage.nodes.get_by_name("a").port == 1


@pytest.mark.parametrize("file_format", ["csv", "json", "graphml"])
def test_export_with_suspicious_values_needs_no_option(load, mesh_storage, file_format):
    values = {"# old": "10.0.0.300", "#x": "gw:80", "#REF!": "n/a", "a (2)": "offline", "a": "10.0.0.1"}
    mesh_storage.nodes.add_many(Node(name=name, ip_address=address) for name, address in values.items())
    text = topology.export_text(mesh_storage, format=file_format).text
    mesh_storage.nodes.delete_many(Node.name != "")
    load(text)
    assert addresses(mesh_storage) == values


def test_commented_row_of_an_export_is_refused(load, mesh_storage):
    load(NODES)
    with pytest.raises(topology.InvalidFileError, match="starts with #"):
        load(topology.export_text(mesh_storage).text.replace("\nb,", "\n#b,"))


@pytest.mark.parametrize("key", ["data", "second_site"])
def test_nested_list_of_nodes_is_not_dropped(tmp_path, key):
    first, second = ([{"name": name, "ip_address": "10.0.0.1"}] for name in "ab")
    (path := tmp_path / "nodes.json").write_text(json.dumps({"hosts": first, key: {"hosts": second}}))
    with pytest.raises(topology.InvalidFileError, match="--lenient") as raised:
        topology.read_file(path)
    assert raised.value.options == ()


@pytest.mark.parametrize(
    ("header", "column"),
    [("Bandwidth (Gbps)", "bandwidth_mbps"), ("bandwidth_kbps", "bandwidth_mbps"), ("Latency (s)", "latency_ms")],
)
def test_refusal_does_not_offer_to_read_values_in_another_unit(tmp_path, header, column):
    (path := tmp_path / "routes.csv").write_text(f"source,target,{header}\na,b,10\n")
    with pytest.raises(topology.InvalidFileError, match="has another unit") as raised:
        topology.read_file(path)
    assert f"{column}={header}" not in " ".join(raised.value.options)
