"""Files with our columns and extra columns give the same rows as in 0.2.0, or are rejected by both releases."""

from __future__ import annotations

import json
import random

import pytest

from tests.rolling.conftest import RELEASES, taken
from tests.topology import import_each

NODE_COLUMNS = {
    "ip_address": ["192.0.2.1", "2001:db8::1", "gw.example.com", "192.0.2.2", ""],
    "port": ["9000", "22", "443", "", "x"],
    "status": ["connected", "STATUS_DOWN", "up", "", "7"],
    "description": ["roof", ""],
    "platform": ["bsd", ""],
}
ROUTE_COLUMNS = {"cost": ["5", "6", "", "1.5"], "latency_ms": ["1.5", ""], "status": ["up", ""]}
EXTRA_COLUMNS = {
    **dict.fromkeys(("bmc_ip", "old_ip", "gateway"), ("198.51.100.1", "198.51.100.2")),
    **dict.fromkeys(("Notes", "OS", "clientVersion", "hostname", "Host", "Label", "labels", "rack"), ("x", "b", "")),
    **dict.fromkeys(("id", "weight"), ("1", "2")),
}


def make_rows(generator):
    if generator.random() < 0.7:
        own = NODE_COLUMNS
        rows = [{"name": name} for name in generator.choices(["a", "b", "c", "new", "other"], k=2)]
    else:
        own = ROUTE_COLUMNS
        rows = [{"source": "a", "target": name} for name in generator.choices(["b", "b", "c", "typo"], k=2)]
    columns = generator.sample([*own.items()], generator.randint(1, 3))
    columns += generator.sample([*EXTRA_COLUMNS.items()], generator.randint(1, len(columns) + 1))
    generator.shuffle(columns)
    return [row | {header: generator.choice(values) for header, values in columns} for row in rows]


def format_csv(rows, spell):
    return "\n".join(map(",".join, [map(spell, rows[0]), *(row.values() for row in rows)]))


def format_graphml(rows):
    headers = [header for header in rows[0] if header not in ("name", "id", "Label", "status")]
    keys = "".join(f'<key id="{header}" for="node" attr.name="{header}" attr.type="string"/>' for header in headers)
    data = {row["name"]: "".join(f'<data key="{header}">{row[header]}.x</data>' for header in headers) for row in rows}
    nodes = "".join(f'<node id="{name}">{text}</node>' for name, text in data.items())
    return f'<graphml>{keys}<graph edgedefault="directed">{nodes}</graph></graphml>'


def drop_new_columns(rows):
    """Remove the columns that the release does not export. By our naming rule, they begin with `mesh_`."""
    return [{column: value for column, value in row.items() if not column.startswith("mesh_")} for row in rows]


@pytest.mark.heavy
def test_import_matches_the_release_without_synonyms(mesh_storage, mesh_storage_url, tmp_path_factory):
    generator = random.Random(2)
    directory = tmp_path_factory.mktemp("files")
    for number in range(30):
        rows = make_rows(generator)
        (directory / f"{number}.csv").write_text(format_csv(rows, generator.choice([str, str.title])))
        (directory / f"{number}.json").write_text(json.dumps(rows))
        if "name" in rows[0] and "port" not in rows[0]:
            (directory / f"{number}.graphml").write_text(format_graphml(rows))
    release = taken(RELEASES["0.2.0"][0], tmp_path_factory.mktemp("release"))
    status, output = release.run(mesh_storage_url, import_each.__file__, directory)
    assert status == 0, output
    expected = json.loads(output.splitlines()[-1])
    assert {is_accepted for is_accepted, *_ in expected.values()} == {True, False}
    for name, result in import_each.import_each(mesh_storage, directory).items():
        is_accepted, nodes, routes = result
        assert [is_accepted, drop_new_columns(nodes), drop_new_columns(routes)] == expected[name], (
            "version 0.2.0 imports this file differently; begin the name of a new column with mesh_, or else "
            f"restore the earlier result in mesh_storage/topology/:\n{(directory / name).read_text()}"
        )
