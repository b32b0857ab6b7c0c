"""An application's subclass of `Settings` reads the variables that it declares."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import AliasChoices, Field, SecretStr
from pydantic_settings import SettingsConfigDict

from mesh_storage import Settings

URL = "postgresql://127.0.0.1/fleet"


class Prefixed(Settings):
    model_config = SettingsConfigDict(env_prefix="FLEET_DB_")


class Aliased(Settings):
    url: SecretStr | None = Field(None, validation_alias=AliasChoices("FLEET_URL", "FLEET_DSN"))


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("is_in_file", [False, True])
@pytest.mark.parametrize(
    ("model", "name"), [(Prefixed, "FLEET_DB_URL"), (Aliased, "FLEET_URL"), (Aliased, "FLEET_DSN")]
)
def test_variable_is_read_and_an_argument_overrides_it(monkeypatch, model, name, is_in_file):
    if is_in_file:
        Path(".env").write_text(f"{name}={URL}\n")
    else:
        monkeypatch.setenv(name, URL)
    assert model().url == SecretStr(URL)
    assert model(url="memory:").url == SecretStr("memory:")
