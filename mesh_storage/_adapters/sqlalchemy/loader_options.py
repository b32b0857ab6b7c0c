"""Read SQLAlchemy's loader options, and follow the objects that a query returns."""

# pyright: reportPrivateUsage=false

from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import contextmanager
from typing import Any, NamedTuple

from sqlalchemy.orm import InstanceState, RelationshipProperty, Session

from mesh_storage._adapters.sqlalchemy import EAGER


class LoadStep(NamedTuple):
    """The settings of a loader option for one attribute."""

    path: list[Any]
    """The attributes that lead to it, followed by itself. None stands for any relationship."""
    is_eager: bool
    criteria: tuple[Any, ...]
    """The arguments of `and_`."""
    depends_on_query: bool
    """Whether only the original query could select the same objects, as with `contains_eager` or an alias."""


def list_load_steps(option: Any) -> list[LoadStep]:
    """Return the steps of a loader option that concern relationships."""
    steps: list[LoadStep] = []
    for step in getattr(option, "context", ()):
        strategy: dict[str, Any] = dict(step.strategy or ())
        if "lazy" in strategy:
            is_joined = "eager_from_alias" in step.local_opts or getattr(step, "_of_type", None) is not None
            is_empty = strategy["lazy"] in ("noload", None)
            steps.append(
                LoadStep(list_path(step.path), strategy["lazy"] in EAGER, step._extra_criteria, is_joined or is_empty)
            )
    return steps


def list_path(path: Any) -> list[Any]:
    return [None if isinstance(part, str) else part for part in path.path[1::2]]


def loads_expression(option: Any) -> bool:
    """Return whether a loader option is or contains `with_expression`."""
    return any(("query_expression", True) in (step.strategy or ()) for step in getattr(option, "context", ()))


def get_load_options(state: InstanceState[Any]) -> tuple[tuple[Any, ...], list[Any]]:
    """Return the options that apply to an object's lazy loads, and the relationships by which their query found it."""
    options = tuple(state.load_options)
    return options, list_path(state.load_path) if options else []


def set_load_options(state: InstanceState[Any], options: tuple[Any, ...]) -> None:
    """Replace the options that apply to an object's lazy loads."""
    state.load_options = options
    if state.load_path.is_root:  # No query of a Session has loaded the object.
        state.load_path = state.load_path[state.mapper]


def remove_options(statement: Any, options: Collection[Any]) -> Any:
    """Return a copy of a statement without some of its options."""
    copied = statement.options()
    copied._with_options = tuple(option for option in copied._with_options if option not in options)
    return copied


def inherit_load_options(
    state: InstanceState[Any], parent: InstanceState[Any], link: RelationshipProperty[Any]
) -> None:
    """Give an object the options that it would have got from a lazy load of its parent's relationship."""
    if parent.load_options:
        state.load_options = parent.load_options
        state.load_path = parent.load_path[link][link.entity]


@contextmanager
def watching_lookups(session: Session, callback: Callable[[Any, Any], None]) -> Generator[None]:
    """Pass the identity key of each row, and the session's object or None, to a function before a query reads the row.

    A query fills only the attributes that a known object lacks, and no event precedes that decision.
    """
    identity_map: Any = session.identity_map
    outer = identity_map.__dict__.get("get")
    get = identity_map.get

    def get_and_report(key: Any, default: Any = None) -> Any:
        found = get(key)
        callback(key, found)
        return default if found is None else found

    identity_map.get = get_and_report
    try:
        yield
    finally:
        del identity_map.get
        if outer is not None:
            identity_map.get = outer


def expects_join(option: Any) -> bool:
    """Return whether a loader option is or contains `contains_eager`."""
    return any("eager_from_alias" in step.local_opts for step in getattr(option, "context", ()))


def list_eager_paths(option: Any) -> list[list[Any]]:
    """Return the chains of relationships that a loader option loads eagerly. None stands for any relationship."""
    if not hasattr(option, "context"):  # It is a wildcard, or has criteria for the relationships that load anyway.
        return [[None]]
    steps = (step for step in option.context if step.strategy and dict(step.strategy).get("lazy") in EAGER)
    return [list_path(step.path) for step in steps]


def forget_polymorphic_options(states: Iterable[Any]) -> None:
    """Remove `selectin_polymorphic` from the options that objects keep for lazy loads, because it cannot be pickled."""
    for state in states:
        for option in state.load_options:
            if any("entities" in step.local_opts for step in getattr(option, "context", ())):
                state.load_options = tuple(other for other in state.load_options if other is not option)
