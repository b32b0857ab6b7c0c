"""A policy violation and a missing privilege share a SQLSTATE, but have different remedies."""

import pytest
from sqlalchemy import make_url

from mesh_storage import ConfigurationError
from tests.tenants.conftest import Invoice, acting_as

pytestmark = pytest.mark.one_server


def test_policy_violation_names_the_policy(storage):
    with acting_as("red"), pytest.raises(ConfigurationError, match=r"policy rejects.*unique across tenants") as error:
        storage.repository(Invoice).add(Invoice(id=3, tenant="blue"))
    assert "mesh-storage roles" not in str(error.value)


def test_missing_privilege_names_the_roles_command(storage, tenant_url, raw):
    raw.execute(f"REVOKE INSERT ON invoices FROM {make_url(tenant_url).username}")
    with acting_as("red"), pytest.raises(ConfigurationError, match="mesh-storage roles"):
        storage.repository(Invoice).add(Invoice(id=3, tenant="red"))
