"""Console output of the examples: progress messages, and a final report on the contents of the database."""

import argparse
import io
import sys
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from network import LinkFailure, Network, Table, read_network, table_key

from mesh_storage import JSON, Backlog, Health, Mesh

SHOWN = 10
"""The maximum number of routes to print."""


@dataclass(frozen=True)
class Facts:
    """The values read from the database at the end of the simulated day."""

    mesh: Mesh
    right_key_admitted: bool
    wrong_key_admitted: bool
    nodes: int
    reporting: int
    silent: int
    routes: int
    messages: int
    backlog: Backlog
    best_routes: int
    log_entries: int
    first_index: int
    last_index: int
    term: int
    settings: Mapping[str, JSON]
    undone: bool
    health: Health


def arguments(description: str | None) -> argparse.Namespace:
    """Parse the command line and load the network. Also make stdout line-buffered and safe for any character."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace", line_buffering=True)
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "network",
        nargs="?",
        type=_network,
        default=str(Path(__file__).with_name("abilene.graphml")),
        metavar="NETWORK.graphml",
        help="a network in Internet Topology Zoo format (default: the Abilene network)",
    )
    parser.add_argument(
        "--picture",
        type=Path,
        metavar="FILE.svg",
        help="the output file for the picture (default: in build/ of the checkout)",
    )
    return parser.parse_args()


def _network(path: str) -> Network:
    """Read the network file given on the command line, or raise a one-line argument error."""
    try:
        network = read_network(Path(path))
    except ValueError as error:
        raise argparse.ArgumentTypeError(printable(f"{path} holds no network: {error}")) from None
    if not network.cities:
        raise argparse.ArgumentTypeError(f"{printable(path)} holds no network: it has no nodes")
    return network


@contextmanager
def step(what: str) -> Generator[None]:
    """Print a step's description and then its duration, on one line in a terminal and on two lines elsewhere."""
    # When the output goes to a pipe or a log file, print only complete lines. A partial line would not be shown to the
    # reader.
    one_line = sys.stdout.isatty()
    print(f"{printable(what)} ...", end="" if one_line else "\n", flush=True)
    started = time.perf_counter()
    outcome = "failed"
    try:
        yield
        outcome = f"{time.perf_counter() - started:.1f} s"
    finally:
        print(f" {outcome}" if one_line else f"  ... {outcome}", flush=True)


def print_report(network: Network, facts: Facts, failure: LinkFailure | None) -> None:
    """Print the row counts with an explanation for each, and the effects of the link failure."""
    cities = len(network.cities)
    links = len(network.links)
    pairs = cities * (cities - 1)
    each_pair = f"one from each city to each other city, {cities} x {cities - 1}"
    joined = f"one for the leader of term {facts.term} and one for each city that joined"
    print("\nContents of the database at the end of the day:")
    print(f"  {explained(facts.nodes, 'node', 'nodes', cities, 'one for each city')}")
    print(
        f"  {explained(facts.reporting, 'node state', 'node states', cities, 'what each node reported last')};", end=" "
    )
    print(f"{facts.silent or 'none'} of them older than an hour")
    print(f"  {explained(facts.routes, 'route', 'routes', links, 'one for each link, with its latency')}")
    print(f"  {explained(facts.messages, 'message', 'messages', pairs, each_pair)}")
    print(f"  {explained(facts.log_entries, 'log entry', 'log entries', 1 + cities, joined)};", end=" ")
    print(f"indexes {facts.first_index} to {facts.last_index}")
    print(f"  {counted(len(facts.settings), 'setting', 'settings')}:", end=" ")
    print(", ".join(printable(f"{key} = {value}") for key, value in facts.settings.items()))
    reason = each_pair if facts.best_routes == pairs else "one from each city to each other city that it can reach"
    print(f"  {counted(facts.best_routes, 'best route', 'best routes')} in the routing table: {reason}")

    print("\nGuarantees of the database:")
    right, wrong = ("admits" if ok else "refuses" for ok in (facts.right_key_admitted, facts.wrong_key_admitted))
    mesh = printable(facts.mesh.name)
    print(f"  the mesh {mesh} {right} a node that shows the join key, and {wrong} one that guesses")
    remaining = facts.backlog.due + facts.backlog.leased + facts.backlog.dead
    print(f"  each message was delivered to its receiver once, and {remaining or 'none'} of them is left to deliver")
    print(f"  a transaction that failed half-way left {'nothing' if facts.undone else 'something'} behind")
    print(
        f"  it is {'healthy' if facts.health.ok else 'not healthy'}, and its schema is revision {facts.health.revision}"
    )
    if failure:
        print_failure(failure)


def print_failure(failure: LinkFailure) -> None:
    """Print the routes from the most affected city, before and after the failure."""
    source, targets = failure.most_affected()
    print(f"\nThe link between {printable(failure.link.a)} and {printable(failure.link.b)} failed:")
    changed = f"{len(failure.changed)} of the {counted(len(failure.before), 'best route', 'best routes')} changed"
    if not targets:
        print(f"  {changed}")
        return
    city = printable(source)
    print(f"  {changed}, all in one transaction; those that begin in {city} ({len(targets)}, and no city has more):")
    lines = [
        (f"to {target}", in_words(failure.before, source, target), in_words(failure.after, source, target))
        for target in targets[:SHOWN]
    ]
    lines = [(printable(target), printable(before), printable(after)) for target, before, after in lines]
    width, before_width = (max(len(line[column]) for line in lines) for column in (0, 1))
    for target, before, after in lines:
        print(f"    {target:{width}}  {before:{before_width}}  now {after}")
    if targets[SHOWN:]:
        print(f"    and {len(targets) - SHOWN} more")


def printable(text: str) -> str:
    """Escape the control characters of a name from a file or a database, which a terminal would otherwise obey."""
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)


def in_short(network: Network) -> str:
    """Return a one-line description of a network's name and size."""
    cities = counted(len(network.cities), "city", "cities")
    links = counted(len(network.links), "link", "links")
    return f"{network.name}, a network of {cities} and {links}"


def counted(number: int, singular: str, plural: str) -> str:
    """Format a count followed by the singular or plural noun."""
    return f"{number} {singular if number == 1 else plural}"


def explained(number: int, singular: str, plural: str, expected: int, reason: str) -> str:
    """Format a count with its explanation. If the count exceeds `expected`, attribute the excess to earlier runs."""
    if number == expected:
        return f"{counted(number, singular, plural)}: {reason}"
    return f"{counted(number, singular, plural)}: {expected} of this day ({reason}) and {number - expected} from before"


def in_words(table: Table, source: str, target: str) -> str:
    """Describe the latency and next hop of the route between two cities."""
    route = table.get(table_key(source, target))
    if route is None:
        return "unreachable"
    return f"{route['latency_ms']:.1f} ms " + (
        "directly" if route["next_hop"] == target else f"via {route['next_hop']}"
    )
