"""A case, and the names of the rows that it works on."""

import base64
import itertools
import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from mesh_storage import Delivery, Message
from tests.history.background import choose_numbers
from tests.support.repository_calls import id_of


@dataclass(frozen=True)
class Case:
    """One measured call. Its name is the method's, optionally followed by a space and a variant."""

    name: str
    call: Callable
    """Takes the target and `Rows`, and also the result of `setup` if there is one."""
    work: int = 1
    """The number of rows that the call has to return, check or change."""
    linear: tuple[str, ...] = ()
    """The tables that the call reads completely by its nature."""
    setup: Callable | None = None
    """Takes a unit of work and `Rows`. Its reads are not counted."""
    kind: Literal["repository", "unit", "direct", "batch", "owner"] = "repository"
    """The target: the repository in the name, its unit of work, the storage, or the owner's psycopg connection.

    A batch takes the storage too, and returns the calls to combine. Only direct calls and batches are committed.
    """
    lookahead: int = 0
    """A fixed number of other rows that the call reads by design."""
    is_repeatable: bool = True
    """Whether a second run has the same work to do."""
    passed_over: tuple[str, ...] = ()
    """The indexes whose pages the call may pass over. Their rows still count."""


class Rows:
    """The chosen rows of `background.py`."""

    def __init__(self, size):
        self.size = size
        self.numbers = choose_numbers(size)
        self.first = self.numbers[0]
        self.count = len(self.numbers)
        self.prefix = f"key-{self.first:05}/"
        self.keys = [f"{self.prefix}{number:05}" for number in self.numbers]
        self.fleet = self.names("node")
        self._unused = itertools.count(1_000_000)

    def names(self, kind):
        return [f"{kind}-{number:05}" for number in self.numbers]

    def name(self, kind):
        return self.names(kind)[0]

    def ids(self, kind):
        return [id_of(kind, number) for number in self.numbers]

    def id(self, kind):
        return id_of(kind, self.first)

    def new_numbers(self):
        return [next(self._unused) for _ in self.numbers]

    def new_names(self):
        return [f"new-{number}" for number in self.new_numbers()]

    def new_messages(self, receiver=None):
        """Return messages for one receiver, or for one new receiver each."""
        return [make_message(name, receiver or name) for name in self.new_names()]

    def leases(self, kind, receiver=None):
        """Return the leased deliveries of the messages "msg" or "head", for one receiver or for the fleet."""
        leases = []
        for number, name, node, key in zip(self.numbers, self.names(kind), self.fleet, self.names("key"), strict=True):
            ordering_key = None if kind == "msg" else key if receiver else "key"
            leases.append(Delivery(make_message(name), receiver or node, 1, number, None, ordering_key))
        return leases


def make_message(name, receiver="busy", sender="api"):
    return Message(id=name, from_node=sender, to_node=receiver, content=b"")


def make_cursor(*position):
    return base64.urlsafe_b64encode(json.dumps(position).encode()).decode()


def read_two_batches(stream, *args, **options):
    return list(itertools.islice(stream(*args, batch_size=5, **options), 10))


def page_twice(name, *args, work=10, linear=(), **options):
    """Return a case that reads two pages of five rows with the method in `name`."""

    def call(repository, _):
        method = getattr(repository, name.split()[0].partition(".")[2])
        method(*args, limit=5, after=method(*args, limit=5, **options).next, **options)

    return Case(name, call, work, linear)
