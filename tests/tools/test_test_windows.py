"""`make test-windows` names the missing prerequisites instead of failing obscurely."""

import platform

import pytest

from tests.support.platforms import needs_linux
from tools import test_windows


@needs_linux("Wine")
@pytest.mark.skipif(platform.machine() != "x86_64", reason="Wine needs x86-64")
def test_missing_programs_are_named(tmp_path, monkeypatch, capsys):
    (tmp_path / "ld").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert test_windows.main([]) == 2
    message = capsys.readouterr().err
    assert ["Wine" in message, "micromamba" in message, "GNU ld" in message] == [True, True, False]
