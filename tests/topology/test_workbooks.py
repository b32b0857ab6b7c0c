"""A workbook is stored as a spreadsheet program shows it, or refused."""

import io
import zipfile

import openpyxl
import pytest

from mesh_storage import Node, topology

HEADER = ["name", "ip_address", "description"]
STRINGS_TYPE = "application/vnd.openxmlformats-officedocument.spreadsheetml.sharedStrings+xml"


@pytest.fixture
def save(tmp_path):
    """Return a function that saves sheets. `cell` replaces the XML of C2, and may refer to one shared string."""

    def write(*sheets, cell=None, shared=""):
        workbook = openpyxl.Workbook()
        for number, rows in enumerate(sheets):
            sheet = workbook.create_sheet(f"part {number}")
            for row in rows:
                sheet.append(row)
        workbook.save(original := io.BytesIO())
        with zipfile.ZipFile(original) as source:
            parts = {name: source.read(name).decode() for name in source.namelist()}
        if cell is not None:
            sheet_name = "xl/worksheets/sheet2.xml"
            start, _, end = parts[sheet_name].rpartition("</row>")
            parts[sheet_name] = f"{start}{cell}</row>{end}"
            override = f'<Override PartName="/xl/strings.xml" ContentType="{STRINGS_TYPE}"/>'
            parts["[Content_Types].xml"] = parts["[Content_Types].xml"].replace("<Override", f"{override}<Override", 1)
            namespace = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
            parts["xl/strings.xml"] = f'<sst xmlns="{namespace}"><si><t>{shared}</t></si></sst>'
        with zipfile.ZipFile(tmp_path / "a.xlsx", "w") as target:
            for name, text in parts.items():
                target.writestr(name, text)
        return tmp_path / "a.xlsx"

    return write


@pytest.mark.parametrize("cell", ["=A1", "#REF!", "#N/A", "#NUM!", "#NULL!", "#DIV/0!"])
def test_cell_without_a_value_never_changes_the_column(mesh_storage, save, cell):
    mesh_storage.nodes.add(Node(name="gw", ip_address="10.0.0.1", description="roof"))
    path = save([HEADER, ["gw", "10.0.0.2", cell]])
    with pytest.raises(topology.InvalidFileError, match=r"line 2, column description: .* recalculate"):
        topology.import_file(mesh_storage, path)
    assert "uncalculated formula" in topology.import_file(mesh_storage, path, strict=False).warnings[0]
    assert [(node.ip_address, node.description) for node in mesh_storage.nodes.list()] == [("10.0.0.2", "roof")]


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        ([HEADER, ["a", "a"], ["=A2", "=B2"]], {}),
        ([["name", "ip_address", "=C9"], ["a", "a", 1]], {}),
        ([["name", "ip_address", "Site"], ["a", "a", "#N/A"]], {"labels": {"site": "Site"}}),
    ],
    ids=["row", "header", "label"],
)
def test_cell_without_a_value_is_refused_wherever_it_is_used(save, rows, options):
    with pytest.raises(topology.InvalidFileError, match=r"no stored result|has the error"):
        topology.read_file(save(rows), **options)


def test_errors_in_a_title_or_an_unrelated_column_need_no_option(save):
    path = save([["=TODAY()"], ["name", "ip_address", "Price"], ["a", "a", "#N/A"], [None, None, "=SUM(C3)"]])
    assert [node.values for node in topology.read_file(path).nodes] == [{"name": "a", "ip_address": "a"}]


@pytest.mark.parametrize(
    ("cell", "shared", "expected"),
    [
        ('<c r="C2" t="str"><f>A2</f><v>a</v></c>', "", "a"),
        ('<c r="C2" t="str"><f>""</f><v></v></c>', "", ""),
        ('<c r="C2" s="0"/>', "", ""),
        ('<c r="C2" t="s"><v>0</v></c>', "#REF!", "#REF!"),
        ('<c r="C2" t="s"><v>0</v></c>', "a_x000D_\nb _xD83D__xDE00_", "a\r\nb \U0001f600"),
        ('<c r="C2" t="s"><v>0</v></c>', "_x005F_x0041_", "_x0041_"),
        ('<c r="C2" t="inlineStr"><is><t>a_x000D_b</t></is></c>', "", "a\rb"),
    ],
)
def test_cell_has_the_value_that_a_spreadsheet_shows(save, cell, shared, expected):
    [node] = topology.read_file(save([HEADER, ["a", "a"]], cell=cell, shared=shared)).nodes
    assert node.values["description"] == expected


def test_second_sheet_of_nodes_is_not_dropped(save):
    path = save([HEADER, ["a", "10.0.0.1"]], [["Hostname", "IP"], ["b", "10.0.0.2"]])
    with pytest.raises(topology.InvalidFileError, match=r"sheet 'part 1'.*: the sheet also lists nodes") as raised:
        topology.read_file(path)
    assert raised.value.options == ()
    assert len(topology.read_file(path, strict=False).nodes) == 1


@pytest.mark.parametrize(
    "rows",
    [
        [["AP Name", "IP Address"], ["ap", "10.0.0.2"]],
        [["Drucker"], ["Gerät", "Adresse"], ["laser", "10.0.0.2/24"]],
        [["ap", "10.0.0.2"]],
        [["Unit", "IP/Mask"], ["b", "10.0.1.1/24"]],
        [["Printer", "Network Address"], ["b", "10.0.1.1"]],
        [["Unit", "Gateway IP"], ["b", "10.0.1.1"], ["c", "10.0.1.2"]],
        [["Gateway Name", "Gateway IP", "LAN"], ["b", "10.0.1.1", "10.0.1.0/24"]],
        [["Hostname", "Site"], ["b", "ams"]],
        [["AP Name", "MAC"], ["ap", "02:00:00:00:00:01"]],
    ],
)
def test_sheet_of_devices_is_not_dropped_whatever_its_headers(save, rows):
    with pytest.raises(topology.InvalidFileError, match=r"sheet 'part 1'.* import each with --sheet"):
        topology.read_file(save([HEADER, ["a", "10.0.0.1"]], rows))


@pytest.mark.parametrize(
    "rows",
    [
        [["VLAN", "Name", "Subnet", "Gateway", "DHCP Start"], [7, "guests", "10.7.0.0/24", "10.7.0.1", "10.7.0.9"]],
        [["VLAN", "Network Address", "Mask", "Gateway"], [7, "10.7.0.64", "255.255.255.192", "10.7.0.65"]],
        [["Room", "Gateway IP"], ["lab", "10.0.1.1"], ["hall", "10.0.1.1"]],
        [["Hostname", "Warranty"], ["a", "2030"]],
        [["Model", "Firmware"], ["S24", "16.9.3.1"]],
        [["Name", "Phone"], ["Kim", "1234"]],
    ],
)
def test_sheet_without_further_devices_needs_no_option(save, rows):
    assert len(topology.read_file(save([HEADER, ["a", "10.0.0.1"]], rows)).nodes) == 1
