"""`mesh-storage import` explains how it reads a file."""

import io
import json
import shlex

import pytest

from mesh_storage import Node, topology
from mesh_storage.cli import Exit
from tests.support import reusable_database

mesh_storage_url = reusable_database.mesh_storage_url


@pytest.fixture
def pipe(call, mesh_storage_url, monkeypatch):
    def run(text, *flags):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        return call("import", "-", *flags, "--url", mesh_storage_url)

    return run


def test_dry_run_shows_the_mapping_and_the_first_changes(pipe, mesh_storage):
    mesh_storage.nodes.add(Node(name="n0", ip_address="old"))
    text = "Asset,IP,Site,password\n" + "".join(f"n{number},10.0.0.{number},ams,hush-hush\n" for number in range(13))
    status, output, _ = pipe(text, "--format=csv", "--column=name=Asset", "--label=site=Site", "--dry-run")
    assert output.splitlines()[:2] == [
        "standard input: read 'Asset' as name, 'IP' as ip_address, 'Site' as label site",
        "change node 'n0': ip_address 'old' -> '10.0.0.0', labels {} -> {'site': 'ams'}",
    ]
    assert (status, "and 2 more changes" in output, mesh_storage.nodes.count()) == (Exit.OK, True, 1)


@pytest.mark.usefixtures("mesh_storage")
def test_repeated_problems_are_grouped_and_json_lists_them_all(pipe):
    text = "name\n" + "".join(f"n{number}\n" for number in range(100))
    status, _, error = pipe(text, "--format=csv")
    assert (status, len(error.splitlines()), "100 times: line 2, line 3" in error) == (Exit.FAILED, 5, True)
    status, output, _ = pipe(text, "--format=csv", "--json")
    assert (status, output["error"], len(output["problems"])) == (Exit.FAILED, "InvalidFileError", 100)
    assert pipe(text, "--format=csv", "--json", "--lenient")[1]["nodes"]["added"] == 100
    assert pipe("source,target,latency_ms\nn1,n2,1.5", "--format=csv", "--json")[1]["changes"] == [
        {"kind": "routes", "name": "n1 -> n2", "old": None, "new": {"latency_ms": 1.5}}
    ]


def test_incomplete_arguments_name_the_remedy(pipe):
    assert "--format" in pipe("name\n")[2]
    assert pipe("name\n", "--label=site")[0] == Exit.USAGE


def test_lack_of_memory_is_reported_without_a_traceback(pipe, monkeypatch):
    def fail(*_arguments, **_options):
        raise MemoryError

    monkeypatch.setattr(topology, "import_file", fail)
    assert "ran out of memory" in pipe("", "--format=csv")[2]


def test_edge_list_without_nodes_names_the_option_that_creates_them(call, mesh_storage_url, tmp_path):
    path = tmp_path / "cables.csv"
    path.write_text("side_a_device,side_b_device\nx,y\ny,z\n")
    command = ("import", path, "--mesh", "cables", "--url", mesh_storage_url)
    status, _, error = call(*command)
    assert (status, "--create-nodes" in error) == (Exit.FAILED, True)
    answers = [call(*command, "--create-nodes", "--json")[1] for _ in range(2)]
    assert [(answer["nodes"]["added"], answer["routes"]["added"]) for answer in answers] == [(3, 2), (0, 0)]


GRAPH = {"nodes": [{"name": "a", "ip": "10.0.0.2"}, {"name": "b", "ip": "10.0.0.3"}]}
LINK = {"source": "a", "target": "b"}
NODE = '<graphml><graph><node id="n0"><data key="label">a</data>{}</node></graph></graphml>'
ADDRESS = '<data key="ip_address">10.0.0.2</data>'


