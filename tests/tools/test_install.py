"""uv uses pip's index, and pip takes over if uv cannot be installed."""

import hashlib
import os
import shutil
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


def publish(index, version):
    """Add a wheel to an index, and return its line for a lock file."""
    wheel = index / "sample" / f"sample-{version}-py3-none-any.whl"
    wheel.parent.mkdir(parents=True)
    info = f"sample-{version}.dist-info"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: sample\nVersion: {version}\n")
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr(f"{info}/RECORD", "")
    wheel.with_name("index.html").write_text(f'<!DOCTYPE html><a href="{wheel.name}">{wheel.name}</a>')
    return f"sample=={version} --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}"


@pytest.mark.heavy
@pytest.mark.parametrize(("installer", "source"), [("pip", "folder"), ("uv", "two indexes")])
def test_installer_finds_what_pip_is_configured_to_find(tmp_path, installer, source):
    older, mirror = tmp_path / "older", tmp_path / "mirror"
    (older / "sample").mkdir(parents=True)
    (older / "sample/index.html").write_text('<a href="sample-2-cp27-cp27m-win32.whl">another platform only</a>')
    (tmp_path / "lock").write_text(publish(mirror, 2))
    venv.create(tmp_path / "venv", with_pip=True)
    shutil.copy(pytest.importorskip("uv").find_uv_bin(), tmp_path / "venv/bin/uv")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PIP_", "UV_"))}
    environment |= {"PIP_CONFIG_FILE": os.devnull, "UV_NO_CONFIG": "1", "UV_NO_CACHE": "1"}
    if source == "folder":
        environment |= {"PIP_INDEX_URL": older.as_uri(), "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(mirror / "sample")}
    else:
        environment |= {"PIP_INDEX_URL": mirror.as_uri(), "PIP_EXTRA_INDEX_URL": older.as_uri()}
    subprocess.run([tmp_path / "venv/bin/python", install.__file__, tmp_path / "lock"], env=environment, check=True)
    assert next(tmp_path.rglob("sample-2.dist-info/INSTALLER")).read_text().strip() == installer
