"""Create sample data from a release, so that tests can check that later releases can read it.

python -m tools.samples REVISION

REVISION is a Git revision of this repository. Its code fills a database on PostgreSQL 16, whose dumps every
supported PostgreSQL version can load. The samples are written to tests/stored, in a directory named after the schema:

- `database.dump`: the database, dumped with `pg_dump --format=custom`,
- `backup.tar.gz`: a backup of the database, and
- `expected.json`: the values that the release read, and the cursors that it returned.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tools.archives import ROOT, extract_commit
from tools.test_matrix import find, server

STORED = ROOT / "tests" / "stored"
VERSION = "16"
MOST_BYTES = 500_000


def make(revision: str) -> Path:
    """Create the samples for a Git revision, and return their directory."""
    programs = find(VERSION)
    assert programs is not None, "the development environment has the bundled server"
    with tempfile.TemporaryDirectory() as temporary, server(programs) as url:
        release = Path(temporary, "release")
        made = Path(temporary, "made")
        made.mkdir()
        extract_commit(revision, release)
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(release),
            "MESH_STORAGE_URL": url,
            "HOME": temporary,
        }
        for command in (["-m", "mesh_storage", "upgrade"], [STORED / "contents.py", url, made]):
            subprocess.run([sys.executable, *command], cwd=temporary, env=environment, check=True)
        dump = ["--format=custom", "--compress=9", "--no-owner", f"--file={made / 'database.dump'}", url]
        subprocess.run([programs / "pg_dump", *dump], check=True)
        manifest = json.loads((made / "backup" / "manifest.json").read_text())
        target = STORED / str(manifest["revision"])
        if target.exists():  # An earlier release has the same schema, and its sample must stay.
            target = target.with_name(f"{target.name}-{revision}")
        target.mkdir(exist_ok=True)
        with tarfile.open(target / "backup.tar.gz", "w:gz") as archive:
            archive.add(made / "backup", "backup", filter=_without_owner)
        for name in ("database.dump", "expected.json"):
            (target / name).write_bytes((made / name).read_bytes())
    return target


def _without_owner(item: tarfile.TarInfo) -> tarfile.TarInfo:
    item.uid = item.gid = 0
    item.uname = item.gname = ""
    return item


if __name__ == "__main__":
    (given,) = sys.argv[1:]
    for file in sorted(make(given).iterdir()):
        print(f"{file.stat().st_size:>9,} {file.relative_to(ROOT)}")
        if file.stat().st_size > MOST_BYTES:
            sys.exit(f"{file.name} is too large to commit: store less data in tests/stored/contents.py")
