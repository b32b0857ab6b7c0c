"""Format the signatures of the reference as a caller sees them."""

import contextlib
import inspect
import re
from annotationlib import Format
from typing import Any

from mesh_storage import NodeFilters

YIELDS = re.compile(r"^(?:Generator|Iterator)\[(.*?)(?:, None, None)?\]$")


def format_signature(name: str, function: Any, model: str) -> str:
    """Format a signature with its defaults, and with the types of its result and its required parameters."""
    if isinstance(function, property):
        return f"{name}: {_format_result(function.fget, model)}"
    if is_fixture(function):
        return f"{name}: {_format_result(function, model)}"
    if inspect.iscoroutinefunction(function):
        name = f"await {name}"
    result = _format_result(function, model)
    call = f"{name}({', '.join(_format_parameters(function, model))})"
    return call if result == "None" else f"{call} -> {result}"


def format_value(value: object) -> str:
    """Format a default value as source code."""
    return "..." if value is ... else repr(value).replace("datetime.", "").replace("'", '"')


def is_fixture(function: object) -> bool:
    """Return whether `pytest.fixture` has decorated the function."""
    is_marked = hasattr(function, "_pytestfixturefunction")  # Before 8.4, pytest returns a plain function.
    return is_marked or type(function).__module__.startswith("_pytest.")


def _format_parameters(function: Any, model: str) -> list[str]:
    parts: list[str] = []
    parameters = inspect.signature(function, annotation_format=Format.STRING).parameters
    filters = NodeFilters.__annotations__.keys()
    has_filters = filters <= parameters.keys()
    for parameter in parameters.values():
        if parameter.name in ("self", "cls") or (has_filters and parameter.name in filters):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        if stars := {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}.get(parameter.kind.name):
            parts.append(f"{stars}{parameter.name}")
        elif parameter.default is parameter.empty:
            parts.append(f"{parameter.name}: {_format_annotation(parameter.annotation, model)}")
        else:
            parts.append(f"{parameter.name}={format_value(parameter.default)}")
    return [*parts, "**filters"] if has_filters else parts


def _format_result(function: Any, model: str) -> str:
    """Format the type that the caller receives. For a decorated generator, it differs from the annotation."""
    annotation = _format_annotation(
        inspect.signature(function, annotation_format=Format.STRING).return_annotation, model
    )
    if is_fixture(function):
        return YIELDS.sub(r"\1", annotation)
    if getattr(function, "__globals__", None) is vars(contextlib):  # `contextmanager` has defined this wrapper.
        return YIELDS.sub(r"ContextManager[\1]", annotation)
    return YIELDS.sub(r"Iterator[\1]", annotation)


def _format_annotation(annotation: object, model: str) -> str:
    """Format an annotation as source code, whether or not its evaluation was postponed."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    text = re.sub(r"\b(builtins|collections\.abc|typing)\.", "", text)
    text = re.sub(r"\b(Mesh|Node|Route)T\b", r"\1", text)
    return re.sub(r"\bM\b", model, text).replace("Abstract", "")
