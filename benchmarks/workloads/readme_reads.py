"""Read a message in the two ways that the README shows, compared with the ORM on the same terms."""

from collections.abc import Generator
from contextlib import contextmanager
from functools import partial

from benchmarks.baselines import peers
from benchmarks.harness.comparison import Benchmark, Workload
from benchmarks.harness.database import Database

DIRECT = "get one message in a direct call"
IN_TRANSACTION = "get one message in a transaction"


@contextmanager
def _read(database: Database, *, in_transaction: bool) -> Generator[Benchmark]:
    def directly(calls: int) -> None:
        for key in database.choose_keys("msg", calls):
            database.storage.messages.get(key)

    def in_unit_of_work(calls: int) -> None:
        for key in database.choose_keys("msg", calls):
            with database.storage.begin() as uow:
                uow.messages.get(key)

    with peers.get_one(database, "msg", in_transaction=in_transaction) as baselines:
        yield Benchmark(in_unit_of_work if in_transaction else directly, baselines)


WORKLOADS = [
    Workload(DIRECT, partial(_read, in_transaction=False), calls=2000, quick_calls=50),
    Workload(IN_TRANSACTION, partial(_read, in_transaction=True), calls=2000, quick_calls=50),
]
