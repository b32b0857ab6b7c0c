"""Generate the pages in docs/reference from the docstrings and the example calls in examples/calls.py."""

from __future__ import annotations

import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import mesh_storage
from mesh_storage import asgi, backup, schema, testing, topology
from mesh_storage._features.retention_sql import Maintained
from mesh_storage._util.pickle_compat import SOURCE_MODULES
from mesh_storage.backup.manifest import Manifest
from mesh_storage.models.aggregates import AGGREGATES
from mesh_storage.sync import repositories
from mesh_storage.sync._cache import repositories as cached

ROOT = Path(__file__).parent.parent
WIDTH = 110
MARK = "<!-- generated from the docstrings and examples/calls.py by make generate -->"
EXAMPLES = ("calls.py", "service/migrations/env.py")
INTERNAL = {
    "Lease.fence",
    "UnitOfWork.maintenance",
    *(f"Manifest.{name}" for name in ("ours", "tool_major", "verify_files", "write")),
    *(f"{name}.store" for name in testing.__all__ if name.endswith("Factory")),
    "backup.check_jobs",
    "backup.checked_report",
    "schema.ensure",
    "schema.upgrade_server",
}
"""Names without a leading underscore that are used only inside the library, and are omitted from the reference."""


class Page(NamedTuple):
    """The contents of one reference page: its classes, keyed by variable name, and the model that they work with."""

    classes: dict[str, type]
    model: str = "Model"


def _repository(name: str, model: str = "") -> tuple[str, Page]:
    if not hasattr(mesh_storage.UnitOfWork, name):
        raise SystemExit(f"add the repository `{name}` to AsyncUnitOfWork in mesh_storage/aio/unit_of_work.py")
    return name, Page({f"uow.{name}": getattr(mesh_storage.UnitOfWork, name)._make}, model)


CALLS = dict(
    [
        (
            "storage",
            Page({"storage": mesh_storage.MeshStorage, "lease": mesh_storage.Lease, "mirror": mesh_storage.Mirror}),
        ),
        ("unit_of_work", Page({"uow": mesh_storage.UnitOfWork})),
        *(_repository(aggregate.name, aggregate.model.__name__) for aggregate in AGGREGATES),
        _repository("changes"),
        ("repository", Page({"devices": repositories.ModelRepository}, "Device")),
    ]
)
"""The pages on which every method must have an example."""
CACHED = {
    "cache": mesh_storage.Cached,
    "cache.meshes": cached.CachedMeshes,
    "cache.nodes": cached.CachedNodes,
    "cache.routes": cached.CachedRoutes,
    "cache.state": cached.CachedRepository,
    "cache.runtime_config": cached.CachedRuntimeConfig,
    "cache.routing_table": cached.CachedRoutingTable,
}
RESULTS = (
    "Page",
    "NodeFilters",
    "Delivery",
    "Result",
    "Backlog",
    "Batch",
    "Change",
    "HardState",
    "Snapshot",
    "Health",
    "ReplicaHealth",
    "StorageView",
    "Stop",
)
ALIASES = (
    "Duration",
    "JSON",
    "Criterion",
    "OrderBy",
    "NodeOrder",
    "Selector",
    "Load",
    "ForUpdate",
    "SessionClass",
    "Claims",
    "State",
    "Watchable",
    "Isolation",
    "RouteDirection",
    "Durability",
    "SslMode",
    "Report",
    "Prepare",
)


@cache
def parse(source: str) -> ast.Module:
    return ast.parse(source)


def documented(body: Sequence[ast.stmt]) -> Iterator[tuple[ast.Assign | ast.AnnAssign, str, str]]:
    """Yield (assignment, target name, docstring) for each assignment that is followed by a docstring."""
    for each, following in pairwise(body):
        is_text = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
        if is_text and isinstance(each, (ast.Assign, ast.AnnAssign)):
            target = each.target if isinstance(each, ast.AnnAssign) else each.targets[0]
            yield each, ast.unparse(target), " ".join(ast.literal_eval(ast.unparse(following)).split())


def prose(thing: object) -> str:
    """Convert a docstring to Markdown, turning its sections into lists."""
    text = inspect.getdoc(thing) or ""
    text = re.sub(r"\n {8}", " ", text)
    text = re.sub(r"^ {4}([\w, .]+): ", lambda item: f"- `{item[1].replace(', ', '`, `')}`: ", text, flags=re.MULTILINE)
    text = text.replace("Args:\n", "Parameters:\n\n").replace("Raises:\n", "Errors:\n\n")
    text = re.sub(r"\bdocs/([\w-]+\.md)", r"[\1](../\1)", text)
    text = re.sub(r"^- `filters`: .*", lambda _: attributes(mesh_storage.NodeFilters), text, flags=re.MULTILINE)
    return "\n".join(
        textwrap.fill(line, 120, subsequent_indent="  ", break_on_hyphens=False) for line in text.splitlines()
    )


