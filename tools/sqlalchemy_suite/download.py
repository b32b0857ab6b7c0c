"""Download SQLAlchemy's source distribution, because its wheels do not include the tests."""

import subprocess
import sys
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path

from tools.sqlalchemy_suite.errors import SuiteError


def download_source(home: Path) -> Path:
    """Return the unpacked source distribution of the installed SQLAlchemy, and download it if `home` lacks it."""
    installed = version("sqlalchemy")
    source = home / f"sqlalchemy-{installed}"
    if source.exists():
        return source

    print(f"Downloading the tests of SQLAlchemy {installed}.", flush=True)
    home.mkdir(parents=True, exist_ok=True)
    # An interrupted download must not leave a folder that the next command would take for complete.
    with tempfile.TemporaryDirectory(dir=home) as temporary:
        command = [sys.executable, "-m", "pip", "--disable-pip-version-check", "download", "--quiet", "--no-deps"]
        command += ["--no-binary", "sqlalchemy", "--dest", temporary, f"sqlalchemy=={installed}"]
        if subprocess.call(command):
            raise SuiteError(f"pip could not download the source of SQLAlchemy {installed}; see its message above")
        (path,) = Path(temporary).glob("*.tar.gz")
        with tarfile.open(path) as archive:
            archive.extractall(temporary, filter="data")
        Path(temporary, source.name).rename(source)
    return source
