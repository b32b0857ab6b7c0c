"""The cases that fire each trigger and foreign key, and cases for the triggers that no repository call fires."""

from tests.history.case import Case

LOGGED = {
    "mesh": "meshes",
    "nodes": "nodes",
    "routes": "routes",
    "mesh_state": "state",
    "mesh_runtime_config": "runtime_config",
    "mesh_routing_table": "routing_table",
}
TRUNCATED = (*LOGGED, "mesh_node_state")
FIRED_BY = {
    **{f"{table}_version": [f"{name}.put_many", f"{name}.put_many new"] for table, name in LOGGED.items()},
    **{f"{table}_log": [f"{name}.put_many", f"{name}.delete"] for table, name in LOGGED.items()},
    **{f"{table}_truncate": ["trigger.truncate"] for table in TRUNCATED},
    "mesh_deliveries_seq": ["messages.send with a key", "messages.send to a fleet with a key"],
    "mesh_node_state_lost": ["node_states.mark_lost", "node_states.put_many"],
    "mesh_node_state_delete": ["node_states.delete"],
    "mesh_changes_own": ["trigger.replicated change"],
    "mesh_changes_epoch_own": ["trigger.inserted epoch"],
    "mesh_changes_epoch_kept": ["trigger.replicated epoch"],
    "nodes_mesh_id_fkey": ["nodes.add_many", "meshes.delete"],
    "routes_source_node_id_fkey": ["routes.add_many", "nodes.delete_many"],
    "routes_target_node_id_fkey": ["routes.add_many", "nodes.delete_many"],
}


def run_as_owner(name, sql, **options):
    return Case(f"trigger.{name}", lambda admin, _: admin.execute(sql), kind="owner", **options)


CASES = [
    run_as_owner("replicated change", "INSERT INTO mesh_changes (aggregate, key) VALUES ('state', 'a')"),
    run_as_owner("replicated epoch", "UPDATE mesh_changes_epoch SET compacted = 1"),
    run_as_owner("inserted epoch", "INSERT INTO mesh_changes_epoch DEFAULT VALUES ON CONFLICT DO NOTHING"),
    run_as_owner("truncate", f"TRUNCATE {', '.join(TRUNCATED)}"),
]
