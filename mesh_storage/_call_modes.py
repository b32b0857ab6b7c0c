"""Decorators with which a repository method declares how a direct call may run it.

A method without a decorator runs between BEGIN and COMMIT, which is always correct.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum, IntEnum, auto
from typing import Any

from mesh_storage.errors import InvalidInputError


class CallMode(IntEnum):
    """How a direct call uses its connection."""

    READ = auto()
    """The method only reads, so it needs no transaction and may run on a replica."""
    AUTOCOMMIT = auto()
    """The method may send its write without BEGIN and COMMIT, which saves a round trip."""
    TRANSACTION = auto()
    """The method writes more than once, or checks the result of its write and may then have to roll back."""


class CallForm(Enum):
    """The behavior of a direct call that does not simply run its method once, in one transaction."""

    PAGE_STREAM = auto()
    """Yield the items of one page for each transaction, so that no connection is held between the pages."""
    NODE_STREAM = auto()
    """Yield the nodes of one batch for each transaction, with their states, and continue after the last id."""
    SUBSCRIPTION = auto()
    """Yield deliveries, with one long poll for each."""
    LONG_POLL = auto()
    """Claim deliveries, and wait for them without a connection."""
    RESULT_WAIT = auto()
    """Wait for the results of a message without a connection."""
    RAFT_GROUP = auto()
    """Return the repository of another Raft group, without running a query."""


_ITERATORS = (CallForm.PAGE_STREAM, CallForm.NODE_STREAM, CallForm.SUBSCRIPTION)

type Condition = Callable[[Sequence[Any], Mapping[str, Any]], bool]
"""A test of a call's positional and keyword arguments."""


def reads[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a method that only reads."""
    vars(method)["only_reads"] = True
    return method


def locks[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a method whose purpose is to keep a lock until the transaction ends."""
    vars(method)["keeps_lock"] = True
    return method


def delegates[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a method that calls another public method, which an application's own repository may have overridden."""
    vars(method)["delegates"] = True
    return method


def autocommits[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a method that raises an error only before its write, or after a write that changed no row.

    On a path that needs several writes, the method must call `require_transaction` before the first one.
    """
    return autocommits_if(lambda _args, _kwargs: True)(method)


def autocommits_if[Method: Callable[..., Any]](condition: Condition) -> Callable[[Method], Method]:
    def decorate(method: Method) -> Method:
        vars(method)["autocommits"] = condition
        return method

    return decorate


def called_as[Method: Callable[..., Any]](form: CallForm) -> Callable[[Method], Method]:
    """Mark a method whose direct call has a special form."""

    def decorate(method: Method) -> Method:
        vars(method)["call_form"] = form
        return method

    return decorate


def streams_pages_of[Method: Callable[..., Any]](page_method: Callable[..., Any]) -> Callable[[Method], Method]:
    """Mark a stream whose direct call reads its items with `page_method`, which accepts the same criteria."""

    def decorate(method: Method) -> Method:
        vars(method)["page_method"] = page_method.__name__
        return called_as(CallForm.PAGE_STREAM)(method)

    return decorate


def get_call_form(method: object) -> CallForm | None:
    return getattr(method, "call_form", None)


def declares_iterator(method: object) -> bool:
    return get_call_form(method) in _ITERATORS


def call_mode(method: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallMode:
    """Return the cheapest safe mode of one call.

    Raises:
        InvalidInputError: The call takes a lock, and a direct call cannot keep a lock after it returns.
    """
    declared = vars(method)
    if "keeps_lock" in declared or kwargs.get("for_update", False) is not False:
        field = method.__name__ if "keeps_lock" in declared else "for_update"
        raise InvalidInputError(
            f"{field} locks rows until the transaction ends, so it has no effect in a direct call; use it in a unit "
            "of work from storage.begin()",
            field=field,
        )
    if "only_reads" in declared:
        return CallMode.READ
    if "autocommits" in declared and declared["autocommits"](args, kwargs):
        return CallMode.AUTOCOMMIT
    return CallMode.TRANSACTION


def has_no_key(_args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Test a `send`. With an ordering key, it checks the key of the delivery that it has written."""
    return kwargs.get("key") is None


def settles_one(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Test a call that settles deliveries. With several, one lost lease must roll back the others."""
    deliveries = args[0] if args else kwargs.get("deliveries")
    if isinstance(deliveries, (list, tuple)):
        return len(deliveries) == 1  # pyright: ignore[reportUnknownArgumentType]
    return isinstance(deliveries, str) or hasattr(deliveries, "receipt")
