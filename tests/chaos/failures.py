"""Write each failure of a chaos run to a file as soon as it occurs, so that a later hang cannot hide it."""

import os
import random
import tempfile
import threading
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

SEED = os.environ.get("CHAOS_SEED") or str(random.randrange(10**6))
PATH = Path(tempfile.gettempdir()) / f"mesh_storage-chaos-{SEED}-{os.getpid()}.log"
"""The failure log of this process. The file exists only after a failure."""

_lock = threading.Lock()


def write(source: str, failure: BaseException | str) -> None:
    """Append a failure to the log with the time and the seed, and print the path of the log."""
    text = failure if isinstance(failure, str) else "".join(traceback.format_exception(failure))
    with _lock, PATH.open("a", encoding="utf-8") as log:
        log.write(f"=== {datetime.now(UTC).isoformat()} CHAOS_SEED={SEED} {source}\n{text}\n")
    print(f"\nA failure ({source}) was written to {PATH}", flush=True)


@contextmanager
def logged(source: str) -> Generator[None]:
    """Log an exception that leaves the block, before any cleanup that could hang or raise another exception."""
    try:
        yield
    except BaseException as error:
        write(source, error)
        raise
