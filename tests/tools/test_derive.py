"""`make generate` regenerates a file of the sync API if its source or its generator has changed."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.archives import ROOT

pytest.importorskip("unasyncd")


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        ("mesh_storage/aio/clock.py", "sleep", "pause"),
        ("tools/derive.py", '"def close(")', '"def close(").replace("sleep", "pause")'),
        ("pyproject.toml", '"asyncio.Event" =', '"asyncio.sleep" = "signal.pause"\n"asyncio.Event" ='),
    ],
    ids=["source", "script", "settings"],
)
def test_generated_file_follows_a_change(tmp_path, file, old, new):
    def generate():
        subprocess.run([sys.executable, "tools/derive.py"], cwd=tmp_path, check=True, capture_output=True)
        return (tmp_path / "mesh_storage/sync/clock.py").read_text()

    for folder in ("mesh_storage/aio", "mesh_storage/sync", "tools"):
        (tmp_path / folder).mkdir(parents=True)
    for name in ("pyproject.toml", "tools/derive.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "mesh_storage/aio/clock.py").write_text(
        "import asyncio\n\n\nasync def wait():\n    await asyncio.sleep(1)\n"
    )
    assert "pause" not in generate()
    changed = Path(tmp_path, file)
    changed.write_text(changed.read_text().replace(old, new))
    assert "pause" in generate()
