"""Follow the recipes of contributing.md in a copy of the repository."""

import shutil
from textwrap import indent

import pytest

from mesh_storage import schema
from tests.docs.conftest import ROOT, run
from tests.docs.test_documents import BLOCKS

FACTORY = '''

class NoteFactory(AggregateFactory[Note]):
    """Builds `Note` objects."""

    class Meta:
        model = Note
'''
USE = """
from pathlib import Path
from mesh_storage import MeshStorage, Node, Note
from mesh_storage.cli import main

with MeshStorage.open("memory:") as storage, MeshStorage.open("memory:") as restored:
    storage.nodes.add(Node(name="a", ip_address="10.0.0.1", mesh_serial_number="serial-7"))
    storage.notes.add(Note(id="n", body="remark"))
    storage.backup("saved")
    restored.restore("saved")
    assert [restored.nodes.count(serial_number=number) for number in ("serial-7", "other")] == [1, 0]
    with restored.mirror("notes") as notes:
        assert notes["n"].body == "remark"
    assert main(["export", "mesh.json", "--url", restored.url]) == 0
    assert "serial-7" in Path("mesh.json").read_text()
"""


@pytest.mark.heavy
@pytest.mark.guarantee(name="manual")
def test_recipes_add_a_column_and_a_watched_aggregate(tmp_path):
    for name in ("mesh_storage", "alembic", "tools", "docs", "examples"):
        shutil.copytree(ROOT / name, tmp_path / name)
    for name in ("alembic.ini", "pyproject.toml", "properdocs.yml"):
        shutil.copy(ROOT / name, tmp_path)
    blocks = (block.text for block in BLOCKS if "recipe" in block.options)

    def python(*arguments):
        status, output = run("python", *arguments, cwd=tmp_path, PYTHONPATH=str(tmp_path))
        assert status == 0, output

    def insert(name, text, *, before):
        path = tmp_path / "mesh_storage" / name
        source = path.read_text()
        position = source.rindex(before)
        path.write_text(source[:position] + text + source[position:])

    def add_revision(offset):
        revision = f"{int(schema.head()) + offset:04}"
        python("-m", "alembic", "revision", "--rev-id", revision, "-m", "Follow a recipe")
        (path,) = tmp_path.glob(f"alembic/versions/{revision}*")
        path.write_text(path.read_text().partition("def upgrade")[0] + next(blocks))
        return revision

    add_revision(1)
    insert("models/infrastructure.py", indent(next(blocks), "    "), before='    node_id = synonym("id")')
    insert("_features/nodes/filters.py", indent(next(blocks), "    "), before="    lost: bool")
    revision = add_revision(2)
    insert("models/infrastructure.py", next(blocks), before="")
    insert("models/aggregates.py", next(blocks).replace("0040", revision), before=")")
    (tmp_path / "mesh_storage/aio/repositories/notes.py").write_text(next(blocks))
    insert("aio/unit_of_work.py", indent(next(blocks), "    "), before="    changes = ")
    insert("testing/factories.py", "from mesh_storage.models import Note\n" + FACTORY, before="")
    assert next(blocks, None) is None
    python("tools/exports.py")
    python("tools/derive.py")
    python("-m", "tools.freeze_triggers")
    python("tools/exports.py", "--check")
    python("-c", USE)
