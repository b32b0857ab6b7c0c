"""An ordinary file imports without options, and changes only what it states."""

import json

import pytest

from mesh_storage import Node, topology
from mesh_storage.topology import Counts

LINKS = [{"source": "x", "target": "y"}]


@pytest.fixture
def save(tmp_path):
    def write(content):
        text = content if isinstance(content, str) else json.dumps(content)
        path = tmp_path / {"{": "a.json", "[": "a.json", "<": "a.graphml"}.get(text[0], "a.csv")
        path.write_text(text, encoding="utf-8")
        return path

    return write


@pytest.fixture
def load(mesh_storage, save):
    """Return a function that imports a file twice, and returns the first result."""

    def run(content, **options):
        first = topology.import_file(mesh_storage, save(content), **options)
        assert topology.import_file(mesh_storage, save(content), **options).changes == ()
        return first

    return run


def addresses(storage):
    return {node.name: node.ip_address for node in storage.nodes.list()}


def graphml(edges="", /, **nodes):
    elements = [
        f'<node id="{node_id}">'
        + "".join(f'<data key="{key}">{value}</data>' for key, value in attributes.items())
        + "</node>"
        for node_id, attributes in nodes.items()
    ]
    return f"<graphml><graph>{''.join(elements)}{edges}</graph></graphml>"


@pytest.mark.parametrize(
    "content",
    [
        graphml('<edge source="x" target="y"/>', x={"label": "Tower"}, y={"label": "Tower"}),
        {"nodes": [{"id": "x", "name": "Tower"}, {"id": "y", "name": "Tower", "ip": None}], "links": LINKS},
        {"nodes": [{"name": "Tower"}, {"name": "Tower"}], "links": [{"source": 0, "target": 1}]},
        {"graph": {"nodes": {"x": {"label": "Tower"}, "y": {"label": "Tower"}}, "edges": LINKS}},
    ],
)
def test_graph_without_addresses_uses_its_names_and_numbers_repeated_ones(load, mesh_storage, content):
    result = load(content)
    assert addresses(mesh_storage) == {"Tower": "Tower", "Tower (2)": "Tower (2)"}
    assert result.routes == Counts(1, 0, 0)
    assert "added a suffix to 1 node" in result.warnings[-2]
    assert "gets its name as the address" in result.warnings[-1]


def test_graph_without_addresses_keeps_the_stored_ones(mesh_storage, save):
    mesh_storage.nodes.add(Node(name="x", ip_address="10.0.0.1"))
    content = topology.read_file(save({"nodes": [{"id": "x"}, {"id": "y"}], "links": LINKS}))
    topology.import_topology(mesh_storage, content)
    assert addresses(mesh_storage) == {"x": "10.0.0.1", "y": "y"}


@pytest.mark.parametrize(
    "nodes",
    [
        [{"id": "x", "ip": "10.0.0.1"}, {"id": "y"}],
        [{"id": "x"}, {"id": "y"}, {"id": "y"}],
        [{"id": "x", "url": "https://10.0.0.1/"}, {"id": "y"}],
    ],
    ids=["gap", "repeated id", "address in other text"],
)
def test_graph_with_a_gap_or_a_doubt_is_refused(load, nodes):
    with pytest.raises(topology.InvalidFileError):
        load({"nodes": nodes, "links": LINKS})


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ({"nodes": [{"id": 0}, {"id": 1}], "links": [{"source": 0, "target": 1}]}, {"0": "0", "1": "1"}),
        ({"nodes": [{"id": "a", "subnet": "10.0.0.0/24", "mac": "02:00:00:00:00:01"}], "links": []}, {"a": "a"}),
        ({"nodes": [{"id": "a", "ip": "10.0.0.1"}], "links": []}, {"a": "10.0.0.1"}),
        (graphml(n0={"label": "a"}, n1={}), {"a": "a", "n1": "n1"}),
        (graphml(**{"10.0.0.1": {"label": "a"}}), {"a": "10.0.0.1"}),
        (graphml(n0={"label": "a", "status": "1", "Region": "EMEA"}), {"a": "a"}),
        ("Name,IP Address,Region,Ports\na,10.0.0.1/24,EMEA,48", {"a": "10.0.0.1"}),
        ("Hostname,IP,Port,Status\na,10.0.0.1,Gi0/1,0", {"a": "10.0.0.1"}),
        ([{"hostname": "a", "ip": "10.0.0.1", "status": True}], {"a": "10.0.0.1"}),
        ("hostname,device_type\n10.0.0.1,ios\nb.example,ios", {"10.0.0.1": "10.0.0.1", "b.example": "b.example"}),
        ("hostname,sysName\n10.0.0.1,a", {"a": "10.0.0.1"}),
        ("Hostname,IP\na,10.0.0.1 255.0.0.0", {"a": "10.0.0.1"}),
        ("Hostname,IP\na,10.0.0.1 / 10.0.0.2", {"a": "10.0.0.1"}),
        ("Name,IP,Switch,Port\na,10.0.0.1,sw-1,Gi0/1", {"a": "10.0.0.1"}),
        (graphml(n0={"label": "a", "firmware": "7.1.2.3", "prefix": "10.0.0.128 255.255.255.128"}), {"a": "a"}),
        ("Hostname,IP\na,10.0.0.0/31", {"a": "10.0.0.0"}),
        ([{"hostname": "a", "addresses": ["10.0.0.0/8", "10.0.0.1/8"]}], {"a": "10.0.0.1"}),
    ],
)
def test_complete_file_needs_no_option(load, mesh_storage, content, expected):
    load(content)
    assert addresses(mesh_storage) == expected
    assert {(node.port, node.status) for node in mesh_storage.nodes.list()} == {(8443, "STATUS_PENDING")}


