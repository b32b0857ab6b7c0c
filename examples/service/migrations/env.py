"""The application's Alembic environment. `alembic upgrade head` also deploys the schema of mesh_storage."""

from alembic import context
from service import alerts, arrivals  # noqa: F401 - imported for their tables

from mesh_storage import models, schema

schema.run_migrations(context, models.Base.metadata)
