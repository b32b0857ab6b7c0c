"""The library's Alembic environment. It connects using the mesh_storage settings and runs one migration at a time."""

from logging.config import fileConfig

from alembic import context
from alembic.runtime.environment import EnvironmentContext

from mesh_storage._adapters.alembic import holding_environment
from mesh_storage.schema import deploy
from mesh_storage.schema.migrations import app_env, library_env


def run_migrations_offline(environment: EnvironmentContext) -> None:
    """Write the migrations as a SQL script, without connecting to a database."""
    library_env.run_offline(environment)


def run_migrations_online(environment: EnvironmentContext) -> None:
    """Run the migrations on the database that the caller supplies, or else on the one in the settings."""
    attributes = environment.config.attributes
    if attributes.get("connect") is not None:  # schema.upgrade() or mesh-storage upgrade
        library_env.run_on_server(environment, attributes["connect"])
    elif attributes.get("locked_connection") is not None:  # schema.run_migrations() in an application's env.py
        library_env.run_for_application(environment, attributes["locked_connection"], attributes["after_revision"])
    elif attributes.get("connection") is not None:  # an application, a test or a restore
        library_env.run_on_connection(environment, attributes["connection"])
    else:  # alembic upgrade head
        library_env.run_from_settings(environment)


with holding_environment(context) as active:
    config = active.config

    # An application's alembic.ini may have no logging section, if the application configures logging itself.
    if config.config_file_name is not None and config.file_config.has_section("loggers"):
        fileConfig(config.config_file_name, disable_existing_loggers=False)

    with app_env.short_errors(config):
        deploy.check_revision_files()

    if active.is_offline_mode():
        run_migrations_offline(active)
    else:
        run_migrations_online(active)
