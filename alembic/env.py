"""The library's Alembic environment. It connects using the mesh_storage settings and runs one migration at a time."""

from logging.config import fileConfig

from alembic import context

from mesh_storage.schema import deploy
from mesh_storage.schema.migrations import app_env, library_env

config = context.config

# An application's alembic.ini may have no logging section, if the application configures logging itself.
if config.config_file_name is not None and config.file_config.has_section("loggers"):
    fileConfig(config.config_file_name, disable_existing_loggers=False)


def run_migrations_offline() -> None:
    """Write the migrations as a SQL script, without connecting to a database."""
    library_env.run_offline()


def run_migrations_online() -> None:
    """Run the migrations on the database that the caller supplies, or else on the one in the settings."""
    attributes = config.attributes
    if attributes.get("connect") is not None:  # schema.upgrade() or mesh-storage upgrade
        library_env.run_on_server(attributes["connect"])
    elif attributes.get("locked_connection") is not None:  # schema.run_migrations() in an application's env.py
        library_env.run_for_application(attributes["locked_connection"], attributes["after_revision"])
    elif attributes.get("connection") is not None:  # an application, a test or a restore
        library_env.run_on_connection(attributes["connection"])
    else:  # alembic upgrade head
        library_env.run_from_settings()


with app_env.short_errors(config):
    deploy.check_revision_files()

if context.is_offline_mode():
    run_migrations_offline()
else:
    run_migrations_online()
