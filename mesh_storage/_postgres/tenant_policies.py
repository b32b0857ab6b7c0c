"""Catalog queries that check the isolation of tenants for the role of the current session."""

import re
from functools import lru_cache
from typing import NamedTuple

from mesh_storage._postgres.statement import Statement

POLICIES_CTE = """
    policies AS (
        SELECT polrelid, polname, polpermissive, polcmd, condition,
            EXISTS (SELECT FROM unnest(polroles) AS role WHERE role = 0 OR pg_has_role(role, 'USAGE')) AS applies,
            strpos(condition, '''app.tenant''') > 0 OR EXISTS (
                SELECT FROM pg_depend JOIN pg_proc ON pg_proc.oid = refobjid
                WHERE (classid, objid, refclassid) = ('pg_policy'::regclass, pg_policy.oid, 'pg_proc'::regclass)
                AND prokind = 'f' AND strpos(pg_get_functiondef(pg_proc.oid), '''app.tenant''') > 0
            ) AS is_of_tenant
        FROM pg_policy, pg_get_expr(polqual, polrelid) AS condition
    )
"""
"""The common table expression that decides which policies isolate tenants."""
# Permissive policies add up, so one that admits every row defeats all others except the restrictive ones.
_IS_DEFEATED = """
    EXISTS (SELECT FROM policies WHERE polrelid = t.oid AND applies AND polpermissive AND condition = 'true')
    AND NOT EXISTS (SELECT FROM policies WHERE polrelid = t.oid AND applies AND NOT polpermissive AND is_of_tenant)
"""
# The runtime tables get the trigger that checks foreign keys only if they have one. For a write through a partitioned
# table, that trigger sees only the keys of that table.
_HAS_UNCHECKED_KEY = """
    EXISTS (SELECT FROM policies WHERE polrelid = t.oid AND polname = 'mesh_tenant') AND EXISTS (
        SELECT FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND attname = 'tenant'
        WHERE conrelid = t.oid AND contype = 'f' AND conparentid = 0 AND attnum <> ALL (conkey)
        AND confrelid IN (SELECT polrelid FROM policies WHERE polname = 'mesh_tenant') AND (
            pg_partition_root(conrelid) <> conrelid
            OR NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = conrelid AND tgname = 'mesh_tenant_insert')
        )
    )
"""
POLICIES = Statement(
    f"""
    WITH {POLICIES_CTE}, tables AS (
        SELECT t.oid, relname, relnamespace, CAST(CAST(t.oid AS regclass) AS text) AS name,
            t.oid IN (SELECT polrelid FROM policies WHERE is_of_tenant) AS has_policy
        FROM pg_class AS t
        WHERE t.oid IN (
            SELECT polrelid FROM policies WHERE is_of_tenant
            UNION SELECT adrelid FROM pg_attrdef
            WHERE CASE WHEN strpos(CAST(adbin AS text), 'FUNCEXPR') > 0
                THEN strpos(pg_get_expr(adbin, adrelid), '''app.tenant''') > 0 END
        ) AND relkind IN ('r', 'p') AND relpersistence <> 't' AND has_schema_privilege(relnamespace, 'USAGE')
        AND (has_any_column_privilege(t.oid, 'SELECT, INSERT, UPDATE') OR has_table_privilege(t.oid, 'DELETE'))
    )
    SELECT
        ARRAY(
            SELECT concat(nspname, '.', relname) FROM tables JOIN pg_namespace AS n ON n.oid = relnamespace
            WHERE has_policy
            UNION ALL SELECT CAST(relname AS text) FROM tables WHERE has_policy AND pg_table_is_visible(oid)
        ),
        ARRAY(
            SELECT name FROM tables AS t WHERE has_policy AND (NOT row_security_active(t.oid) OR {_IS_DEFEATED})
            ORDER BY 1
        ),
        ARRAY(SELECT name FROM tables WHERE NOT has_policy ORDER BY 1),
        ARRAY(SELECT name FROM tables AS t WHERE {_HAS_UNCHECKED_KEY} ORDER BY 1),
        EXISTS (
            SELECT FROM pg_attribute WHERE attrelid = to_regclass('mesh_state') AND attname = 'tenant'
            AND atttypid IN (CAST('text' AS regtype), CAST('varchar' AS regtype))
        ),
        EXISTS (SELECT FROM pg_extension WHERE extname = 'citus')
    """  # noqa: S608 - constant SQL
)
"""Selects the fields of `Policies`."""

