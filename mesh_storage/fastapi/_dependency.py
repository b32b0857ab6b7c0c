"""The FastAPI dependency that gives a request a unit of work, and its overrides."""

from collections.abc import AsyncGenerator, Callable
from dataclasses import asdict
from typing import Annotated, Any, TypedDict, Unpack
from weakref import WeakValueDictionary

from fastapi import params
from fastapi.requests import HTTPConnection

from mesh_storage._postgres.replication import ReplicaRequirements
from mesh_storage._postgres.transaction.options import Durability, Isolation, TransactionOptions
from mesh_storage._util.arguments import YEAR_S, Duration, check_seconds
from mesh_storage.fastapi._request_units import UnitOptions, provide_unit
from mesh_storage.fastapi._storages import Storage, choose_storage, find_storage, get_pool, get_storage

_dependencies = WeakValueDictionary[tuple[Storage | None, UnitOptions], params.Depends]()


class Options(TypedDict, total=False):
    """The arguments of `begin` that can be the same for all requests."""

    read_only: bool
    isolation: Isolation | None
    durability: Durability
    timeout: Duration | None
    replica: bool
    max_lag: Duration | None
    position: bool


def unit_of_work(storage: Storage | None = None, **options: Unpack[Options]) -> Any:
    """Return a dependency for `Annotated[UnitOfWork, ...]` or `Annotated[AsyncUnitOfWork, ...]`.

    The unit of work is committed before the response is sent, or rolled back if the handler raises. In one request, all
    dependencies with the same storage and options share it.

    The result is a key for `app.dependency_overrides`, and equal arguments give the same key. An override of
    `get_storage` replaces the storage of the `lifespan`, even if you have passed that storage here.

    Args:
        storage: A sync or async storage, which may be lazy. By default, the one that `get_storage` returns.
        options: `read_only`, `isolation`, `durability`, `timeout`, `replica`, `max_lag` and `position`, as for `begin`.

    Raises:
        InvalidInputError: `storage` is not a storage, or an option is invalid.
    """
    if storage is not None:
        get_pool(storage)
    key = (storage, _check_options(options))
    return _dependencies.setdefault(key, _create_dependency(_create_opener(*key)))


def _check_options(given: Options) -> UnitOptions:
    values: dict[str, Any] = asdict(UnitOptions()) | given
    if values["timeout"] is not None:
        values["timeout"] = check_seconds("timeout", values["timeout"], YEAR_S)
    transaction = TransactionOptions(
        values["read_only"], values["isolation"], values["durability"], position=values["position"]
    )
    transaction.check()
    if values["replica"] is not False or values["max_lag"] is not None:
        requirements = ReplicaRequirements(values["replica"], None, values["max_lag"])
        requirements.check(transaction)
        if values["max_lag"] is not None:
            values["max_lag"] = requirements.max_age
    return UnitOptions(**values)


def _create_opener(given: Storage | None, options: UnitOptions) -> Callable[..., AsyncGenerator[object]]:
    source = params.Depends(get_storage if given is None else find_storage)

    async def open_unit(connection: HTTPConnection, found: Annotated[Any, source]) -> AsyncGenerator[object]:
        async with provide_unit(connection, choose_storage(connection, given, found), options) as uow:
            yield uow

    return open_unit


def _create_dependency(opener: Callable[..., AsyncGenerator[object]]) -> params.Depends:
    class Dependency(params.Depends):
        """Depends on itself, so FastAPI looks up its override whether or not the application wraps it in `Depends`."""

        def __init__(self) -> None:
            super().__init__(self, scope="function")

        def __eq__(self, other: object) -> bool:
            return other is self

        def __hash__(self) -> int:
            return id(self)

        # With the default scope, the response would precede the commit.
        async def __call__(self, uow: Annotated[object, params.Depends(opener, scope="function")]) -> object:
            return uow

    return Dependency()
