"""The context variable of `open(tenant=)`, and the rule that a unit of work, a stream or a watch keeps one tenant."""

import math
from collections.abc import Generator, Iterable
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from mesh_storage._postgres.statement import Statement
from mesh_storage._postgres.tenant_policies import Policies, find_tables
from mesh_storage._postgres.transaction.tenants import SERVICE, Tenant, build_tenant, to_tenant_name
from mesh_storage._util.clock import now
from mesh_storage.errors import ConfigurationError, InvalidInputError

_POLICIES_LIFE_S = 1.0
"""A migration may isolate a table at any time, so a call without a tenant reads the catalog again after this time."""
_CLEANUP_INTERVAL_S = 30.0
"""`maintain` runs once for each tenant, but the service's rows need only one of those calls."""


class Tenancy:
    """The tenants of one storage on one server: the application's variable, and the server's policies."""

    def __init__(self, variable: ContextVar[Any]) -> None:
        self.variable = variable
        self.policies = Policies([], [], [], [], admits_service=False, has_citus=False)
        self.refusals: list[str] = []
        """The problems for which the latest new connection was refused."""
        self._has_passed = False
        self._outdated_at = -math.inf
        self._cleanup_at = -math.inf

    def get_value(self) -> object:
        try:
            return self.variable.get()  # An argument would hide the variable's own default.
        except LookupError:
            return None

    def read(self) -> Tenant:
        """Return the caller's tenant, which may be `NO_TENANT`."""
        return build_tenant(to_tenant_name(self.get_value()))

    def restore(self, value: object) -> None:
        """Go back to an earlier result of `get_value`, if the application has selected another tenant since."""
        if self.get_value() is not value:
            self.variable.set(value)

    def read_owner(self) -> Tenant:
        """Return the owner of the caller's leases and tasks."""
        tenant = self.read()
        return tenant if tenant.name else SERVICE

    def select(self, value: object) -> AbstractContextManager[object]:
        return self.variable.set(value)

    def accept(self, policies: Policies) -> None:
        """Record the policies that a new connection has read, or raise `ConfigurationError` if it must not be used.

        A migration may create a table before it isolates it. Once the storage runs, that is left to `health`.
        """
        problems = policies.list_problems() if policies.ignored or not self._has_passed else []
        self.refusals = problems
        if problems:
            raise ConfigurationError(f"the database does not isolate tenants: {'; also, '.join(problems)}")
        self._has_passed = True
        self.update(policies)

    def update(self, policies: Policies) -> None:
        self.policies = policies
        self._outdated_at = now() + _POLICIES_LIFE_S

    def begin_update(self) -> bool:
        """Return True, to one of several concurrent callers, if the policies should be read again."""
        if now() < self._outdated_at:
            return False
        self._outdated_at = now() + _POLICIES_LIFE_S
        return True

    def begin_service_cleanup(self) -> bool:
        """Return True if `maintain` should also delete the expired leases of the service, which has no tenant."""
        if now() < self._cleanup_at or not self.policies.admits_service:
            return False
        self._cleanup_at = now() + _CLEANUP_INTERVAL_S
        return True

    def list_isolated(self, statement: Statement) -> frozenset[str]:
        """Return the tables of a statement that need a tenant."""
        return find_tables(statement).intersection(self.policies.isolated)


def missing_tenant(tables: Iterable[str]) -> ConfigurationError:
    return ConfigurationError(
        f"no tenant is selected, but the call uses {', '.join(sorted(tables))}; select one before the call, or "
        "with PGOPTIONS on the command line (see docs/tenants.md)"
    )


class TenantBinding:
    """The tenant under which a unit of work, a stream or a watch was created or, if there was none, first used."""

    __slots__ = ("_is_suspended", "_is_used", "_subject", "_tenancy", "tenant")

    def __init__(self, tenancy: Tenancy, subject: str) -> None:
        self._tenancy = tenancy
        self._subject = subject
        self.tenant = tenancy.read()
        self._is_used = False
        self._is_suspended = False

    def check(self) -> bool:
        """Raise `InvalidInputError` if the caller has another tenant. Return True if its tenant has just been taken."""
        if self._is_suspended:
            return False
        current = self._tenancy.read()
        if not current.name or current.name == self.tenant.name:
            return False
        if self.tenant.name:
            problem = "belongs to another tenant; open one for each tenant"
        elif self._is_used:
            problem = "has been used without a tenant, so it cannot get one; select the tenant first, or open another"
        else:
            self.tenant = current
            return True
        raise InvalidInputError(f"this {self._subject} {problem}", field="tenant")

    def mark_used(self) -> None:
        self._is_used = True

    def use(self) -> AbstractContextManager[object]:
        """Check the caller's tenant, and select this one for the direct calls of a block."""
        self.check()
        self.mark_used()
        return nullcontext() if self._tenancy.read() == self.tenant else self._tenancy.select(self.tenant.name)

    def suspend(self) -> None:
        """Ignore the variable from now on, because the application's code has ended."""
        self._is_suspended = True

    @contextmanager
    def suspended(self) -> Generator[None]:
        """Ignore the variable during a cleanup, which must succeed under any tenant."""
        was_suspended, self._is_suspended = self._is_suspended, True
        try:
            yield
        finally:
            self._is_suspended = was_suspended
