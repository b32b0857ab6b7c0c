"""Back up and restore the library tables and application tables with pg_dump and pg_restore.

A backup is a directory that contains `manifest.json` and `dump/`, which is in pg_dump's directory format. A restore
runs in a single transaction on one connection. pg_restore generates the SQL, and the `archive` module executes that
SQL. The restored rows are counted before the commit. A restore is therefore atomic, even if the process is killed.
Existing tables are emptied and reloaded (see the `overwriting` module). Within one transaction, only index builds can
run in parallel, using the server's parallel workers.
"""

from mesh_storage.backup.arguments import JOBS, Progress, Report
from mesh_storage.backup.differences import Difference
from mesh_storage.backup.restoring import restore
from mesh_storage.backup.verifying import verify
from mesh_storage.backup.writing import backup

__all__ = ["JOBS", "Difference", "Progress", "Report", "backup", "restore", "verify"]
