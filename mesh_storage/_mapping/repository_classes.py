"""Examine an application's own repository class: its model, and which methods it adds or overrides."""

import inspect
from annotationlib import ForwardRef
from functools import cache
from types import get_original_bases
from typing import Any, NamedTuple, TypeVar, get_args, get_origin

from mesh_storage.errors import InvalidInputError

_INSTANCE_ATTRIBUTES = {"_model", "_transaction", "_unit_of_work"}


class OwnRepository(NamedTuple):
    """A subclass of a library repository, such as `class Sites(ModelRepository[Site])`."""

    kind: type
    base: type
    """The nearest of the library's classes that it derives from."""
    model: type[Any]
    own_names: frozenset[str]
    """The public members that it adds or overrides."""


def is_library_repository(kind: type) -> bool:
    return kind.__module__.startswith(("mesh_storage.aio.repositories.", "mesh_storage.sync.repositories."))


def is_repository_class(given: object) -> bool:
    """Return whether this is a repository class of either API, possibly with type arguments."""
    kind = get_origin(given) or given
    return isinstance(kind, type) and any(is_library_repository(base) for base in kind.__mro__)


@cache
def describe_repository(given: Any, root: type) -> OwnRepository:
    """Examine a repository class. `root` is `ModelRepository` or its async counterpart.

    Raises:
        InvalidInputError: The class cannot be used. The error names the reason.
    """
    kind: type = get_origin(given) or given
    if not issubclass(kind, root):
        raise InvalidInputError(
            f"{kind.__name__} does not derive from {root.__name__} or from the repository of meshes, nodes or routes "
            f"in the same API; declare it as class {kind.__name__}({root.__name__}[YourModel])",
            field="model",
        )
    base = next(ancestor for ancestor in kind.__mro__ if is_library_repository(ancestor))
    model = _find_model(given, root, {}, kind)
    if not isinstance(model, type) or model is Any:
        raise InvalidInputError(
            f"{kind.__name__} names no model; declare it as class {kind.__name__}({base.__name__}[YourModel])",
            field="model",
        )
    own = {
        name
        for name in dir(kind)
        if inspect.getattr_static(kind, name) is not inspect.getattr_static(base, name, None) and name[:2] != "__"
    }
    # If the subclass defines a private name that the library's class uses too, such as `_model`, the inherited methods
    # would get the subclass's member, and might store or return wrong values.
    if taken := [name for name in own if name[0] == "_" and (hasattr(base, name) or name in _INSTANCE_ATTRIBUTES)]:
        raise InvalidInputError(
            f"{kind.__name__}.{min(taken)} has the name of a private member of {base.__name__}; rename it",
            field="model",
        )
    return OwnRepository(kind, base, model, frozenset(name for name in own if name[0] != "_"))


def _find_model(declared: Any, root: type, outer: dict[Any, Any], subclass: type) -> object:
    """Follow the type arguments of a class through its bases, such as `Crud[Site]` to `ModelRepository[M]`."""
    kind: Any = get_origin(declared) or declared
    parameters: tuple[TypeVar, ...] = kind.__parameters__
    arguments = [_evaluate(argument, subclass) for argument in get_args(declared)]
    arguments = arguments or [parameter.__default__ for parameter in parameters]
    bound = {
        parameter: outer.get(argument, argument) for parameter, argument in zip(parameters, arguments, strict=False)
    }
    if kind is root:
        return bound[parameters[0]]
    bases = [base for base in get_original_bases(kind) if issubclass(get_origin(base) or base, root)]
    models = (_find_model(base, root, bound, kind) for base in bases)
    return next((model for model in models if isinstance(model, type) and model is not Any), None)


def _evaluate(argument: object, subclass: type) -> object:
    """Resolve a quoted name, as in `ModelRepository["Site"]`, in the module of the class that has it in its bases."""
    if not isinstance(argument, ForwardRef):
        return argument
    try:
        return argument.evaluate(owner=subclass)
    except NameError as error:
        raise InvalidInputError(
            f"{subclass.__name__} names the model {argument.__forward_arg__}, which its module does not import at run "
            "time; import it outside TYPE_CHECKING",
            field="model",
        ) from error
