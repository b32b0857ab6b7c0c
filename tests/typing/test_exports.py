"""Every library type in a public signature can be imported from `mesh_storage` or `mesh_storage.aio`."""

import ast
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import get_type_hints

import pytest

import mesh_storage
from mesh_storage import aio

EXPORTED = {name: getattr(package, name) for package in (mesh_storage, aio) for name in package.__all__}
INTERNAL_MEMBERS = {"fence", "maintenance", "term"}
PUBLIC_MODULES = ("asgi", "backup", "fastapi", "models", "schema", "testing", "topology")


def library_types() -> Iterator[str]:
    """Yield the names of the library's classes and type aliases."""
    for path in Path(mesh_storage.__file__).parent.rglob("*.py"):
        for statement in ast.parse(path.read_text()).body:
            match statement:
                case ast.ClassDef(name=name) | ast.AnnAssign(target=ast.Name(id=name)):
                    yield name
                case ast.Assign(targets=[ast.Name(id=name)], value=ast.Subscript() | ast.BinOp()):
                    yield name


@pytest.mark.heavy
def test_types_in_public_signatures_are_exported() -> None:
    hidden = set(library_types()) - EXPORTED.keys()
    functions = {
        inspect.unwrap(member.fget if isinstance(member, property) else member)
        for exported in filter(inspect.isclass, EXPORTED.values())
        for name, member in inspect.getmembers_static(exported)
        if not name.startswith("_") and name not in INTERNAL_MEMBERS
        if inspect.isfunction(member) or isinstance(member, (property, classmethod, staticmethod))
    }
    assert len(functions) > 200
    missing = {
        (function.__qualname__, name)
        for function in functions
        if function.__module__.startswith("mesh_storage")
        for annotation in inspect.get_annotations(function).values()
        for name in hidden.intersection(re.findall(r"\b[A-Z]\w+", str(annotation)))
    }
    assert missing == set()


def test_exports_are_imported_lazily() -> None:
    code = "import sys, mesh_storage; assert not {'sqlalchemy', 'pydantic', 'psycopg'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_annotations_of_every_public_function_can_be_evaluated():
    """Dependency injection and validation libraries call `get_type_hints`."""
    packages = [import_module(f"mesh_storage.{name}") for name in PUBLIC_MODULES]
    exported = [*EXPORTED.values(), *(getattr(package, name) for package in packages for name in package.__all__)]
    members = [
        member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        for kind in filter(inspect.isclass, exported)
        for name, member in inspect.getmembers_static(kind)
        if name == "__init__" or not name.startswith("_")
    ]
    functions = [
        function
        for function in (*exported, *members)
        if inspect.isfunction(function) and function.__module__.startswith("mesh_storage")
    ]
    failures = set()
    for function in functions:
        try:
            get_type_hints(function)
        except (NameError, TypeError) as error:
            failures.add(f"{function.__qualname__}: {error}")
    assert len(functions) > 500
    assert failures == set()
