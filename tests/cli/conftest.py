"""A fixture that runs the command line in the test process."""

import functools
import json
import signal
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from mesh_storage.cli import Exit, main
from mesh_storage.cli.arguments import parser

SECRET = "hush-hush"  # noqa: S105 - must never be printed
Call = Callable[..., tuple[int, Any, str]]
cached_parser = functools.cache(parser)
"""Building the parser takes longer than most commands."""


@pytest.fixture
def call(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Call]:
    """Yield a function that runs a command and returns its exit code, stdout (parsed with `--json`) and stderr."""

    def run(*arguments: object) -> tuple[int, Any, str]:
        capsys.readouterr()
        try:
            status = main([str(argument) for argument in arguments])
        except SystemExit as end:
            status = int(end.code or 0)
        out, err = capsys.readouterr()
        assert SECRET not in out + err
        return status, json.loads(out) if "--json" in arguments and status != Exit.USAGE else out, err

    monkeypatch.delenv("COLUMNS", raising=False)
    monkeypatch.setattr("mesh_storage.cli.parser", cached_parser)
    before = signal.getsignal(signal.SIGTERM)
    yield run
    signal.signal(signal.SIGTERM, before)
