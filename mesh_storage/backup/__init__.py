"""Backup and restore of this library's tables and of those of a service's own, by pg_dump and pg_restore.

A backup is a directory with `dump/`, in pg_dump's directory format, and `manifest.json`. A restore is a single
transaction on one connection: pg_restore generates the SQL, `archive` executes it, and the rows are counted before the
commit. So it is all or nothing, however the process ends. Existing tables are emptied and refilled, see `refill`. The
only parallelism within one transaction is that of index builds, which the server distributes among its own processes.
"""

from mesh_storage.backup.options import JOBS, Progress, Report, check_jobs, checked_report
from mesh_storage.backup.restoring import restore
from mesh_storage.backup.verifying import verify
from mesh_storage.backup.writing import backup

__all__ = ["JOBS", "Progress", "Report", "backup", "check_jobs", "checked_report", "restore", "verify"]
