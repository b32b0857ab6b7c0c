"""Schema management: deployment, downgrades, roles, repair, Citus distribution and application migrations."""

from mesh_storage.schema.deploy import (
    alembic_config,
    check,
    current,
    examine,
    fits,
    head,
    revisions,
    script_location,
    upgrade,
)
from mesh_storage.schema.distribution import Distribution, distribute
from mesh_storage.schema.downgrading import downgrade
from mesh_storage.schema.migrations.app_env import run_migrations
from mesh_storage.schema.repairing import repair
from mesh_storage.schema.roles import grants
from mesh_storage.schema.table_lookup import include_object
from mesh_storage.schema.tenants.isolation import isolate_table, isolate_tenants
from mesh_storage.schema.triggers.app_tables import unwatch_table, watch_table

__all__ = [
    "Distribution",
    "alembic_config",
    "check",
    "current",
    "distribute",
    "downgrade",
    "examine",
    "fits",
    "grants",
    "head",
    "include_object",
    "isolate_table",
    "isolate_tenants",
    "repair",
    "revisions",
    "run_migrations",
    "script_location",
    "unwatch_table",
    "upgrade",
    "watch_table",
]
