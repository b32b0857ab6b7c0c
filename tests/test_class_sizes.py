"""A class has one job, so only the storage and the repositories, which are the public API, have many methods."""

import ast
from pathlib import Path

import mesh_storage

MAX_METHODS = 40


def count_methods(definition):
    functions = (node for node in definition.body if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)))
    return len({function.name for function in functions})


def test_no_internal_class_has_more_than_forty_methods():
    trees = (ast.parse(path.read_text(encoding="utf-8")) for path in Path(mesh_storage.__file__).parent.rglob("*.py"))
    classes = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]
    large = {definition.name for definition in classes if count_methods(definition) > MAX_METHODS}
    assert classes
    assert {name for name in large if not name.endswith(("MeshStorage", "Repository"))} == set()
