"""The progress bar of long-running commands."""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager


@contextmanager
def progress_bar(first_step: str) -> Generator[Callable[[str, int, int], None]]:
    """Yield a function that takes a step's name, progress and total. The bar appears only if stderr is a terminal."""
    if not sys.stderr.isatty():
        yield lambda _step, _done, _total: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskProgressColumn, TextColumn

    columns = TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), MofNCompleteColumn()
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False) as bar:
        task = bar.add_task(first_step, total=None)
        current = first_step

        def report(step: str, done: int, total: int) -> None:
            nonlocal current
            bar.update(task, description=step, completed=done, total=total, refresh=step != current)
            current = step

        yield report
