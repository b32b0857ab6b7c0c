"""Dependencies point one way, as docs/contributing.md says."""

from __future__ import annotations

import ast
from pathlib import Path

import mesh_storage

PACKAGE = Path(mesh_storage.__file__).parent
LAYERS = [
    "sanitizing errors callables env_file variables settings environments",
    "models",
    "postgres",
    "embedded",
    "statements",
    "cache fallback",
    "aio.postgres",
    "sync.postgres sync.server",
    "schema telemetry",
    "health backup",
    "sync",
    "aio",
    "__init__",
    "cli testing __main__",
]
ORDER = " ".join(LAYERS).split()


def place(module: str) -> int:
    """Return the place of a module, or of a name in one, in the order; what the package itself exports comes late."""
    parts = module.split(".")
    return ORDER.index(next((name for name in (".".join(parts[:2]), parts[0]) if name in ORDER), "__init__"))


def test_a_module_imports_only_what_comes_before_it() -> None:
    """Not counted is what is imported for types alone, or in a function when it is first needed."""
    assert {path.stem for path in PACKAGE.iterdir()} - {"__pycache__", "py"} <= set(ORDER)
    for path in PACKAGE.rglob("*.py"):
        module = ".".join(path.relative_to(PACKAGE).with_suffix("").parts)
        imported = [
            f"{node.module}.{alias.name}".removeprefix("mesh_storage.")
            for node in ast.parse(path.read_text()).body
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("mesh_storage")
            for alias in node.names
        ]
        assert [name for name in imported if place(name) > place(module)] == [], module
