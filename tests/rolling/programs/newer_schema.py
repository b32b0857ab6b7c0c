"""A pytest plugin that makes a release's tests use the schema of this checkout."""

import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote, urlencode

from mesh_storage import schema
from mesh_storage.schema import deploy


def by_the_checkout(url: str, *command: str) -> str:
    checkout = os.environ["CHECKOUT"]
    environment = {**os.environ, "PYTHONPATH": checkout, "MESH_STORAGE_URL": url}
    done = subprocess.run(
        [sys.executable, "-m", "mesh_storage", *command],
        cwd=checkout,
        env=environment,
        check=True,
        stdout=subprocess.PIPE,
    )
    return done.stdout.decode()


def upgrade_server(server, revision: str = "head") -> None:
    """Upgrade the database with this checkout instead of the release."""
    assert revision == "head"
    parameters = {**server.connect}
    path = quote(str(parameters.pop("dbname")), "")
    by_the_checkout(f"postgresql:///{path}?{urlencode(parameters, quote_via=quote)}", "upgrade")
    Path("upgraded-by-the-checkout").touch()


def grants(url: str, *, service: str) -> list[str]:
    """Return the GRANT statements of this checkout, which an operator would run after upgrading."""
    return by_the_checkout(url, "roles", "--service", service).splitlines()


deploy.upgrade_server = upgrade_server
schema.grants = grants
