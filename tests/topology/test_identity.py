"""A repeated import never confuses two nodes that share a name, and advice never discards what a file has."""

import json

import pytest

from mesh_storage import Node, topology

LINKS = [("east", "hub"), ("west", "hub")]


@pytest.fixture
def load(mesh_storage, tmp_path):
    def run(content, suffix="csv", **options):
        path = tmp_path / f"file.{suffix if isinstance(content, str) else 'json'}"
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return topology.import_file(mesh_storage, path, **options)

    return run


def build_graph(masts, links, others=("hub",), **attributes):
    nodes = [{"id": node_id, "label": "Mast", **attributes} for node_id in masts]
    nodes += [{"id": node_id, "label": node_id} for node_id in others]
    return {"nodes": nodes, "links": [{"source": source, "target": target} for source, target in links]}


def draw(*nodes):
    shapes = "".join(
        f'<node id="n{number}"><data key="g"><y:ShapeNode>'
        + "".join(f"<y:NodeLabel>{label}</y:NodeLabel>" for label in labels)
        + "</y:ShapeNode></data></node>"
        for number, labels in enumerate(nodes)
    )
    return f'<graphml xmlns:y="y"><key for="node" id="g"/><graph>{shapes}</graph></graphml>'


def list_addresses(storage):
    return {node.name: node.ip_address for node in storage.nodes.list()}


@pytest.mark.parametrize("strict", [True, False])
@pytest.mark.parametrize(
    "edited",
    [
        build_graph(["dock", "east", "west"], [*LINKS, ("dock", "hub")]),
        build_graph(["east", "west"], [*LINKS, ("east", "west")]),
        build_graph(["east", "west"], LINKS, description="moved"),
        build_graph(["west"], [("west", "hub"), ("west", "pier")], others=("hub", "pier")),
    ],
    ids=["node", "link", "attribute", "one left"],
)
def test_edit_of_nodes_that_share_a_label_is_refused(load, mesh_storage, edited, strict):
    load(build_graph(["east", "west"], LINKS))
    with pytest.raises(topology.InvalidFileError, match="unclear which stored node") as raised:
        load(edited, strict=strict)
    assert (len(raised.value.problems), raised.value.options) == (1, ())
    assert (mesh_storage.nodes.count(), mesh_storage.routes.count()) == (3, 2)


def test_second_node_with_a_stored_label_is_refused(load):
    load(build_graph(["west"], LINKS[1:]))
    with pytest.raises(topology.InvalidFileError, match="unclear which stored node"):
        load(build_graph(["east", "west"], LINKS))


def test_remaining_node_with_a_suffix_is_not_duplicated(load, mesh_storage):
    load(build_graph(["east", "west"], LINKS))
    mesh_storage.nodes.delete_many(Node.name == "Mast")
    with pytest.raises(topology.InvalidFileError, match="unclear which stored node"):
        load(build_graph(["west"], LINKS[1:]))


def test_rest_of_a_graph_with_shared_labels_may_change(load):
    load(build_graph(["east", "west"], LINKS))
    result = load(build_graph(["east", "west"], [*LINKS, ("hub", "pier")], others=("pier", "hub")))
    assert (result.nodes.added, result.routes.added) == (1, 1)


def test_stored_names_as_labels_permit_the_edit(load):
    load(build_graph(["east", "west"], LINKS))
    names = ["Dock", "Mast", "Mast (2)"]
    result = load(build_graph([], [(name, "hub") for name in names], others=[*names, "hub"]))
    assert (result.nodes.added, result.routes.added) == (1, 1)


def test_lenient_import_needs_the_addresses_to_tell_nodes_apart(load, mesh_storage):
    load("name,ip\nprinter,10.0.0.1\nprinter,10.0.0.2\n", strict=False)
    with pytest.raises(topology.InvalidFileError, match="unclear which stored node"):
        load("name,ip_address\nprinter,10.0.1.2\nprinter,10.0.1.1\n", strict=False)
    load("name,ip_address\nprinter,10.0.1.2\nprinter,10.0.0.1\n", strict=False)
    assert list_addresses(mesh_storage) == {"printer": "10.0.0.1", "printer (2)": "10.0.1.2"}


