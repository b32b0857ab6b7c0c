"""libpq's variables can neither redirect the bundled server's connections nor change the format of dates."""

from pathlib import Path

import pytest
from sqlalchemy import text

from mesh_storage import ConfigurationError, MeshStorage, MeshStorageError


def show(storage: MeshStorage, name: str) -> str | None:
    with storage.begin() as uow:
        return uow.session.scalar(text(f"SHOW {name}"))


@pytest.fixture
def services(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "services"
    file.write_text(f"[other]\nhost={tmp_path}\nuser=other\ndbname=other\nsslmode=require\noptions=-c work_mem=77MB\n")
    monkeypatch.setenv("PGSERVICEFILE", str(file))


@pytest.mark.timing
@pytest.mark.usefixtures("services")
def test_bundled_server_takes_nothing_from_a_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGSERVICE", "other")
    with MeshStorage.open("memory:") as storage, MeshStorage.open(storage.url) as by_url:
        storage.state.put("k", b"1")
        assert by_url.state.get("k").value == b"1"
        assert "77MB" not in (show(storage, "work_mem"), show(by_url, "work_mem"))
        assert storage.backup(tmp_path / "backup", verify=True).rows["mesh_state"] == 1


@pytest.mark.timing
@pytest.mark.usefixtures("services")
def test_undefined_service_is_reported_for_the_bundled_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGSERVICE", "missing")
    with pytest.raises(MeshStorageError, match='service "missing" not found'):
        MeshStorage.open("memory:")


@pytest.mark.parametrize("style", ["German", "sql, dmy", "YMD,Postgres"])
def test_date_style_other_than_iso_is_rejected(mesh_storage_url: str, style: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PGDATESTYLE", style)
        with pytest.raises(ConfigurationError, match="PGDATESTYLE"):
            MeshStorage.open(mesh_storage_url)


@pytest.mark.parametrize("style", ["ISO, DMY", "European", "default,dmy"])
def test_date_order_applies(mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch, style: str) -> None:
    monkeypatch.setenv("PGDATESTYLE", style)
    with MeshStorage.open(mesh_storage_url) as storage:
        assert show(storage, "datestyle") == "ISO, DMY"