# A view reads its tables as its owner, unless it has `security_invoker`. A materialized view has no policies at all.
LEAKING_VIEWS = Statement(
    f"""
    WITH RECURSIVE {POLICIES_CTE}, reads AS (
        SELECT DISTINCT ev_class AS view, refobjid AS source FROM pg_rewrite
        JOIN pg_depend ON (classid, objid, refclassid) = ('pg_rewrite'::regclass, pg_rewrite.oid, 'pg_class'::regclass)
        WHERE ev_class >= 16384 AND ev_class <> refobjid
    ), derived (view, is_leaking) AS (
        SELECT view, v.relkind = 'm' OR NOT EXISTS (
            SELECT FROM pg_options_to_table(v.reloptions)
            WHERE CASE option_name WHEN 'security_invoker' THEN CAST(option_value AS boolean) END
        ) AND (
            rolsuper OR rolbypassrls OR NOT t.relforcerowsecurity AND pg_has_role(v.relowner, t.relowner, 'USAGE')
        )
        FROM reads JOIN pg_class AS v ON v.oid = view JOIN pg_class AS t ON t.oid = source
        JOIN pg_roles ON pg_roles.oid = v.relowner
        WHERE v.relkind IN ('v', 'm') AND source IN (SELECT polrelid FROM policies WHERE is_of_tenant)
        UNION SELECT reads.view, is_leaking OR relkind = 'm'
        FROM derived JOIN reads ON source = derived.view JOIN pg_class ON pg_class.oid = reads.view
    )
    SELECT DISTINCT CAST(CAST(view AS regclass) AS text) FROM derived
    WHERE is_leaking AND has_any_column_privilege(view, 'SELECT') ORDER BY 1
    """  # noqa: S608 - constant SQL
)
"""Selects the views through which this role can read the rows of all tenants."""

# A condition with an alternative or a negation may deliberately show rows while its setting is empty.
LACKING_TENANT = Statement(
    rf"""
    WITH {POLICIES_CTE}, applied AS (
        SELECT polrelid, polpermissive,
        (polname = 'mesh_tenant' OR condition !~ '\m(OR|CASE|COALESCE|IS|NOT)\M|<>') AND (
            SELECT bool_and(coalesce(current_setting(setting[1], true), '') = '')
            FROM regexp_matches(condition, 'current_setting\(''([^'']+)''', 'g') AS setting
        ) IS TRUE AS hides_all
        FROM policies WHERE applies AND polcmd IN ('r', '*')
    )
    SELECT name FROM unnest(:tables) AS name JOIN applied ON polrelid = to_regclass(name)
    WHERE row_security_active(polrelid) GROUP BY name
    HAVING bool_and(hides_all) FILTER (WHERE polpermissive) OR bool_or(hides_all) FILTER (WHERE NOT polpermissive)
    """,  # noqa: S608 - constant SQL
    tables="text[]",
)
"""Selects those of `tables` whose policies hide every row, because they need a setting that is empty."""


class Policies(NamedTuple):
    """The row of `POLICIES`. It covers only the tables on which the role has a privilege."""

    isolated: list[str]
    """The tables that have a tenant policy, with their schemas and, if they are on the search path, also without."""
    ignored: list[str]
    """Those whose policy does not restrict this role."""
    unprotected: list[str]
    """The tables that have a column for the tenant, but no policy."""
    unchecked: list[str]
    """The tables with a foreign key that could refer to another tenant's row."""
    admits_service: bool
    """Whether the shared state can store the name of the reserved tenant."""
    has_citus: bool

    def list_problems(self) -> list[str]:
        """Describe why the database does not keep tenants apart, each time with the remedy."""
        problems: list[str] = []
        if self.ignored:
            problems.append(
                f"this role sees all tenants in {', '.join(self.ignored)}, because it ignores the tenant policy; "
                "connect as a service role that neither owns the tables nor is exempt from row-level security, and "
                "make sure that row-level security is enabled and no other policy admits all rows (see docs/tenants.md)"
            )
        if self.unprotected:
            problems.append(
                f"all tenants can see the rows of {', '.join(self.unprotected)}, where a column defaults to app.tenant "
                "but no policy uses it; call schema.isolate_table in a revision"
            )
        if self.unchecked:
            problems.append(
                f"a foreign key of {', '.join(self.unchecked)} could refer to another tenant's row; call "
                "schema.isolate_tenants again, or declare the key of a partition on its partitioned table"
            )
        if not self.isolated:
            problems.append(
                "no table that this role may use has a tenant policy; call schema.isolate_tenants in a revision"
            )
        return problems


_NAME = r'(?:"(?:[^"]|"")+"|\w+)'
_USED = re.compile(rf"\b(?:FROM|JOIN|UPDATE|INTO|TABLE)\s+({_NAME})(?:\.({_NAME}))?")
_DEFINED = re.compile(r"(\w+)(?: \([\w, ]+\))? AS (?:NOT )?(?:MATERIALIZED )?\(")


@lru_cache(1000)
def find_tables(statement: Statement) -> frozenset[str]:
    """Return the tables that a statement uses, in the form of `Policies.isolated`."""
    sql = statement.sql.decode()
    names = {".".join(_unquote(part) for part in parts if part) for parts in _USED.findall(sql)}
    return frozenset(names.difference(_DEFINED.findall(sql)))


def _unquote(name: str) -> str:
    return name[1:-1].replace('""', '"') if name.startswith('"') else name
