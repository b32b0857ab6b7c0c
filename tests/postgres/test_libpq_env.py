"""The environment of the process belongs to all its threads; libpq alone is shown another one."""

from __future__ import annotations

import ctypes
import os
import subprocess

import pytest

from mesh_storage import MeshStorage
from mesh_storage.postgres.connect import libpq_env

GETENV = ctypes.CDLL(None).getenv
GETENV.restype = ctypes.c_char_p


@pytest.fixture(autouse=True)
def variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGTZ", "Nowhere/Nowhere")
    monkeypatch.setenv("PGSERVICE", "no such service")


def test_opening_changes_no_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    changed: list[object] = []
    for name in ("putenv", "unsetenv"):
        monkeypatch.setattr(os, name, lambda *given: changed.append(given))
    with MeshStorage.open("memory:") as storage, storage.begin() as uow:
        uow.state.put("k", b"1")
    assert changed == []
    monkeypatch.undo()


def test_c_code_sees_no_hidden_variable_and_all_others() -> None:
    with libpq_env.masked_env_vars():
        assert (GETENV(b"PGTZ"), GETENV(b"PATH")) == (None, os.environ["PATH"].encode())
    assert GETENV(b"PGTZ") == b"Nowhere/Nowhere"
    assert b"PGTZ=Nowhere/Nowhere" in subprocess.run(["env"], stdout=subprocess.PIPE, check=True).stdout


def test_a_variable_that_is_set_meanwhile_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    for value in ("1", "2", None):
        with libpq_env.masked_env_vars():
            if value is None:
                monkeypatch.delenv("SET_MEANWHILE")
            else:
                monkeypatch.setenv("SET_MEANWHILE", value)
        expected = None if value is None else value.encode()
        assert (GETENV(b"SET_MEANWHILE"), GETENV(b"PGTZ")) == (expected, b"Nowhere/Nowhere")
        with libpq_env.masked_env_vars():
            assert (GETENV(b"SET_MEANWHILE"), GETENV(b"PGTZ")) == (expected, None)
