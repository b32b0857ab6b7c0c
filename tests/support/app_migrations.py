"""Run an application's migration operations with Alembic, or render them as SQL."""

import io
from collections.abc import Callable

import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations

type Migration = Callable[[Operations], object]


def migrate(url: str, *migrations: Migration) -> None:
    """Run migrations in one transaction."""
    address = sqlalchemy.make_url(url).set(drivername="postgresql+psycopg")
    engine = sqlalchemy.create_engine(address, poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        op = Operations(MigrationContext.configure(connection))
        for migration in migrations:
            migration(op)


def written(*migrations: Migration) -> str:
    """Return the SQL of migrations, as `alembic upgrade --sql` writes it."""
    script = io.StringIO()
    context = MigrationContext.configure(
        dialect_name="postgresql", opts={"as_sql": True, "literal_binds": True, "output_buffer": script}
    )
    op = Operations(context)
    for migration in migrations:
        migration(op)
    return script.getvalue()