def test_strict_row_does_not_take_over_the_address_of_a_node_with_a_suffix(load):
    load("name,ip_address\nprinter,10.0.0.1\nprinter,10.0.0.2\n", strict=False)
    with pytest.raises(topology.InvalidFileError, match="unclear which stored node"):
        load("name,ip_address\nprinter,10.0.0.2\n")
    assert load("name,ip_address\nprinter,10.0.0.3\n").nodes.changed == 1


def test_shared_labels_are_checked_although_the_graph_mentions_addresses(load):
    drawing = draw(["Tower", "10.0.0.1"], ["Tower", "10.0.0.2"])
    load(drawing, "graphml", columns={"ip_address": ""})
    assert load(drawing, "graphml").nodes.unchanged == 2
    with pytest.raises(topology.InvalidFileError, match="unclear which stored node"):
        load(draw(["Tower", "10.0.0.2"]), "graphml", columns={"ip_address": "second_label"})


def test_edit_of_drawn_nodes_without_a_label_is_refused(load):
    load(draw(["A"], [""]), "graphml")
    assert load(draw(["A"], [""], ["B"]), "graphml").nodes.added == 1
    with pytest.raises(topology.InvalidFileError, match="an edit renumbers them"):
        load(draw([""], [""]), "graphml")


def test_ports_of_one_console_server_share_its_address(load, mesh_storage):
    load("host,port\n10.0.0.1,5001\n10.0.0.1,5002\n", strict=False)
    assert list_addresses(mesh_storage) == {"10.0.0.1": "10.0.0.1", "10.0.0.1 (2)": "10.0.0.1"}
    with pytest.raises(topology.InvalidFileError, match="unclear which stored node"):
        load("host,port\n10.0.0.1,5002\n")


def test_address_in_a_further_label_is_asked_for(load, mesh_storage):
    drawing = draw(["sw-1", "10.0.0.1", "X100"], ["sw-2", "Access", "10.0.0.2"])
    with pytest.raises(topology.InvalidFileError) as raised:
        load(drawing, "graphml")
    assert raised.value.options == ("--column", "ip_address=second_label")
    load(drawing, "graphml", columns={"ip_address": "second_label"})
    assert list_addresses(mesh_storage) == {"sw-1": "10.0.0.1", "sw-2": "10.0.0.2"}


@pytest.mark.parametrize(
    ("content", "suffix"),
    [
        (draw(["sw-1\n10.0.0.1"], ["cloud"], ["printer"]), "graphml"),
        (draw(["sw-1", "IP: 10.0.0.1"]), "graphml"),
        (build_graph(["a"], [], others=("b", "c"), description="at 10.0.0.1"), "json"),
        (build_graph([], [("a", "b"), ("a", "b:eth1")], others=("a", "b")), "json"),
        ({"nodes": [{"name": "a", "ip": "10.0.0.1"}], "links": [{"a": {"node": "a"}, "z": {"node": "b"}}]}, "json"),
        ("name,ip_address,loopback\na,10.0.0.1,\nb,,10.0.0.2\n", "csv"),
        ("Hostname,IP,Remark\na,10.0.0.1,\nb,,is at 10.0.0.2\n", "csv"),
        ("name,ip,fqdn\na,10.0.0.1,\nb,,b.example.com\n", "csv"),
        ("name,oob_ip\na,10.0.0.1\n", "csv"),
    ],
)
def test_refusal_advises_nothing_that_discards_a_link_or_an_address(load, content, suffix):
    with pytest.raises(topology.InvalidFileError) as raised:
        load(content, suffix)
    assert raised.value.options == ()
    assert "command:" not in str(raised.value)


@pytest.mark.parametrize(
    "columns", [("device_name", "hostname"), ("hostname", "device_name"), ("device", "host"), ("Host", "hostname")]
)
def test_addresses_under_a_host_header_are_not_names(load, mesh_storage, columns):
    row = ["10.0.0.1" if column.startswith("host") else "rt-1" for column in columns]
    load(f"{','.join(columns)},port\n{','.join(row)},22\n")
    assert list_addresses(mesh_storage) == {"rt-1": "10.0.0.1"}
