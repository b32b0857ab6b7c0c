"""An application's subclass of `Settings` reads the variables that it declares."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import AliasChoices, Field, SecretStr
from pydantic_settings import SettingsConfigDict

from mesh_storage import ConfigurationError, MeshStorage, Settings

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


@pytest.mark.parametrize(
    ("lines", "environment"),
    [
        (f"FLEET_URL={URL}", {"FLEET_URL": ""}),
        ("FLEET_URL=memory:", {"FLEET_DSN": URL}),
        ("NAME=\nFLEET_URL=postgresql://127.0.0.1/${NAME:-fleet}", {}),
        ('NAME=fleet${UNSET}\nNOTE="a\nNAME=other\n"\nFLEET_URL=postgresql://127.0.0.1/${NAME}', {}),
    ],
)
def test_alias_has_the_syntax_and_precedence_of_other_variables(monkeypatch, lines, environment):
    Path(".env").write_text(lines, encoding="utf-16")
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert Aliased().url == SecretStr(URL)


def test_other_variables_with_the_prefix_are_not_parsed():
    Path(".env").write_text(f"FLEET_DB_BUILD=$(date)\nFLEET_DB_URL={URL}")
    assert Prefixed().url == SecretStr(URL)


@pytest.mark.parametrize("name", ["MESH_STORAGE_URL", "FLEET_DB_DATABASE_URL"])
def test_misnamed_url_does_not_select_the_bundled_server(monkeypatch, name):
    monkeypatch.setenv(name, URL)
    with pytest.raises(ConfigurationError, match=f"{name}.*rename it to FLEET_DB_URL"):
        MeshStorage.open(settings=Prefixed())
