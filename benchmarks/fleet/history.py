"""Run a fleet that builds up a history, and report its worst minute. benchmarks/README.md has the method."""

from __future__ import annotations

import argparse
import math
import multiprocessing
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psycopg
from pydantic import TypeAdapter

from benchmarks.fleet.features import prepare_database
from benchmarks.fleet.history_client import HistoryPlan, HistoryResult, Minute, play
from benchmarks.fleet.library import LibraryService
from benchmarks.fleet.server import create_database, start_server
from benchmarks.harness import markdown

_FILE = TypeAdapter(HistoryResult)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark. Exit with status 1 if a call failed, a delivery went wrong, or retention had no effect."""
    given = _parse(arguments)
    if given.page:
        table = _format_table(_FILE.validate_json(given.json.read_bytes()))
        given.page.write_text(markdown.replace_table(given.page.read_text(), "history", table))
        return
    result = _run(HistoryPlan("library", given.nodes, given.seconds, features=("tokens", "metrics")), given.url)
    print(_format_table(result))
    if given.json:
        given.json.write_bytes(_FILE.dump_json(result, indent=2) + b"\n")
    if result.lost or result.duplicated or result.errors:
        sys.exit(f"{result.lost:,} deliveries lost, {result.duplicated:,} duplicated; errors {dict(result.errors)}")
    if not result.deleted_broadcasts:
        sys.exit("maintain deleted the results of no broadcast")


def _run(plan: HistoryPlan, url: str | None) -> HistoryResult:
    with ExitStack() as stack:
        if url is None:
            url = stack.enter_context(start_server()).url
            with psycopg.connect(url, autocommit=True) as connection:
                # Restore PostgreSQL's default. With the bundled server's 10 s, wrong statistics would not last.
                connection.execute("ALTER SYSTEM SET autovacuum_naptime = '1min'")
                connection.execute("SELECT pg_reload_conf()")
        url = stack.enter_context(create_database(url))
        LibraryService.populate(url, plan)
        executor = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        return executor.submit(play, prepare_database(url, plan), plan).result()


def _format_table(result: HistoryResult) -> str:
    minutes = sorted(result.minutes, key=_rank_minute)
    first = result.rollouts[0]
    slowest = max(result.rollouts, key=lambda rollout: rollout.seconds)
    backlog = result.reconnections[-1]
    figures = {
        "Run": f"{result.nodes:,} nodes for {result.seconds:,} s on PostgreSQL {result.postgresql}",
        "Median minute": _format_minute(minutes[len(minutes) // 2]),
        "Worst minute": _format_minute(minutes[-1]),
        "Highest command p99 of any minute": f"{max(minute.command_p99 for minute in minutes):.2f} s",
        "First rollout": f"{first.seconds:.1f} s, with {first.offline:,} offline",
        "Slowest rollout": f"{slowest.seconds:.1f} s, with {slowest.offline:,} offline",
        "Backlog": f"{backlog.deliveries:,} deliveries to {backlog.nodes:,} returning nodes in {backlog.seconds:.1f} s",
        "Retention": f"{result.deleted_messages:,} messages and {result.deleted_results:,} results deleted",
        "Slowest `maintain`": f"{max(minute.slowest_maintain for minute in minutes):.2f} s",
        "Deliveries": f"{result.deliveries:,} sent, {result.lost:,} lost, {result.duplicated:,} acknowledged twice",
        "Failed calls": f"{result.errors.total():,}",
    }
    return markdown.table(["Measurement", "Result"], figures.items(), text_columns=2)


def _rank_minute(minute: Minute) -> tuple[int, float]:
    return sum(minute.errors.values()), minute.heartbeat_p99 or math.inf


def _format_minute(minute: Minute) -> str:
    if not minute.heartbeats:
        return "no heartbeat stored"
    return f"heartbeat p50 {minute.heartbeat_p50:.3f} s, p99 {minute.heartbeat_p99:.3f} s"


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet.history", description=__doc__)
    add = parser.add_argument
    add("--nodes", type=int, default=20_000, help="the size of the fleet (%(default)s)")
    add("--seconds", type=int, default=1200, help="the duration, which scales every phase (%(default)s)")
    add("--url", help="create and drop a scratch database on this server, instead of starting a bundled server")
    add("--json", type=Path, metavar="FILE", help="write the result to FILE")
    add("--page", type=Path, metavar="FILE", help="only update the table in FILE from --json")
    given = parser.parse_args(arguments)
    if given.nodes < 20 or given.seconds < 4:
        parser.error("the run needs at least 20 --nodes and 4 --seconds")
    if given.url is not None and not given.url.startswith(("postgresql://", "postgres://")):
        parser.error("--url must start with postgresql://")
    if given.json and not given.json.parent.is_dir():
        parser.error("--json must name a file in an existing directory")
    if given.page and not (given.json and given.json.exists()):
        parser.error("--page only reads a saved result: pass an existing file as --json")
    return given


if __name__ == "__main__":
    main()
