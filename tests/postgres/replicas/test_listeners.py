"""Tests that listeners apply to reads from a replica."""

import pytest
from sqlalchemy import text

from tests.postgres.replicas.conftest import put
from tests.support.helpers import listening
from tests.tenants.conftest import RECIPES, acting_as


@pytest.mark.parametrize("recipe", ["begin", "checkout", "checkout without commit", "nested statement"])
def test_replica_read_runs_as_its_tenant_and_sees_its_position(opens, servers, recipe):
    with opens(servers, replica_timeout=30) as storage, listening(*RECIPES[recipe]):
        for tenant in ("red", "blue") * 3:
            position = put(storage, tenant.encode())
            reading = storage.begin(read_only=True, replica=True, after=position, isolation="repeatable read")
            with acting_as(tenant), reading as uow:
                assert uow.state.get("k").value == tenant.encode()
                query = text("SELECT current_setting('app.tenant'), pg_is_in_recovery()")
                assert uow.session.execute(query).one() == (tenant, True)