def test_host_name_does_not_replace_a_stored_address(load, mesh_storage):
    mesh_storage.nodes.add(Node(name="a.example.com", ip_address="10.0.0.1"))
    load("hostname,os\na.example.com,bsd")
    assert addresses(mesh_storage) == {"a.example.com": "10.0.0.1"}


@pytest.mark.parametrize(
    ("name", "content"), [("10.0.0.1", "hostname,sysName\n10.0.0.1,a"), ("a ", [{"name": "a ", "ip": "10.0.0.1"}])]
)
def test_node_is_found_under_the_name_that_0_11_gave_it(load, mesh_storage, name, content):
    mesh_storage.nodes.add(Node(name=name, ip_address="10.0.0.1"))
    assert load(content).nodes == Counts(0, 0, 1)


PADDED = {"name": " a ", "ip_address": "10.0.0.1 ", "status": "\n active ", "platform": " bsd"}


@pytest.mark.parametrize("content", [[PADDED], graphml(n0=PADDED)])
def test_values_are_trimmed_in_each_format(load, mesh_storage, content):
    load(content)
    node = mesh_storage.nodes.get_by_name("a")
    assert (node.ip_address, node.status, node.platform) == ("10.0.0.1", "STATUS_ACTIVE", "bsd")


@pytest.mark.parametrize(
    ("header", "value"),
    [
        ("ip_range", "10.0.0.0/8"),
        ("IP Pool", "10.0.0.1/8"),
        ("ip_cidr", "10.0.0.0/255.0.0.0"),
        ("IP Address", "10.0.0.0/8"),
        ("IPv6", "2001:db8::/32"),
        ("IPv6", "2001:db8:: / 32"),
        ("IP", "10.0.0.0 255.0.0.0"),
        ("IP", "10.0.0.0 / 255.0.0.0"),
        ("IP", "10.0.0.128 0.0.0.127"),
        ("IP", "10.0.0.0 /8"),
    ],
)
def test_network_is_no_address(load, mesh_storage, header, value):
    text = f"name,{header}\nlab,{value}"
    with pytest.raises(topology.InvalidFileError):
        load(text)
    load(text, strict=False)
    assert addresses(mesh_storage) == {"lab": "lab"}


@pytest.mark.parametrize(
    "content",
    [
        "Name,Site,IP Address,Platform,Description,Port,Status\nfw,Lab,,,,,",
        "Name,Description,Port\nfw,,",
        "name,platform,version,status\nfw,,,",
        [{"name": "fw", "ip_address": "10.0.0.1", "platform": "", "version": "", "status": ""}],
        [{"name": "fw", "ip_address": "10.0.0.1", "platform": " "}],
        {"results": [{"name": "fw", "platform": None, "description": "", "port": None}]},
        graphml(n0={"label": "fw", "platform": "", "description": " "}),
    ],
)
def test_empty_cell_keeps_the_stored_value(load, mesh_storage, content):
    values = {"platform": "freebsd", "version": "14", "description": "roof", "port": 22, "status": "STATUS_ACTIVE"}
    mesh_storage.nodes.add(Node(name="fw", ip_address="10.0.0.1", **values))
    assert load(content).nodes == Counts(0, 0, 1)


def test_null_of_another_tool_gives_a_new_row_no_default(load, mesh_storage):
    load({"nodes": [{"id": "x", "platform": None}, {"id": "y"}], "links": [LINKS[0] | {"latency_ms": None}]})
    assert (mesh_storage.nodes.get_by_name("x").platform, mesh_storage.routes.first().latency_ms) == (None, None)


def test_explicit_null_and_our_own_headers_clear_a_value(load, mesh_storage):
    mesh_storage.nodes.add(Node(name="fw", ip_address="10.0.0.1", description="roof"))
    load("Name,Site,Platform\nfw,Lab,\\N")
    load("name,description\nfw,")
    node = mesh_storage.nodes.get_by_name("fw")
    assert (node.platform, node.description) == (None, "")


@pytest.mark.parametrize("header", ["Switch", "Access Switch", "Switch Name", "Patch Panel", "Connected To"])
def test_port_next_to_a_switch_needs_a_choice(load, mesh_storage, header):
    mesh_storage.nodes.add(Node(name="cam", ip_address="10.0.0.1", port=9000))
    text = f"Name,IP Address,{header},Port\ncam,10.0.0.1,sw-1,24"
    with pytest.raises(topology.InvalidFileError, match="--column port= or --column port=Port"):
        load(text)
    load(text, columns={"port": ""})
    assert mesh_storage.nodes.get_by_name("cam").port == 9000
    load(text, columns={"port": "Port"})
    assert mesh_storage.nodes.get_by_name("cam").port == 24


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("backend_ip", "10.0.0.1"),
        ("fqdn", "a.example.net"),
        ("dns_name", "a.example.net"),
        ("loopback_prefix", "10.0.0.1/32"),
    ],
)
def test_graph_asks_for_an_attribute_with_addresses(load, mesh_storage, key, value):
    content = {"nodes": [{"id": 1, "name": "a", key: value}], "links": []}
    with pytest.raises(topology.InvalidFileError, match=f"--column ip_address={key}"):
        load(content)
    load(content, columns={"ip_address": key})
    assert addresses(mesh_storage) == {"a": value.removesuffix("/32")}


@pytest.mark.parametrize(
    "content",
    [{"nodes": [{"id": "10.0.0.1:179", "label": "a"}], "links": []}, graphml(**{"10.0.0.1:179": {"label": "a"}})],
)
def test_graph_asks_if_its_ids_contain_addresses(load, mesh_storage, content):
    with pytest.raises(topology.InvalidFileError, match="the ids have addresses"):
        load(content)
    load(content, columns={"ip_address": ""})
    assert addresses(mesh_storage) == {"a": "a"}