def signature(name: str, function: Any, model: str) -> str:
    """Format a signature with its types and defaults, splitting it over several lines if it is long."""
    if isinstance(function, property):
        return re.sub(r"\(\) ->", ":", signature(name, function.fget, model))
    whole = inspect.signature(function)
    parts: list[str] = []
    for each in whole.parameters.values():
        if each.kind is each.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        kind = _annotation(each.annotation)
        default = repr(each.default).replace("Ellipsis", "...").replace("datetime.", "").replace("'", '"')
        if each.name != "self":
            star = "**" if each.kind is each.VAR_KEYWORD else "*" * (each.kind is each.VAR_POSITIONAL)
            parts.append(f"{star}{each.name}: {kind}{f' = {default}' * (each.default is not each.empty)}")
    returned = re.sub(r"^Generator\[(.*?)(, None, None)?\]$", r"Iterator[\1]", _annotation(whole.return_annotation))
    text = f"{name}({', '.join(parts)}) -> {returned}"
    if len(text) > WIDTH:
        text = "\n".join([f"{name}(", *(f"    {part}," for part in parts), f") -> {returned}"])
    text = re.sub(r"\b(Mesh|Node|Route)T\b", r"\1", text)
    return re.sub(r"\bM\b", model, text).replace("Abstract", "")


