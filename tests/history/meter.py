"""Run a case, and count what the server reads for it."""

from functools import partial

from mesh_storage._postgres.statement import Statement
from tests.history.budget import Reads
from tests.support import batches

_RELATIONS = """
    SELECT c.oid, relname, coalesce(indrelid, c.oid)::regclass::text FROM pg_class AS c
    LEFT JOIN pg_index ON indexrelid = c.oid WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'i')
"""
_FLUSH = Statement("SELECT pg_stat_force_next_flush() IS NULL")


class Meter:
    """Measures a storage with one connection. It uses no session or listener, which would change how calls run."""

    def __init__(self, storage, admin, variant):
        self._storage = storage
        self._admin = admin
        self._variant = variant
        self._relations = admin.execute(_RELATIONS).fetchall()
        oids = f"unnest(CAST(ARRAY{[oid for oid, _, _ in self._relations]} AS oid[])) AS id"
        self._flushed_sql = f"SELECT pg_stat_get_tuples_returned(id), pg_stat_get_blocks_fetched(id) FROM {oids}"
        self._pending_sql = self._flushed_sql.replace("_get_", "_get_xact_")
        self._pending = Statement(self._pending_sql)

    def measure(self, case, rows):
        """Return the `Reads` of each relation that the case touches."""
        if case.kind == "owner":
            with self._admin.transaction(force_rollback=True):
                call = partial(case.call, self._admin, rows)
                return self._count(call, lambda: self._admin.execute(self._pending_sql).fetchall())
        if case.kind in ("direct", "batch"):
            with self._storage.begin() as uow:
                given = [case.setup(uow, rows)] if case.setup else []
            call = partial(case.call, self._storage, rows, *given)
            return self._count(partial(self._run_batch, call()) if case.kind == "batch" else call, self._read_flushed)
        with self._storage.unit_of_work() as uow:
            if self._variant == "session":
                uow.session.connection().exec_driver_sql("SELECT 1")
            given = [case.setup(uow, rows)] if case.setup else []
            target = uow if case.kind == "unit" else getattr(uow, case.name.partition(".")[0])
            call = partial(case.call, target, rows, *given)
            return self._count(call, partial(uow._transaction.fetch_all, self._pending))

    def _run_batch(self, calls):
        if "tenant" in self._variant:  # Calls are not batched under a listener.
            for call in calls:
                call()
            return
        for outcome in batches.outcomes(self._storage, calls):
            if isinstance(outcome, Exception):
                raise outcome

    def _read_flushed(self):
        with self._storage.begin() as uow:
            uow._transaction.fetch_all(_FLUSH)
        self._admin.execute("SELECT pg_stat_force_next_flush()")
        return self._admin.execute(self._flushed_sql).fetchall()

    def _count(self, call, read_counters):
        before = read_counters()
        call()
        return {
            name: Reads(table, end[0] - start[0], 0 if name == table else end[1] - start[1])
            for (_, name, table), start, end in zip(self._relations, before, read_counters(), strict=True)
            if start != end
        }
