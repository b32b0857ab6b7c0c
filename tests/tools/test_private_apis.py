"""The lint check that confines private APIs to the adapters."""

import shutil
import sys
from pathlib import Path

import pytest

from tools import private_apis


@pytest.fixture
def check(tmp_path, monkeypatch):
    def check_source(source, name="linted.py"):
        path = Path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
        return [*private_apis.check([path])]

    shutil.copy(Path(__file__).parents[2] / "pyproject.toml", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield check_source
    sys.modules.pop("linted", None)


@pytest.mark.parametrize(
    "source",
    [
        "engine._has_events  # noqa: SLF001",
        "getattr(tracer, '_tracer', None)",
        "vars(entity)['_sa_instance_state']",
        "engine.dispatch.commit",
        "self._tx",
        "from psycopg._queries import PostgresQuery",
        "from sqlalchemy.pool import _ConnectionFairy",
        "from sqlalchemy import orm\nclass Own(orm.Session):\n def _autoflush(self): ...",
    ],
)
def test_private_name_is_accepted_only_in_an_adapter(check, source) -> None:
    (message,) = check(source)
    assert "adapters/" in message
    assert check(source, "mesh_storage/_adapters/linted.py") == []


def test_own_private_names_are_accepted(check) -> None:
    assert check("class Own(dict):\n def _merge(self, other): other._merge(self.row._replace())") == []


def test_banned_import_is_reported_despite_noqa(check, capfd) -> None:
    pytest.importorskip("ruff")
    check("", "alembic/env.py")
    check("from psycopg import generators  # noqa: TID251", "mesh_storage/linted.py")
    assert private_apis.main() == 1
    assert "mesh_storage/_postgres/adapters/" in capfd.readouterr().out
