"""Tests that upgrades by URL, on a connection and through an application agree on their lock and their schema."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from alembic import command
from alembic.config import Config

from mesh_storage import ConfigurationError, MeshStorage, schema
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.processes import eventually
from tests.support.schema_helpers import execute, rows

POLLING = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND query ~ '-- poll ([5-9]|[0-9]{2,})$'"


def upgrade_on(connection):
    config = Config(attributes={"connection": connection})
    config.set_main_option("script_location", "mesh_storage:alembic")
    command.upgrade(config, "head")


def upgrade(way, url, directory):
    if way == "url":
        schema.upgrade(url)
    elif way == "application":
        Environment(directory).upgrade(url)
    else:
        with engine_of(url).begin() as connection:
            upgrade_on(connection)


@pytest.mark.parametrize("way", ["url", "application"])
def test_upgrade_waits_for_one_on_a_supplied_connection(url, tmp_path, way):
    with ThreadPoolExecutor(1) as executor:
        with engine_of(url).begin() as connection:
            upgrade_on(connection)
            second = executor.submit(upgrade, way, url, tmp_path)
            assert eventually(lambda: second.done() or bool(rows(url, POLLING)))
        second.result()
    MeshStorage.open(url).close()


@pytest.mark.parametrize("way", ["url", "application", "connection"])
def test_upgrade_refuses_to_overlook_the_tables_in_another_schema(mesh_storage_url, tmp_path, way):
    execute(mesh_storage_url, "ALTER SCHEMA public RENAME TO mesh", "CREATE SCHEMA public")
    with pytest.raises(ConfigurationError, match=r"deployed in schema mesh.*options=-csearch_path%3Dmesh"):
        upgrade(way, mesh_storage_url, tmp_path)
    assert rows(mesh_storage_url, "SELECT FROM pg_tables WHERE schemaname = 'public'") == []