@pytest.mark.parametrize(
    ("content", "options"),
    [
        ("name,ip_address,prot\na,10.0.0.2,9000", "--column port=prot"),
        ("name,IP Adress\na,10.0.0.2", "--column 'ip_address=IP Adress'"),
        ("nmae,ip_address\na,10.0.0.2", "--column name=nmae"),
        ("name,ip_address,prot\na,10.0.0.2,22/tcp", "--column port="),
        ("name,ip_address,prot\na,,1\na,10.0.0.3,2", "--column port=prot --lenient"),
        ("name,ip_address,labels\na,10.0.0.2,site=ams", "--column labels="),
        ("name,ip_address,source,target\na,10.0.0.2,x,y", "--column name=name"),
        ("Name,IP\ngw,10.9.9.9", "--column ip_address=IP"),
        ("Wing,Host,IP\neast,gw,10.9.9.9", "--column name=Host"),
        ("Camera,Switch,IP\ncam,gw,10.9.9.9", "--column name=Camera"),
        ("Host,VM,IP\ngw,web,10.9.9.9", "--column name=VM"),
        ("Device,Interface,IP\na,eth0,10.0.0.2\na,eth1,10.0.0.3", "--column name=Device --lenient"),
        ("Device,lan_ip,wan_ip\na,10.0.0.2,10.0.1.2", "--column ip_address=lan_ip"),
        ("name,Where\na,10.0.0.2", "--column ip_address=Where"),
        ("name,Gateway\na,10.0.0.2", "--lenient"),
        ("Hostname,Site\na,ams", "--lenient"),
        ("Hostname,IP\n,10.0.0.2", "--lenient"),
        ("Hostname,IP,Status\na,10.0.0.2,-", "--column status="),
        ("Hostname,IP,Status\na,10.0.0.2,up\nb,10.0.0.3,?", "--lenient"),
        ("AP Name,IP\na,10.0.0.2", "--column 'name=AP Name'"),
        ("ip,username,password\n10.0.0.2,admin,hunter2", "--lenient"),
        ("name,ip_or_subnet\na,10.0.0.2\nb,DHCP", "--column ip_address=ip_or_subnet --lenient"),
        ("name,IP/Mask\na,10.0.0.2/24", "--column ip_address=IP/Mask"),
        ("id,name,ip\nt1,Tower,10.0.0.2\nt2,Tower,10.0.0.3", "--column name=id"),
        ("Tower ID,name,ip\nt1,Tower,10.0.0.2\nt2,Tower,10.0.0.3", "--column 'name=Tower ID'"),
        ("id,name,ip\n1,Tower,10.0.0.2\n2,Tower,10.0.0.3", "--lenient"),
        ("Id,IP\nroof,10.0.0.2", "--column name=Id"),
        ("From,To,Csot\ngw,a,4\ngw,gw,1", "--column cost=Csot --create-nodes --lenient"),
        (GRAPH | {"links": [LINK | {"target": "c"}]}, "--lenient"),
        (GRAPH | {"links": [LINK | {"cost": 0.4}]}, "--column cost="),
        (GRAPH | {"links": [LINK | {"target": "a"}]}, "--lenient"),
        (
            [{"name": "a", "ip_address": "a", "port": 1}, {"name": "b", "ip_address": "b", "prot": 2}],
            "--column port=port",
        ),
        (NODE.format('<data key="loopback">10.0.0.2</data>'), "--column ip_address=loopback"),
        (NODE.format('<data key="host">a.example.com</data>'), "--column ip_address=host"),
        (NODE.format('<data key="gateway">10.0.0.2</data>'), "--column ip_address="),
        ({"nodes": [{"id": 0, "title": "a"}], "links": []}, "--column name=title"),
        (NODE.format(ADDRESS + '<data key="Port">1</data>'), "--column port=Port"),
    ],
)
def test_refusal_names_the_options_that_import_the_file(pipe, mesh_storage, content, options):
    mesh_storage.nodes.add(Node(name="gw", ip_address="10.0.0.1"))
    before = topology.export_text(mesh_storage, format="json").text
    text = content if isinstance(content, str) else json.dumps(content)
    flags = ["--strict", "--format", {"{": "json", "[": "json", "<": "graphml"}.get(text[0], "csv")]
    status, _, error = pipe(text, *flags)
    assert (status, error.splitlines()[-1]) == (Exit.FAILED, f"  command: {options}")
    assert [*pipe(text, *flags, "--json")[1]["options"]] == shlex.split(options)
    assert topology.export_text(mesh_storage, format="json").text == before
    assert pipe(text, *flags, *shlex.split(options))[0] == Exit.OK
    assert topology.export_text(mesh_storage, format="json").text != before


@pytest.mark.parametrize(
    "content",
    [
        "name,ip_address\n# a,10.0.0.2",
        "name,ip_address\na,10.0.0.300",
        "Hostname,IP\na,10.0.0.300\nb,",
        "Hostname,IP\na,10.0.0.2\nb,offline\nc,cloud",
        "Hostname,IP\na,10.0.0.2\na,10.0.0.2",
        "name,Gateway IP\na,10.0.0.2\nb,10.0.1.2",
        GRAPH | {"ruotes": [LINK]},
        GRAPH | {"printers": [{"name": "c", "ip": "10.0.0.4"}]},
        GRAPH | {"wireless": [{"ap_name": "c", "ip": "10.0.0.4"}]},
        GRAPH | {"switches": ["c"]},
        '{"nodes": [{"name": "a", "ip_address": "a"}], "nodes": [{"name": "b", "ip_address": "b"}]}',
        {"nodes": [{"name": "a"}, {"name": "a"}, {"name": "b"}], "links": [LINK]},
        {"nodes": [{"id": "a", "interfaces": [{"address": "10.0.0.2"}]}], "links": []},
    ],
)
def test_refusal_advises_no_option_that_would_store_a_wrong_value_or_drop_a_row(pipe, mesh_storage, content):
    text = content if isinstance(content, str) else json.dumps(content)
    flags = ["--json", "--format", "json" if text[0] == "{" else "csv"]
    status, answer, _ = pipe(text, *flags)
    assert (status, [*answer["options"]], mesh_storage.nodes.count()) == (Exit.FAILED, [], 0)
    assert pipe(text, *flags, "--lenient")[0] == Exit.OK


@pytest.mark.usefixtures("mesh_storage")
def test_refusal_lists_the_problems_that_an_option_reveals(pipe):
    text = f"name,ip_adress,prot\na,10.0.0.1,1\na,10.0.0.2,2\n{'x' * 256},10.0.0.3,3\n"
    answer = pipe(text, "--format=csv", "--json")[1]
    assert [(problem["location"], problem["column"]) for problem in answer["problems"]] == [
        ("the header", "ip_adress"),
        ("the header", "prot"),
        ("line 3", "name"),
        ("line 4", "name"),
    ]
    assert not answer["options"]
    assert "Python:  columns={'ip_address': 'ip_adress', 'port': 'prot'}, strict=False" in answer["message"]


def test_encoding_option_reads_a_code_page(call, mesh_storage, mesh_storage_url, tmp_path):
    (tmp_path / "a.csv").write_text("name,ip_address\nŁódź,10.0.0.1\n", encoding="cp1250")
    command = ("import", tmp_path / "a.csv", "--url", mesh_storage_url)
    assert "--encoding" in call(*command)[2]
    assert call(*command, "--encoding", "cp1250")[0] == Exit.OK
    assert [node.name for node in mesh_storage.nodes.list()] == ["Łódź"]
