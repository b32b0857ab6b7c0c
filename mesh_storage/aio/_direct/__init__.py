"""Direct calls, such as `storage.state.get(key)`, each of which runs in a separate transaction."""
