"""Let only the owner execute the trigger functions, because they run with the table owner's privileges."""

from mesh_storage._adapters.alembic import is_offline, op
from mesh_storage.errors import ConfigurationError
from mesh_storage.schema.migrations import ops
from mesh_storage.schema.table_lookup import AS_IT_IS

revision = "0015"
down_revision = "0014"
oldest_release = "0014"


# The trigger functions and the version sequence may have a different owner than the tables. This happens if a superuser
# deployed the schema and then transferred ownership of only the tables.
KEPT = """
    SELECT format('ALTER SEQUENCE %s OWNER TO %I', pg_class.oid::regclass, current_user) FROM pg_class
    WHERE relnamespace = quote_ident(current_schema())::regnamespace AND relname = 'mesh_version_seq'
    AND NOT pg_has_role(relowner, 'USAGE')
    UNION ALL SELECT DISTINCT format('ALTER FUNCTION %s OWNER TO %I', tgfoid::regprocedure, current_user)
    FROM pg_trigger JOIN pg_class ON pg_class.oid = tgrelid JOIN pg_proc ON pg_proc.oid = tgfoid
    WHERE relnamespace = quote_ident(current_schema())::regnamespace AND NOT pg_has_role(proowner, 'USAGE')
    AND tgname IN (
        'mesh_changes_epoch_kept', 'mesh_changes_epoch_own', 'mesh_changes_own', 'mesh_deliveries_seq', 'mesh_log',
        'mesh_node_state_delete', 'mesh_node_state_lost', 'mesh_node_state_truncate', 'mesh_routing_table_log',
        'mesh_routing_table_truncate', 'mesh_routing_table_version', 'mesh_runtime_config_log',
        'mesh_runtime_config_truncate', 'mesh_runtime_config_version', 'mesh_state_log', 'mesh_state_truncate',
        'mesh_state_version', 'mesh_truncate', 'mesh_version', 'nodes_log', 'nodes_truncate', 'nodes_version',
        'routes_log', 'routes_truncate', 'routes_version'
    ) ORDER BY 1 DESC
"""


def upgrade() -> None:
    """Replace the trigger functions and revoke EXECUTE from all roles except the owner. No table is locked.

    Raises:
        ConfigurationError: The trigger functions or the version sequence are owned by another role.
    """
    if not is_offline():
        kept = op.get_bind().exec_driver_sql(KEPT, execution_options=AS_IT_IS).scalars().all()
        if kept:
            raise ConfigurationError(
                f"the trigger functions and their sequence have another owner, who must run: {'; '.join(kept)}"
            )
    ops.run_frozen(revision, "functions")


def downgrade() -> None:
    """Do nothing, because the new functions also work with the previous revision."""
