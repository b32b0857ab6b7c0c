"""Tests for environment variables: real settings, similar names set by a platform, and empty values."""

import logging
import os
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import SecretStr

from mesh_storage import ConfigurationError, MeshStorage, Settings
from mesh_storage._postgres.connect.conninfo import connect_arguments

NOT_OURS = {  # Kubernetes sets such variables for every service, whatever the service's name.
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


def test_settings_ignore_kubernetes_service_and_test_variables(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    surround(monkeypatch, **NOT_OURS, MESH_STORAGE_URL="postgresql://db/mesh")
    assert connect_arguments(Settings())["host"] == "db"
    assert Settings().port is None
    assert caplog.records == []


def test_unknown_variable_in_env_file_is_rejected() -> None:
    Path(".env").write_text("MESH_STORAGE_SSL_MODE=hunter2\nMESH_STORAGE_TEST_URL=x\nDEBUG=1\n")
    with pytest.raises(ConfigurationError, match=r"did you mean 'MESH_STORAGE_SSLMODE'.*remove it in \.env") as error:
        Settings(url="memory:")
    assert "hunter2" not in str(error.value)


def test_subclass_rejects_only_misspelled_settings_in_env_file() -> None:
    class Application(Settings, env_prefix="APP_"):
        pass

    Path(".env").write_text("APP_HOSTS=a,b\nAPP_DEBUG=1\nAPP_DATABASE=mesh\n")
    assert Application().database == "mesh"
    Path(".env").write_text("APP_DATABSE=mesh\n")
    with pytest.raises(ConfigurationError, match="did you mean 'APP_DATABASE'"):
        Application()


@pytest.mark.parametrize("source", ["argument", "environment", "copy"])
@pytest.mark.parametrize(
    ("name", "same", "other"),
    [("host", "db", "test"), ("port", "5433", "5432"), ("database", "prod", "scratch"), ("password", "hush", "other")],
)
def test_url_never_overrides_a_setting_with_higher_precedence(monkeypatch, source, name, same, other) -> None:
    def create(value):
        if source == "environment":
            monkeypatch.setenv(f"MESH_STORAGE_{name.upper()}", value)
            return Settings()
        return Settings(**{name: value}) if source == "argument" else Settings().model_copy(update={name: value})

    Path(".env").write_text("MESH_STORAGE_URL=postgresql://mesh:hush@db:5433/prod\n")
    MeshStorage.open(settings=create(same), lazy=True).close()
    with pytest.raises(ConfigurationError, match=f"'{name}': it would be ignored") as error:
        MeshStorage.open(settings=create(other), lazy=True)
    assert "hush" not in str(error.value)
    assert Settings(url=None, host="test").url is None


def test_unknown_environment_variables_are_ignored_with_one_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    surround(monkeypatch, **dict.fromkeys(["MESH_STORAGE_PASSWORD_FILE", "MESH_STORAGE_XYZZY"], "hunter2"))
    for _ in range(2):
        assert Settings(url=SecretStr("memory:")).password is None
    (warning,) = caplog.records
    assert (warning.levelno, vars(warning)["event"]) == (logging.WARNING, "settings")
    said = warning.getMessage()
    assert "'MESH_STORAGE_PASSWORD_FILE': no such setting; did you mean 'MESH_STORAGE_PASSWORD'?" in said
    assert "'MESH_STORAGE_XYZZY': no such setting" in said
    assert "hunter2" not in said


def test_empty_environment_variable_is_treated_as_unset(monkeypatch: pytest.MonkeyPatch) -> None:
    Path(".env").write_text("MESH_STORAGE_USER=me\n")
    surround(monkeypatch, **{f"MESH_STORAGE_{name.upper()}": "" for name in Settings.model_fields})
    assert Settings() == Settings(user="me")


@pytest.mark.parametrize("source", ["environment", "arguments"])
def test_trailing_newline_is_stripped_from_url_and_password(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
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
        ("url", "postgresql://me:$(DB_PASSWORD)@db/mesh", "unexpanded"),
        ("password", "$(DB_PASSWORD)", "unexpanded"),
        ("host", "db:5432", "setting port"),
        ("host", "one,[::1]:5432", "setting port"),
        ("password", "“hunter2”", "typographic quotes or invisible characters"),
        ("password", "hunter2\u200b", "typographic quotes or invisible characters"),
    ],
)
def test_settings_reject_stray_quotes_placeholders_and_invisible_characters(
    name: str, value: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    surround(monkeypatch, **{f"MESH_STORAGE_{name.upper()}": value})
    with pytest.raises(ConfigurationError, match=f"'{name}': .*{reason}") as error:
        Settings()
    assert value not in str(error.value)


def test_settings_allow_quotes_in_password_and_colons_in_host() -> None:
    found = Settings(password=SecretStr('"p"'), host="::1,/run/a:1,@b:1")
    assert (found.password, found.host) == (SecretStr('"p"'), "::1,/run/a:1,@b:1")


@settings(
    derandomize=True, database=None, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
)
@given(
    st.sampled_from([name.upper() for name in Settings.model_fields]),
    st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]))
    | st.floats().map(str)
    | st.integers().map(str),
)
def test_any_environment_value_is_accepted_or_rejected_with_setting_name(name: str, text: str) -> None:
    variable = f"MESH_STORAGE_{name}"
    os.environ[variable] = text
    try:
        found = Settings()
        if found.url is None and found.host is None:
            found = found.model_copy(update={"host": "db"})
        connect_arguments(found)
    except ConfigurationError as error:
        assert f"'{name.lower()}'" in str(error)  # noqa: PT017 - many values are valid
    finally:
        del os.environ[variable]


@pytest.mark.parametrize(
    ("name", "meant"), [("ULR", "URL"), ("passwort", "PASSWORD"), ("SSL_MODE", "SSLMODE"), ("DB_NAME", "DATABASE")]
)
def test_misspelled_environment_variable_is_rejected(monkeypatch, name, meant):
    monkeypatch.setenv(f"MESH_STORAGE_{name}", "hunter2")
    with pytest.raises(ConfigurationError, match=f"did you mean 'MESH_STORAGE_{meant}'.*the environment") as error:
        Settings(url="memory:")
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize("source", [{"_secrets_dir": "."}, {"_env_file": ["base.env", ".env"]}])
def test_url_from_a_lower_file_never_overrides_the_env_file(source):
    Path("mesh_storage_url").write_text("postgresql://db/prod")
    Path("base.env").write_text("MESH_STORAGE_URL=postgresql://db/prod\n")
    Path(".env").write_text("MESH_STORAGE_DATABASE=scratch\n")
    with pytest.raises(ConfigurationError, match="'database': it would be ignored"):
        MeshStorage.open(settings=Settings(**source), lazy=True)


def test_subclass_ignores_only_the_address_of_a_kubernetes_service(monkeypatch):
    class Application(Settings, env_prefix="APP_"):
        redis_port: int = 6379
        redis_service_host: str = "localhost"

    surround(monkeypatch, APP_REDIS_PORT="tcp://192.0.2.1:6380", APP_REDIS_SERVICE_HOST="192.0.2.1")
    found = Application()
    assert (found.redis_port, found.redis_service_host) == (6379, "192.0.2.1")
