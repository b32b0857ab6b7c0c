"""The jobs of a service whose tenants are isolated by row-level security."""

from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, cast

import psycopg
from sqlalchemy import Connection, create_engine, event, make_url, text
from sqlalchemy.orm import Session

from benchmarks.jobs.features import ModelJobs
from benchmarks.jobs.job import Clients, Job, add_driver
from benchmarks.jobs.service_models import TENANT, Project
from mesh_storage import MeshStorage, schema

_ROLE = "tenant_service"
_SELECT_TENANT = text("SELECT set_config('app.tenant', :tenant, true)")

_tenant = ContextVar("tenant", default=TENANT)


class _TenantSession(Session):
    """The baseline, which selects the tenant as an application without the library would."""


@event.listens_for(_TenantSession, "after_begin")
def _select_tenant(_session: Session, _transaction: object, connection: Connection) -> None:
    connection.execute(_SELECT_TENANT, {"tenant": _tenant.get()})


@contextmanager
def open_tenant_clients(url: str) -> Generator[Clients]:
    """Isolate the table of projects, and yield clients whose role is subject to its policy."""
    with psycopg.connect(url, autocommit=True) as connection:
        with suppress(psycopg.errors.DuplicateObject):
            connection.execute(f"CREATE ROLE {_ROLE} LOGIN")
        schema.isolate_table(cast("Any", connection), Project.__tablename__)  # It needs only `execute` of `op`.
    schema.grants(url, service=_ROLE, tables=[Project.__tablename__], apply=True)
    service_url = make_url(url).update_query_dict({"user": _ROLE}).render_as_string()
    engine = create_engine(add_driver(service_url))
    try:
        with MeshStorage.open(service_url, tenant=_tenant) as storage:
            yield Clients(storage, engine, _TenantSession)
    finally:
        engine.dispose()


def list_jobs(clients: Clients) -> Iterator[Job]:
    jobs = ModelJobs("tenants", clients, Project)
    yield jobs.define_get()
    yield jobs.define_edit()
    yield jobs.define_add()
    yield jobs.define_page()
    yield jobs.define_edit_many()
