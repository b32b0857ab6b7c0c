"""The jobs that start a storage, a test's database or a process. A `_plain` function is SQLAlchemy's side."""

import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from sqlalchemy import NullPool, create_engine, func, select
from sqlalchemy.orm import Session

from benchmarks.jobs.job import Job, Side, add_driver, run_within
from mesh_storage import MeshStorage, Node
from mesh_storage.testing import Databases

_ALEMBIC_ENV = """
from alembic import context
import mesh_storage
mesh_storage.schema.run_migrations(context, mesh_storage.models.Base.metadata)
"""
_IMPORT = "from mesh_storage import MeshStorage, Node"
_IMPORT_PLAIN = """
import os, psycopg, sqlalchemy as sa
from mesh_storage.models import Base, Node
"""
_QUERY = f"""
{_IMPORT}
MeshStorage.open().nodes.count()
"""
_QUERY_PLAIN = f"""
{_IMPORT_PLAIN}
engine = sa.create_engine(os.environ["URL"])
sa.orm.Session(engine).query(Node).count()
"""
_CREATE_ALL = f"""
import alembic.command
{_IMPORT_PLAIN}
engine = sa.create_engine(os.environ["URL"])
Base.metadata.create_all(engine)
"""


def _run_python(folder: Path, url: str, *arguments: str) -> None:
    environment = os.environ | {"MESH_STORAGE_URL": url, "URL": add_driver(url)}
    process = subprocess.run(
        [sys.executable, *arguments], env=environment, cwd=folder, check=False, capture_output=True, text=True
    )
    if process.returncode:
        raise RuntimeError(f"python {' '.join(arguments)} failed:\n{process.stderr}")


def _open_and_count(url: str, _number: int) -> int:
    with MeshStorage.open(url) as storage:
        return storage.nodes.count()


def _open_and_count_plain(url: str, _number: int) -> int | None:
    with Session(create_engine(add_driver(url), poolclass=NullPool)) as session:
        return session.scalar(select(func.count(Node.id)))


def list_jobs(server: Databases, url: str, folder: Path) -> Iterator[Job]:
    """Create an Alembic project in the empty `folder`, and yield the jobs."""

    def define(name: str, ours: Side, plain: Side, *, calls: int = 1) -> Job:
        return Job(f"start: {name}", ours, plain, calls, is_traced=False, is_in_mean=False)

    def start_python(*arguments: str) -> Side:
        return lambda _number: _run_python(folder, url, *arguments)

    def start_python_without_schema(*arguments: str) -> Side:
        def call(_number: int) -> None:
            with server.fresh(with_schema=False) as empty_url:
                _run_python(folder, empty_url, *arguments)

        return call

    _run_python(folder, url, "-m", "alembic", "init", "migrations")
    (folder / "migrations/env.py").write_text(_ALEMBIC_ENV, "utf-8")
    yield define("open, count, close", partial(_open_and_count, url), partial(_open_and_count_plain, url), calls=5)
    yield define(
        "fixture's database",
        run_within(server.fresh, _open_and_count),
        run_within(server.fresh, _open_and_count_plain),
        calls=2,
    )
    yield define("import", start_python("-c", _IMPORT), start_python("-c", _IMPORT_PLAIN))
    yield define("first query", start_python("-c", _QUERY), start_python("-c", _QUERY_PLAIN))
    yield define(
        "--help (Alembic's)", start_python("-m", "mesh_storage", "--help"), start_python("-m", "alembic", "--help")
    )
    yield define(
        "upgrade head (create_all)",
        start_python_without_schema("-m", "alembic", "upgrade", "head"),
        start_python_without_schema("-c", _CREATE_ALL),
    )
