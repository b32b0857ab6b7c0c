"""Secret settings to which a subclass or `model_copy` has given a type other than `SecretStr`."""

import traceback

import pydantic
import pytest
from sqlalchemy import make_url

from mesh_storage import ConfigurationError, MeshStorage, Settings, UnavailableError
from tests.schema.alembic_environment import Environment

PASSWORD = "correct-horse"  # noqa: S105 - no server has this password
URL = f"postgresql://app:{PASSWORD}@127.0.0.1:1/mesh"


class ServiceSettings(Settings):
    url: str = pydantic.Field(validation_alias="DATABASE_URL")


def check_hidden(settings, error, match=None):
    with pytest.raises(error, match=match) as caught:
        MeshStorage.open(settings=settings)
    frames = traceback.TracebackException.from_exception(caught.value, capture_locals=True).stack[1:]
    assert not [(frame.name, name) for frame in frames for name, text in frame.locals.items() if PASSWORD in text]
    assert PASSWORD not in f"{settings} {settings!r} {caught.value}"


@pytest.mark.parametrize("lazy", [False, True])
def test_subclass_may_declare_the_url_as_str(mesh_storage_url, monkeypatch, lazy):
    monkeypatch.setenv("DATABASE_URL", mesh_storage_url)
    settings = ServiceSettings()
    with MeshStorage.open(settings=settings, lazy=lazy) as storage:
        assert storage.nodes.count() == 0
    assert settings.url == mesh_storage_url


@pytest.mark.parametrize("kind", [str, pydantic.Secret[str]])
def test_copy_may_have_another_url(storage, mesh_storage_url, kind):
    storage.state.put("key", b"value")
    with MeshStorage.open(settings=Settings(url="memory:").model_copy(update={"url": kind(mesh_storage_url)})) as copy:
        assert copy.state.count() == 1


@pytest.mark.heavy
def test_migrations_accept_a_plain_url_of_the_bundled_server(tmp_path):
    settings = ServiceSettings(DATABASE_URL=f"embedded:{tmp_path / 'data'}")
    environment = Environment(tmp_path / "migrations", settings=settings)
    environment.revise("op.execute(\"INSERT INTO mesh_state (key, value) VALUES ('key', '')\")")
    environment.upgrade(None)
    with MeshStorage.open(settings=settings) as storage:
        assert storage.state.count() == 1


@pytest.mark.parametrize("name", ["url", "password", "replica_url"])
def test_plain_secret_is_hidden(tmp_path, name):
    value = PASSWORD if name == "password" else f"postgresql://app:{PASSWORD}@/mesh?host={tmp_path}"
    check_hidden(Settings(host=str(tmp_path)).model_copy(update={name: value}), UnavailableError)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("url", make_url(URL)),
        ("url", pydantic.PostgresDsn(URL)),
        ("url", pydantic.Secret[pydantic.PostgresDsn](pydantic.PostgresDsn(URL))),
        ("replica_url", pydantic.PostgresDsn(URL)),
        ("password", PASSWORD.encode()),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_secret_of_another_type_is_rejected_and_hidden(tmp_path, name, value):
    settings = Settings(host=str(tmp_path)).model_copy(update={name: value})
    check_hidden(settings, ConfigurationError, f"'{name}': its type must be SecretStr or str")
