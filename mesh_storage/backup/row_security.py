"""Restore row-level security so that a policy that cannot be created never exposes rows."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from dataclasses import dataclass

import psycopg

from mesh_storage.errors import InvalidInputError
from mesh_storage.schema.sql_helpers import Driver

logger = logging.getLogger("mesh_storage")

_NAME = rb'(?:"[^"]*"|[^\s";])+'
_CREATE_POLICY = re.compile(rb"^CREATE POLICY %s ON (%s)( AS RESTRICTIVE)?" % (_NAME, _NAME), re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Policy:
    """A policy in a backup archive."""

    name: str
    table: bytes
    is_restrictive: bool
    statement: bytes

    @classmethod
    def parse(cls, name: str, statement: bytes) -> Policy:
        match = _CREATE_POLICY.search(statement)
        if match is None:
            raise InvalidInputError(f"the format of the policy {name} in the backup is unknown", field="path")
        return cls(name, table=match[1], is_restrictive=bool(match[2]), statement=statement)


def create_policies(connection: Driver, policies: Iterable[Policy]) -> None:
    """Create the policies, and skip those that need a role, function or table that the database lacks.

    Without a permissive policy, roles see fewer rows. Without a restrictive one they would see more, so the table's
    permissive policies are then skipped too.
    """
    closed_tables = set[bytes]()
    for policy in sorted(policies, key=lambda policy: not policy.is_restrictive):
        if policy.table in closed_tables and not policy.is_restrictive:
            _warn(policy, "a restrictive policy of its table was skipped")
            continue
        try:
            with connection.transaction():
                connection.execute(policy.statement)
        except psycopg.ProgrammingError as error:
            _warn(policy, error.diag.message_primary)
            if policy.is_restrictive:
                closed_tables.add(policy.table)


def _warn(policy: Policy, cause: str | None) -> None:
    logger.warning(
        "policy skipped: %s (%s); rows may be hidden until you create it",
        policy.name,
        cause,
        extra={"event": "restore", "policy": policy.name},
    )
