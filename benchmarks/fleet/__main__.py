"""Find the largest fleet that one server holds, or run given sizes. benchmarks/README.md has the method."""

import argparse
import math
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

from benchmarks.fleet import limits, report
from benchmarks.fleet.client import SERVICES
from benchmarks.fleet.http_group import FileLimitError
from benchmarks.fleet.page import update_page
from benchmarks.fleet.plan import FEATURES, Plan
from benchmarks.fleet.run import find_largest, run_fleet, walk_to_limit
from benchmarks.harness.limits import RECORD_HELP
from tools.archives import PREVIOUS_COMMIT, MissingCommitError
from tools.citus_cluster import ClusterError


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark. Exit with status 1 if a disturbed run lost data, or if an outage spread to other workers."""
    given = _parse(arguments)
    if given.page is not None:
        _update_page(given.page, report.load(given.json))
        return
    if given.check:
        if not limits.check_limits(given.seconds, with_capacity=given.check == "capacity", is_recording=given.record):
            sys.exit("a limit is exceeded or missing")
        return
    for service, workers, tenants in product(given.service, given.workers or [None], given.tenants):
        run = partial(_run_repeatedly, _select_tenants(given, tenants), service, workers)
        if given.find_limit:
            try:
                print(f"The largest fleet that passed has {walk_to_limit(run, *given.nodes):,} nodes.")
            except FileLimitError as error:
                print(f"The search ended early, because {error}.")
            continue
        for nodes in given.nodes:
            if run(nodes) and given.until_held:
                break
        if not given.nodes:
            print(f"The largest fleet that the {service} holds has {find_largest(run):,} nodes.")


def _select_tenants(given: argparse.Namespace, tenants: int) -> argparse.Namespace:
    features = [feature for feature in given.features if tenants or feature not in ("tenants", "listener")]
    return argparse.Namespace(**vars(given) | {"features": features, "tenants": tenants or Plan.tenants})


def _update_page(path: Path, results: Sequence[report.Result]) -> None:
    results = [result for result in results if result.plan.workers is None]
    if not results:
        sys.exit(f"--json has no results for {path}: save runs without --workers")
    text = update_page(path.read_text(), results)
    path.write_text(text)
    chart = path.with_suffix(".svg")
    steady = [result for result in results if not result.plan.soak]
    if steady and f"({chart.name})" in text:
        chart.write_text(report.draw(steady))


def _run_repeatedly(given: argparse.Namespace, service: str, workers: int | None, nodes: int) -> bool:
    """Return whether every run holds. The first failure is the last run, so it is the result that `--json` keeps."""
    return all(_run(given, service, workers, number + 1, nodes) for number in range(given.repeat))


def _run(given: argparse.Namespace, service: str, workers: int | None, repeats: int, nodes: int) -> bool:
    plan = Plan(
        service,
        nodes,
        given.seconds,
        given.processes,
        key=given.key,
        soak=given.soak,
        overload=given.overload or 1.0,
        overload_seconds=max(1, given.seconds // 4) if given.overload else 0,
        workers=workers,
        kill_worker=given.kill_worker or given.rebalance,
        features=tuple(feature for feature in FEATURES if feature in given.features),
        http=given.http,
        direct=given.direct and bool(workers),
        rebalance=given.rebalance,
        roll=given.roll,
        websockets=given.websockets,
        latency_ms=given.latency,
        tenants=given.tenants,
    )
    result = replace(run_fleet(plan, given.url, reconnect=repeats == given.repeat), repeats=repeats)
    print(result.describe(), flush=True)
    if given.json is not None:
        report.save(given.json, result)
    # A search ends with an overloaded fleet, which may leave commands unfinished or miss its heartbeats.
    if (violations := result.find_violations()) and (result.duplicated or not given.find_limit):
        sys.exit("; ".join(violations))
    return result.passes


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet", description=__doc__)
    add = parser.add_argument
    add("--nodes", type=int, nargs="+", default=[], metavar="N", help="run these sizes instead of searching")
    add(
        "--until-held",
        action="store_true",
        help="skip the remaining --nodes once a size holds or, with --soak, recovers; list them in descending order",
    )
    add(
        "--find-limit",
        action="store_true",
        help="start with --nodes, and change the size by up to a quarter until one size passes and the next fails; "
        "only a command that was acknowledged twice gives exit status 1",
    )
    add(
        "--repeat",
        type=int,
        default=1,
        metavar="N",
        help="a size holds only if N runs in a row do (%(default)s); --json records the last run, with its number as"
        " `repeats`",
    )
    add(
        "--features",
        nargs="+",
        choices=FEATURES,
        default=[],
        help="turn on these features together, and skip the broadcast; sentry uses Sentry's default integrations "
        "without tracing, tenants creates a role, so it excludes --url, and listener makes it use a listener",
    )
    add(
        "--tenants",
        type=int,
        nargs="+",
        default=[Plan.tenants],
        metavar="N",
        help="run the feature tenants with these numbers of tenants (20); 0 turns it off, for comparison",
    )
    add(
        "--http",
        type=int,
        default=0,
        metavar="N",
        help="serve the nodes over HTTP from N uvicorn processes, and skip the broadcast",
    )
    add(
        "--websockets",
        action="store_true",
        help="with --http, run the service of docs/websockets.md; needs the feature tokens",
    )
    add("--latency", type=float, default=0, metavar="MS", help="add this time to each round trip to the bundled server")
    add("--service", nargs="+", choices=SERVICES, default=["library"], help="the services to run (library)")
    add("--seconds", type=int, help="the duration of a run (60, or 120 for an overload or a roll, or 1200 for a soak)")
    add(
        "--processes",
        type=int,
        default=1,
        help="the number of client processes (%(default)s), which share the nodes and the traffic",
    )
    add("--key", action="store_true", help="send the commands with an ordering key")
    add(
        "--url",
        help="create and drop a scratch database on this server, instead of starting a bundled server; the role "
        "needs CREATEDB; existing data is not changed, but the load slows down the server's other clients",
    )
    add(
        "--workers",
        type=int,
        nargs="+",
        metavar="N",
        help="start Citus clusters of these sizes (0: a single server), and report the CPU per event",
    )
    add("--direct", action="store_true", help="connect the service directly to the Citus workers (citus_direct)")
    add("--json", type=Path, metavar="FILE", help="merge the result of each run into FILE")
    add("--record", action="store_true", help=f"with --check, {RECORD_HELP}")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--page", type=Path, metavar="FILE", help="only update the tables in FILE, and the SVG next to it, from --json")
    add(
        "--check",
        choices=["latency", "capacity"],
        help="compare latency and CPU with the psycopg service, and exit with status 1 if a limit is exceeded; "
        "capacity also compares with the previous release; only --seconds and --record apply",
    )
    add(
        "--soak",
        action="store_true",
        help="restart each HTTP process and then the server during the run; without --http, restart the server "
        "halfway, and call through with_options(within=30); print latency and memory every minute, and exit "
        "with status 1 if a command was lost or acknowledged twice",
    )
    add(
        "--overload",
        type=float,
        metavar="FACTOR",
        help="multiply the event rate in the second quarter of the run; print errors, memory and latency every 5 s, "
        "and the time until every second is again within the limits",
    )
    add(
        "--kill-worker",
        action="store_true",
        help="kill a Citus worker for the second third of the run; exit with status 1 if data was lost, or if a node"
        " on another worker saw an error",
    )
    add(
        "--rebalance",
        action="store_true",
        help="add a Citus worker, move shards to it, and then kill another worker; exit with status 1 if data was "
        "lost, duplicated or reordered",
    )
    add(
        "--roll",
        nargs="?",
        const=PREVIOUS_COMMIT,
        metavar="COMMIT",
        help="roll from a release (%(const)s) to this tree and back",
    )
    given = parser.parse_args(arguments)
    _check_options(parser, given)
    return given


def _check_options(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    """Reject invalid combinations, and fill in the default duration."""
    if given.record and not given.check:
        parser.error("--record writes the limits of --check; to save a run, pass --json")
    if given.seconds is None and given.check:
        given.seconds = limits.SECONDS
    elif given.seconds is None:
        given.seconds = 1200 if given.soak else 120 if given.overload or given.roll else 60
    if min(given.seconds, given.processes, given.repeat, *given.nodes) < 1:
        parser.error("--nodes, --repeat, --seconds and --processes must be at least 1")
    if given.overload is not None and not 1 <= given.overload < math.inf:
        parser.error("--overload must be at least 1")
    if given.url is not None and not given.url.startswith(("postgresql://", "postgres://")):
        parser.error("--url must start with postgresql://")
    if given.page and (given.nodes or not given.json or not given.json.exists()):
        parser.error("--page only reads saved results: pass an existing file as --json, and omit --nodes")
    if (given.soak or given.overload) and not given.nodes:
        parser.error("--soak and --overload do not search for the capacity: pass --nodes")
    if given.overload and given.json:
        parser.error("--overload does not measure the capacity: omit --json")
    if given.soak and (given.url or given.service != ["library"]):
        parser.error("--soak restarts its own server under the library: omit --url and --service")
    _check_cluster_options(parser, given)
    _check_service_options(parser, given)
    _check_tenant_options(parser, given)


def _check_service_options(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    if given.find_limit and len(given.nodes) != 1:
        parser.error("--find-limit starts with one size: pass it as --nodes")
    if given.http < 0:
        parser.error("--http must be at least 0")
    if (given.features or given.http) and given.service != ["library"]:
        parser.error("--features and --http run the library: omit --service")
    if given.websockets and (not given.http or "tokens" not in given.features):
        parser.error("--websockets runs the manual's service: pass --http and --features tokens")
    if given.websockets and (given.key or "tenants" in given.features):
        parser.error("--websockets runs the manual's service: omit --key and the feature tenants")
    if not 0 <= given.latency < math.inf or (given.latency and (given.url or given.workers)):
        parser.error("--latency must be at least 0, and excludes --url and --workers")
    if given.http and given.workers:
        parser.error("--http runs on one server: omit --workers")
    if given.roll and (given.http or given.workers or given.json or given.service != ["library"] or not given.nodes):
        parser.error("--roll needs --nodes, and excludes --http, --workers, --json and --service")
    if given.soak and given.http == 1:
        parser.error("a rolling restart needs a second process: pass --http 2")


def _check_tenant_options(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    if "tenants" not in given.features and (given.tenants != [Plan.tenants] or "listener" in given.features):
        parser.error("--tenants and the feature listener need the feature tenants")
    if min(given.tenants) < 0:
        parser.error("--tenants must be at least 0")
    if "listener" in given.features and given.http:
        parser.error("the tasks of --http need open(tenant=): omit the feature listener")
    if "tenants" in given.features and given.url:
        parser.error("the feature tenants creates a role, so it needs its own server: omit --url")


def _check_cluster_options(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    fewest = min(given.workers or [0])
    if fewest < 0:
        parser.error("--workers must be at least 0")
    if given.workers and (given.url or given.soak or given.page or given.service != ["library"]):
        parser.error("--workers runs the library on its own cluster: omit --url, --soak, --page and --service")
    if given.kill_worker and (fewest < 2 or given.seconds < 3):
        parser.error("--kill-worker needs at least 2 --workers and 3 --seconds")
    if given.rebalance and (fewest < 2 or given.seconds < 10):
        parser.error("--rebalance needs at least 2 --workers and 10 --seconds")
    if (given.kill_worker or given.rebalance) and (given.json or given.features or not given.nodes):
        parser.error("--kill-worker and --rebalance measure no capacity: pass --nodes, and omit --json and --features")
    if given.direct and not any(given.workers or []):
        parser.error("--direct needs a cluster: pass at least 1 as --workers")


if __name__ == "__main__":
    try:
        main()
    except (ClusterError, MissingCommitError) as error:
        sys.exit(str(error))
