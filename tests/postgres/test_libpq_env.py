"""Tests that libpq variables are hidden from C code without changing the environment that other threads use."""

from __future__ import annotations

import ctypes
import os
import subprocess

import pytest

from mesh_storage import MeshStorage
from mesh_storage._postgres.connect import libpq_env

GETENV = ctypes.CDLL(None).getenv
GETENV.restype = ctypes.c_char_p


@pytest.fixture(autouse=True)
def variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGTZ", "Nowhere/Nowhere")
    monkeypatch.setenv("PGSERVICE", "no such service")


@pytest.mark.timing
def test_open_does_not_modify_environment_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    changed: list[object] = []
    for name in ("putenv", "unsetenv"):
        monkeypatch.setattr(os, name, lambda *given: changed.append(given))
    with MeshStorage.open("memory:") as storage, storage.begin() as uow:
        uow.state.put("k", b"1")
    assert changed == []
    monkeypatch.undo()


def test_masked_env_vars_hides_only_libpq_variables_from_c_code() -> None:
    with libpq_env.masked_env_vars():
        assert (GETENV(b"PGTZ"), GETENV(b"PATH")) == (None, os.environ["PATH"].encode())
    assert GETENV(b"PGTZ") == b"Nowhere/Nowhere"
    assert b"PGTZ=Nowhere/Nowhere" in subprocess.run(["env"], stdout=subprocess.PIPE, check=True).stdout


def test_masked_env_vars_preserves_variables_set_while_active(monkeypatch: pytest.MonkeyPatch) -> None:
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
