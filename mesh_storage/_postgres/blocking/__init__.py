"""Blocking connections, which the sync API, the schema tools and backups use."""
