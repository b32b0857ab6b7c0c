"""uv uses pip's index, and pip takes over if uv cannot be installed."""

import hashlib
import os
import subprocess
import venv
import zipfile

import pytest

from tools import install


def test_uv_receives_the_index_that_pip_would_use(tmp_path, monkeypatch):
    (tmp_path / "pip.conf").write_text(
        "[global]\nindex-url = http://127.0.0.1/a\n[install]\nindex-url = http://127.0.0.1/b"
    )
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    for name in ("PIP_INDEX_URL", "UV_DEFAULT_INDEX"):
        monkeypatch.delenv(name, raising=False)
    assert install.read_uv_environment()["UV_DEFAULT_INDEX"] == "http://127.0.0.1/b"


@pytest.mark.heavy
def test_pip_installs_from_a_mirror_without_uv(tmp_path):
    wheel = tmp_path / "sample-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("sample.py", "")
        archive.writestr("sample-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: sample\nVersion: 1\n")
        archive.writestr("sample-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr("sample-1.dist-info/RECORD", "")
    (tmp_path / "lock").write_text(f"sample==1 --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}")
    venv.create(tmp_path / "venv", with_pip=True)
    python = tmp_path / "venv/bin/python"
    mirror = os.environ | {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path)}
    subprocess.run([python, install.__file__, tmp_path / "lock"], env=mirror, check=True)
    assert subprocess.call([python, "-c", "import sample"]) == 0
