"""Keep the library's objects closed to the roles of an HTTP data API, such as those of Supabase, Neon and PostgREST.

These providers give their API roles default privileges on every new table, which publishes the table on the internet.
Everything here is plain SQL, so that scripts generated with `--sql` behave like an online upgrade.
"""

from mesh_storage.models.table_names import GO_TABLES, TABLES, VERSION_TABLE
from mesh_storage.schema.privileges.required import SEQUENCES
from mesh_storage.schema.sql_helpers import literals
from mesh_storage.schema.table_lookup import PREFIX

_USUAL_NAMES = literals("anon", "anonymous", "authenticated")
MAY_EXIST = f"EXISTS (SELECT FROM pg_roles WHERE rolname IN ({_USUAL_NAMES}, 'authenticator'))"
"""A cheap SQL condition that is false on a server without API roles."""

# Recognize a role that `mesh-storage roles` has set up. That command grants CONNECT, leaves only SELECT on the version
# table, and removes the role's default privileges.
_IS_NAMED = f"""
    api.oid IN (SELECT grantee FROM pg_database, aclexplode(datacl) WHERE datname = current_database())
    AND EXISTS (
        SELECT FROM pg_class WHERE pg_class.oid = to_regclass('{VERSION_TABLE}')
        AND ARRAY(SELECT privilege_type FROM aclexplode(relacl) WHERE grantee = api.oid) = ARRAY['SELECT']
        AND NOT EXISTS (
            SELECT FROM pg_default_acl, aclexplode(defaclacl) WHERE grantee = api.oid
            AND defaclrole = relowner AND defaclnamespace IN (0, relnamespace) AND defaclobjtype = 'r'
        )
    )
"""
SECRET_KEY_ROLE = "service_role"  # noqa: S105 - a role's name
"""Supabase's role for the project's secret key. It is neither public, nor the role of a service."""
API_ROLES = f"""
    WITH RECURSIVE api AS (
        SELECT oid, rolname FROM pg_roles
        WHERE NOT rolsuper AND (rolname IN ({_USUAL_NAMES}) AND NOT rolcanlogin OR rolname = 'authenticator')
        UNION
        SELECT granted.oid, granted.rolname FROM api
        JOIN pg_auth_members ON member = api.oid JOIN pg_roles AS granted ON granted.oid = roleid
        WHERE NOT granted.rolsuper AND granted.rolname <> '{SECRET_KEY_ROLE}'
    )
    SELECT oid FROM api WHERE rolname <> 'authenticator' AND NOT ({_IS_NAMED})
"""
"""A query for the OIDs of the API roles.

These are the roles with a usual name that cannot log in, and the roles that they or `authenticator` can become.
"""

EXPOSED = f"""
    WITH api_role AS ({API_ROLES}), ours AS (
        SELECT to_regclass(name)::oid AS id FROM unnest(ARRAY[{literals(*TABLES, *SEQUENCES)}]) AS name
    ), referring AS (
        SELECT conrelid FROM pg_constraint JOIN pg_class ON pg_class.oid = conrelid
        WHERE confrelid IN (TABLE ours) AND NOT relrowsecurity
    ), exposed AS (
        SELECT concat(relnamespace::regnamespace, '.', quote_ident(relname)) AS name, api_role.oid AS role, grantee
        FROM (TABLE ours UNION TABLE referring) AS checked JOIN pg_class ON pg_class.oid = id,
        LATERAL (
            SELECT grantee FROM aclexplode(relacl)
            UNION
            SELECT grantee FROM pg_attribute, aclexplode(attacl) WHERE attrelid = pg_class.oid AND NOT attisdropped
        ) AS granted, api_role
        WHERE grantee <> relowner AND api_role.oid <> relowner
        AND has_schema_privilege(api_role.oid, relnamespace, 'USAGE')
        AND (grantee = 0 OR grantee IN (SELECT oid FROM api_role) AND pg_has_role(api_role.oid, grantee, 'USAGE'))
    )
    SELECT ARRAY(SELECT DISTINCT name FROM exposed ORDER BY 1), ARRAY(
        SELECT role::regrole::text FROM exposed UNION SELECT 'PUBLIC' FROM exposed WHERE grantee = 0 ORDER BY 1
    )
"""
"""A query for `Health.exposed_tables`, and for the roles to revoke them from."""


def close_new_objects_sql(*, of_library: bool = True) -> str:
    """Return a statement that revokes what API roles received on library objects in the current transaction.

    Run it before each commit that may create an object, with the library's schema on the `search_path`. Earlier grants
    are kept. Without `of_library`, the statement covers all of the role's objects, as a restore needs.
    """
    relations = f"pg_table_is_visible(oid) AND (relname IN ({literals(*GO_TABLES)}) OR relname ~ '^{PREFIX}')"
    routines = f"proname ~ '^{PREFIX}' AND pg_function_is_visible(oid)"
    if not of_library:
        relations = "pg_has_role(relowner, 'USAGE')"
        routines = "pg_has_role(proowner, 'USAGE')"
    # PostgreSQL adds a row to pg_shdepend when a role gets its first privilege on an object. The age of a row that this
    # transaction wrote is 0, or negative if it used a savepoint. The lower bound excludes rows from before a
    # wraparound.
    statement = f"""
        DO $do$ DECLARE step text; BEGIN
            IF NOT {MAY_EXIST} THEN RETURN; END IF;
            FOR step IN
                SELECT concat('REVOKE ALL ON ', object, ' FROM ', refobjid::regrole, ' CASCADE')
                FROM pg_shdepend JOIN (
                    SELECT tableoid, oid, oid::regclass::text FROM pg_class WHERE {relations}
                    UNION ALL
                    SELECT tableoid, oid, concat('ROUTINE ', oid::regprocedure) FROM pg_proc WHERE {routines}
                ) AS ours (class, id, object) ON classid = class AND objid = id
                WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) AND deptype = 'a'
                AND age(pg_shdepend.xmin) BETWEEN -10000000 AND 0 AND refobjid IN ({API_ROLES})
            LOOP
                EXECUTE step;
            END LOOP;
        END $do$
    """
    return " ".join(statement.split())  # An offline script repeats the statement before each commit.


def close_table_sql(name: str) -> str:
    """Return a statement that revokes all privileges of API roles on a table, if it exists and the role owns it."""
    statement = f"""
        DO $do$ DECLARE step text; BEGIN
            IF NOT {MAY_EXIST} OR current_setting('transaction_read_only') = 'on' THEN RETURN; END IF;
            FOR step IN
                SELECT DISTINCT concat('REVOKE ALL ON ', oid::regclass, ' FROM ', grantee::regrole, ' CASCADE')
                FROM pg_class, aclexplode(relacl)
                WHERE oid = to_regclass({literals(name)}) AND pg_has_role(relowner, 'USAGE')
                AND grantee <> relowner AND grantee IN ({API_ROLES})
            LOOP
                EXECUTE step;
            END LOOP;
        END $do$
    """
    return " ".join(statement.split())
