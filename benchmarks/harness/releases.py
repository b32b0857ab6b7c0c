"""Run this tree's benchmark code in processes that import another release of the library."""

import multiprocessing
import sys
import tempfile
from collections.abc import Callable, Generator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

import mesh_storage
from tools.archives import extract_commit


@contextmanager
def extract_release(commit: str) -> Generator[Path]:
    """Yield a temporary directory that holds a commit's library, migrations and example services."""
    with tempfile.TemporaryDirectory(prefix="release-") as name:
        extract_commit(commit, Path(name), "mesh_storage", "alembic", "examples")
        yield Path(name).resolve()


def start_process(release: Path, target: Callable[..., None], *arguments: object) -> tuple[BaseProcess, Connection]:
    """Call `target(pipe, *arguments)` with the library in `release`. Return the process and the pipe's other end."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_run, args=(release, target, theirs, *arguments))
    sys.path.insert(0, str(release))  # A spawned process copies this list before it imports anything.
    try:
        with theirs:
            process.start()
    finally:
        sys.path.remove(str(release))
    return process, ours


def _run(release: Path, target: Callable[..., None], *arguments: object) -> None:
    if Path(mesh_storage.__file__).parents[1] != release:
        raise RuntimeError(f"the process imported {mesh_storage.__file__} instead of the release in {release}")
    target(*arguments)