def _annotation(annotation: object) -> str:
    """Format an annotation as source code, whether or not its evaluation was postponed."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    return re.sub(r"\b(builtins|collections\.abc|typing)\.", "", text)


@cache
def _examples() -> list[tuple[str, str]]:
    """Return (first line, full source) for each example statement. Only the first line is searched for calls."""
    source = "".join((ROOT / "examples" / name).read_text(encoding="utf-8") for name in EXAMPLES)
    statements = [each for each in ast.walk(ast.parse(source)) if isinstance(each, ast.stmt)]
    lines = source.splitlines()
    texts = [
        textwrap.dedent("\n".join(lines[each.lineno - 1 : each.end_lineno]))
        for each in sorted(statements, key=lambda each: (each.end_lineno or 0) - each.lineno)
        if not isinstance(each, (ast.FunctionDef, ast.ClassDef, ast.Import, ast.ImportFrom))
    ]
    return [(text.splitlines()[0], text) for text in texts]


def example(name: str) -> str | None:
    """Return an example statement for the call `name`.

    Prefer the shortest statement that starts with the call. Otherwise, return the first statement that uses the call.
    """
    used = re.compile(rf"(?<![\w.]){re.escape(name)}\b")
    texts = [text for head, text in _examples() if used.search(head)]
    is_main = re.compile(rf"(with |for .* in |[\w, ()]+ = )?{re.escape(name)}\b")
    return next(filter(is_main.match, texts), texts[0] if texts else None)


def call(name: str, function: Any, model: str = "Model", *, needs_example: bool = False, text: str = "") -> str:
    """Return the Markdown section for a function, method or property. `text` replaces its docstring."""
    name = name.replace("storage.open", "MeshStorage.open")
    name = name.replace("uow.messages.subscribe", "storage.messages.subscribe")  # A unit of work cannot wait.
    shown = example(name)
    if shown is None and needs_example and not text:
        raise SystemExit(f"examples/calls.py has no line with {name}")
    text = text or prose(function)
    parts = [f"### {name.rpartition('.')[2]}", f"```python\n{signature(name, function, model)}\n```", text]
    return "\n\n".join(parts + ([f"Example:\n\n```python\n{shown}\n```"] if shown else []))


def _link_if_inherited(kind: type, member: str) -> str:
    """Return a link to repository.md if the class inherits the member from `ModelRepository`, or an empty string."""
    base = repositories.ModelRepository
    if kind is base or getattr(kind, member) is not vars(base).get(member):
        return ""
    return f"See [`{base.__name__}.{member}`](repository.md#{member})."


def _library_bases(kind: type) -> list[type]:
    if testing.AggregateFactory in kind.__bases__:  # Members shared by all factories are documented only once.
        return [kind]
    return [each for each in reversed(kind.__mro__) if each.__module__.startswith("mesh_storage")]


def attributes(kind: type) -> str:
    """List the attributes that a class documents in its body or in `__init__`."""
    module = parse(inspect.getsource(sys.modules[SOURCE_MODULES.get(kind, kind.__module__)]))
    definition = next(each for each in module.body if isinstance(each, ast.ClassDef) and each.name == kind.__name__)
    made = [each.body for each in definition.body if isinstance(each, ast.FunctionDef) and each.name == "__init__"]
    lines = []
    has_repositories = kind in (mesh_storage.UnitOfWork, mesh_storage.StorageView)
    for assignment, target, text in documented([*definition.body, *(each for body in made for each in body)]):
        name = target.removeprefix("self.")
        hint = f": {ast.unparse(assignment.annotation)}" if isinstance(assignment, ast.AnnAssign) else ""
        if not name.startswith("_") and f"{kind.__name__}.{name}" not in INTERNAL:
            shown = f"[`{name}`]({name}.md)" if has_repositories else f"`{name}{hint}`"
            lines.append(textwrap.fill(f"- {shown}: {text}", 120, subsequent_indent="  "))
    return "\n".join(lines)


def described(name: str, kind: type, model: str = "Model", *, needs_example: bool = False) -> list[str]:
    """Return the Markdown for a class and its members. `name` is the variable name used for its instances."""
    public = {each for owner in _library_bases(kind) for each in vars(owner) if each[0] != "_"}
    members = sorted(each for each in public if f"{kind.__name__}.{each}" not in INTERNAL)
    calls = {each: getattr(kind, each, None) for each in members}
    calls = {
        each: thing
        for each, thing in calls.items()
        if inspect.isfunction(thing) or inspect.ismethod(thing) or isinstance(thing, property)
    }
    contents = " ".join(f"[`{each}`](#{each})" for each in calls) if len(calls) > 10 else ""
    return [
        f"## {kind.__name__}",
        prose(kind),
        attributes(mesh_storage.StorageView if kind is mesh_storage.MeshStorage else kind),
        textwrap.fill(contents, 120, break_on_hyphens=False),
        *(
            call(f"{name}.{member}", thing, model, needs_example=needs_example, text=_link_if_inherited(kind, member))
            for member, thing in calls.items()
        ),
    ]


def module(package: Any) -> list[str]:
    """Return the Markdown for the public functions and classes of a package."""
    short = package.__name__.rpartition(".")[2]
    things = {name: getattr(package, name) for name in package.__all__ if f"{short}.{name}" not in INTERNAL}
    functions = {name: inspect.unwrap(each) for name, each in things.items()}
    return [
        f"```python\nfrom mesh_storage import {short}\n```",
        "## Functions",
        *(call(f"{short}.{name}", each) for name, each in functions.items() if inspect.isfunction(each)),
        *(part for name, each in things.items() if inspect.isclass(each) for part in described(name.lower(), each)),
    ]


def aliases() -> str:
    """List the definitions of the type aliases that appear in signatures."""
    definition = re.compile(rf"\n({'|'.join(ALIASES)})\b")
    found = {
        name: f"- **{name}** is `{ast.unparse(assignment.value)}`. {text}"
        for path in sorted((ROOT / "mesh_storage").rglob("*.py"))
        if definition.search(source := path.read_text(encoding="utf-8"))
        for assignment, name, text in documented(parse(source).body)
        if name in ALIASES and assignment.value and path.parent.name != "topology"  # It has a different `Report`.
    }
    return "\n".join(textwrap.fill(found[name], 120, subsequent_indent="  ") for name in ALIASES)


def pages() -> dict[str, str]:
    """Return the contents of each reference page, keyed by file name."""
    errors = [getattr(mesh_storage, name) for name in dir(mesh_storage) if name.endswith("Error")]
    types = [*(getattr(mesh_storage, name) for name in RESULTS), Maintained, Manifest, mesh_storage.Telemetry, *errors]
    types.insert(len(RESULTS), mesh_storage.DeliveryIterator)
    parts = {
        title: [part for name, kind in classes.items() for part in described(name, kind, model, needs_example=True)]
        for title, (classes, model) in CALLS.items()
    } | {
        "cache": [part for name, kind in CACHED.items() for part in described(name, kind, needs_example=True)],
        "types": [aliases(), *(part for kind in types for part in described(kind.__name__.lower(), kind))],
        "partition": [call("mesh_storage.partition", mesh_storage.partition).replace("### ", "## ", 1)],
        "schema": module(schema),
        "asgi": module(asgi),
        "backup": module(backup),
        "topology": module(topology),
        "testing": module(testing),
    }
    about = (
        "See also the [reference index](README.md) and [types and errors](types.md). The async API has the same "
        "methods."
    )
    return {
        f"{title}.md": "\n\n".join(filter(None, [f"# Reference: {title}", MARK, about * (title != "partition"), *body]))
        + "\n"
        for title, body in parts.items()
    }
