"""What a platform puts into the environment: settings, what only looks like them, and what is empty."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import SecretStr

from mesh_storage import ConfigurationError, Settings
from mesh_storage.postgres.connect.conninfo import connect_arguments

NOT_OURS = {  # Kubernetes describes services in such variables, whatever their names are
    "MESH_STORAGE_SERVICE_HOST": "10.96.0.12",
    "MESH_STORAGE_SERVICE_PORT": "5432",
    "MESH_STORAGE_SERVICE_PORT_POSTGRES": "5432",
    "MESH_STORAGE_PORT": "tcp://10.96.0.12:5432",
    "MESH_STORAGE_PORT_5432_TCP": "tcp://10.96.0.12:5432",
    "MESH_STORAGE_PORT_5432_TCP_PROTO": "tcp",
    "MESH_STORAGE_PORT_5432_TCP_PORT": "5432",
    "MESH_STORAGE_PORT_5432_TCP_ADDR": "10.96.0.12",
    "MESH_STORAGE_REPLICA_PORT": "tcp://10.96.0.13:5432",
    "MESH_STORAGE_REPLICA_SERVICE_HOST": "10.96.0.13",
    "MESH_STORAGE_TEST_URL": "postgresql://h/x",
}


def surround(monkeypatch: pytest.MonkeyPatch, **variables: str) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


def test_variables_of_kubernetes_and_of_tests_say_nothing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    surround(monkeypatch, **NOT_OURS, MESH_STORAGE_URL="postgresql://db/mesh")
    assert connect_arguments(Settings())["host"] == "db"
    assert Settings().port is None
    assert caplog.records == []


@pytest.mark.parametrize("source", ["environment", ".env"])
def test_variables_that_name_no_setting_are_ignored_with_one_warning(
    source: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    variables = {"MESH_STORAGE_ULR": "hunter2", "mesh_storage_passwort": "hunter2", f"MESH_STORAGE_XYZZY_{source}": "1"}
    if source == "environment":
        surround(monkeypatch, **variables)
    else:
        Path(".env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    for _ in range(2):
        assert Settings(url=SecretStr("memory:")).password is None
    (warning,) = caplog.records
    assert (warning.levelno, vars(warning)["event"]) == (logging.WARNING, "settings")
    said = warning.getMessage()
    assert "'MESH_STORAGE_ULR': no such setting; did you mean 'MESH_STORAGE_URL'?" in said
    assert "'MESH_STORAGE_PASSWORT': no such setting; did you mean 'MESH_STORAGE_PASSWORD'?" in said
    assert f"'MESH_STORAGE_XYZZY_{source.upper()}': no such setting" in said
    assert "hunter2" not in said


def test_an_empty_variable_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    Path(".env").write_text("MESH_STORAGE_USER=me\n")
    surround(monkeypatch, **{f"MESH_STORAGE_{name.upper()}": "" for name in Settings.model_fields})
    assert Settings() == Settings(user="me")


@pytest.mark.parametrize("source", ["environment", "arguments"])
def test_a_line_break_at_the_end_of_a_secret_is_no_part_of_it(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    values = {"url": "postgresql://db/mesh\n", "replica_url": " postgresql://two/\r\n", "password": " p \n"}
    if source == "environment":
        surround(monkeypatch, **{f"MESH_STORAGE_{name.upper()}": value for name, value in values.items()})
        found = Settings()
    else:
        found = Settings(**{name: SecretStr(value) for name, value in values.items()})
    assert [str(getattr(found, name).get_secret_value()) for name in values] == [
        "postgresql://db/mesh", "postgresql://two/", " p "
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("url", '"postgresql://db/mesh"', "quotation marks"),
        ("pool_size", "'5'", "quotation marks"),
        ("url", "postgresql://me:$(DB_PASSWORD)@db/mesh", "has replaced"),
        ("password", "$(DB_PASSWORD)", "has replaced"),
        ("host", "db:5432", "setting port"),
        ("host", "one,[::1]:5432", "setting port"),
        ("password", "“hunter2”", "typographic quotes or invisible characters"),
        ("password", "hunter2\u200b", "typographic quotes or invisible characters"),
    ],
)
def test_what_a_platform_or_a_word_processor_left_in_a_value_is_named(
    name: str, value: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    surround(monkeypatch, **{f"MESH_STORAGE_{name.upper()}": value})
    with pytest.raises(ConfigurationError, match=f"'{name}': .*{reason}") as error:
        Settings()
    assert value not in str(error.value)


def test_quotes_may_be_part_of_a_password_and_colons_of_a_host() -> None:
    found = Settings(password=SecretStr('"p"'), host="::1,/run/a:1,@b:1")
    assert (found.password, found.host) == (SecretStr('"p"'), "::1,/run/a:1,@b:1")


def test_of_two_spellings_the_upper_one_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    surround(monkeypatch, mesh_storage_user="lower", MESH_STORAGE_USER="upper", Mesh_Storage_User="mixed")
    assert Settings().user == "upper"


@settings(derandomize=True, database=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.sampled_from([name.upper() for name in Settings.model_fields]),
    st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]))
    | st.floats().map(str)
    | st.integers().map(str),
)
def test_any_text_is_a_setting_or_named(name: str, text: str) -> None:
    variable = f"MESH_STORAGE_{name}"
    os.environ[variable] = text
    try:
        found = Settings()
        if found.url is None and found.host is None:
            found = found.model_copy(update={"host": "db"})
        connect_arguments(found)
    except ConfigurationError as error:
        assert f"'{name.lower()}'" in str(error)  # noqa: PT017 - many are fine
    finally:
        del os.environ[variable]
