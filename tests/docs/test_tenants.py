"""Follow docs/tenants.md in a project that has Alembic revisions and uses the library's fixtures."""

import re

import pytest

from tests.docs.conftest import DOCS, run
from tests.docs.test_documents import section

PAGE = (DOCS / "tenants.md").read_text()
APPLICATION = """
from contextvars import ContextVar

from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage.models import Base

{constant}
tenant = ContextVar("tenant", default="")


class Quota(Base):
    __tablename__ = "quotas"

    owner: Mapped[str] = mapped_column("tenant", primary_key=True, server_default=text(TENANT), {default})
    name: Mapped[str] = mapped_column(primary_key=True)
    amount: Mapped[int]


class QuotaWithoutDefault(Base):
    __tablename__ = "other_quotas"

    tenant: Mapped[str] = mapped_column(primary_key=True, server_default=text(TENANT))
    name: Mapped[str] = mapped_column(primary_key=True)


{listener}
"""
ENVIRONMENT = """
from alembic import context

from app import Base
from mesh_storage import schema

schema.run_migrations(context, Base.metadata)
"""
REVISION = """
from alembic import op

from app import TENANT, Quota, QuotaWithoutDefault

revision = "tenants"
down_revision = None


def upgrade():
    Quota.__table__.create(op.get_bind())
    QuotaWithoutDefault.__table__.create(op.get_bind())
    op.execute(f"ALTER TABLE nodes ADD tenant text NOT NULL DEFAULT {TENANT}")
    op.execute("ALTER TABLE nodes ENABLE ROW LEVEL SECURITY")
    op.execute(f"CREATE POLICY own ON nodes USING (tenant = {TENANT})")
"""
TESTS = """
import psycopg
from alembic import command
from alembic.config import Config
from sqlalchemy import make_url

from app import Quota, QuotaWithoutDefault, tenant
from mesh_storage import AlreadyExistsError, MeshStorage, Node, schema

pytest_plugins = ["mesh_storage.testing"]
{constant}
{fixture}

@pytest.fixture(scope="session")
def mesh_storage_prepare():
    def prepare(url):
        with psycopg.connect(url) as connection:
            connection.execute("CREATE ROLE service")
        schema.grants(url, service="service", apply=True)
        command.upgrade(Config("alembic.ini"), "head")

    return prepare


def test_only_a_superuser_sees_the_node_of_another_tenant(tenant_storage, mesh_storage):
    tenant.set("red")
    tenant_storage.nodes.add(Node(name="red/gw-1", ip_address="10.0.0.1"))
    assert tenant_storage.nodes.count() == 1
    tenant.set("blue")
    assert tenant_storage.nodes.count() == 0
    assert mesh_storage.nodes.count() == 1


def test_put_needs_a_python_default_for_its_key(tenant_storage):
    tenant.set("red")
    for amount in (1, 2):
        tenant_storage.repository(Quota).put(Quota(name="nodes", amount=amount))
    assert [quota.amount for quota in tenant_storage.repository(Quota).list()] == [2]

    others = tenant_storage.repository(QuotaWithoutDefault)
    others.put(QuotaWithoutDefault(name="nodes"))
    with pytest.raises(AlreadyExistsError):
        others.put(QuotaWithoutDefault(name="nodes"))
"""


@pytest.mark.heavy
@pytest.mark.guarantee(name="manual")
def test_listener_isolates_tenants_in_a_project_with_alembic_and_fixtures(tmp_path, monkeypatch):
    monkeypatch.delenv(
        "MESH_STORAGE_TEST_URL", raising=False
    )  # The project creates a role, so it needs its own server.
    application = APPLICATION.format(
        constant=re.search(r"^TENANT = .*", PAGE, re.MULTILINE)[0],
        default=re.search(r"`(default=.*?)`", PAGE)[1],
        listener=re.search(r"@event\.listens_for.*\ndef .*\n(?:    .*\n)+", PAGE)[0],
    )
    constant = re.search(r"^AS_SERVICE = .*", PAGE, re.MULTILINE)[0]
    fixture = section("tenants.md", "Test the isolation").split("```")[1].removeprefix("python continued")
    assert run("alembic", "init", "migrations", cwd=tmp_path)[0] == 0
    (tmp_path / "app.py").write_text(application)
    (tmp_path / "migrations/env.py").write_text(ENVIRONMENT)
    (tmp_path / "migrations/versions/tenants.py").write_text(REVISION)
    (tmp_path / "test_project.py").write_text(TESTS.format(constant=constant, fixture=fixture))

    status, said = run("alembic", "upgrade", "head", cwd=tmp_path, MESH_STORAGE_URL="memory:")
    assert status == 0, said
    _, said = run("python", "-m", "pytest", cwd=tmp_path)
    assert "= 2 passed" in said, said
