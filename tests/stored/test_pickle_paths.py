"""Pickles name classes by paths that both this release and the previous release can import."""

from __future__ import annotations

import pickle
import subprocess
import sys
import typing

import pytest
from pydantic import TypeAdapter
from sqlalchemy import inspect

import mesh_storage
from mesh_storage._features.changefeed.mirror_view import Snapshot
from mesh_storage._features.retention_sql import Maintained
from mesh_storage._postgres.types.value_size import CallTooLargeError
from mesh_storage.backup import Progress
from mesh_storage.backup.manifest import Dependency

FORMER_MODULES = {
    "Backlog": "deliveries",
    "Batch": "changes",
    "Change": "changes",
    "Delivery": "deliveries",
    "HardState": "hard_state",
    "Page": "pages",
    "Result": "outcomes",
    "Snapshot": "hard_state",
}


def reference(module: str, name: str) -> bytes:
    """Return the pickle of a class, in protocol 0."""
    return f"c{module}\n{name}\n.".encode()


def named_class(value: object) -> list[bytes]:
    return pickle.dumps(value, protocol=0).split(b"\n")[:2]


@pytest.mark.parametrize(("name", "former"), FORMER_MODULES.items())
def test_public_types_pickle_by_public_path_and_load_from_old_path(name: str, former: str) -> None:
    cls = getattr(mesh_storage, name)
    assert named_class(cls) == [b"cmesh_storage", name.encode()]
    assert pickle.loads(reference(f"mesh_storage.statements.{former}", name)) is cls  # noqa: S301 - the test's own data
    assert typing.get_type_hints(cls)


@pytest.mark.parametrize(("value", "former"), [(Maintained(1, 2, 3), "removal"), (Snapshot(a=1), "mirrored")])
def test_internal_types_keep_old_module_path_in_pickles(value: object, former: str) -> None:
    assert named_class(type(value))[0] == f"cmesh_storage.statements.{former}".encode()
    assert pickle.loads(pickle.dumps(value)) == value  # noqa: S301 - the test's own data


def test_url_with_a_password_keeps_its_pickle_path() -> None:
    with mesh_storage.MeshStorage.open("postgresql://user:secret@127.0.0.1:1/db", lazy=True) as storage:
        assert named_class(type(storage.url)) == [b"cmesh_storage.util.redaction", b"Secret"]
        assert pickle.loads(pickle.dumps(storage.url)) == storage.url  # noqa: S301 - the test's own data


def test_error_for_a_large_call_keeps_its_pickle_path() -> None:
    error = CallTooLargeError("too large", field="values")
    assert named_class(type(error)) == [b"cmesh_storage.postgres.types.value_size", b"CallTooLargeError"]
    assert pickle.loads(pickle.dumps(error)).field == "values"  # noqa: S301 - the test's own data


@pytest.mark.parametrize(
    ("module", "name"), [("statements.pages", "Page"), ("postgres.types.value_size", "CallTooLargeError")]
)
def test_old_pickle_path_loads_without_importing_package_first(module: str, name: str) -> None:
    data = reference(f"mesh_storage.{module}", name)
    program = f"import pickle; print(pickle.loads({data!r}).__name__)"
    assert subprocess.run([sys.executable, "-c", program], check=True, capture_output=True).stdout.split() == [
        name.encode()
    ]


def test_pydantic_resolves_the_annotations_of_a_public_type() -> None:
    page = TypeAdapter(mesh_storage.Page[int]).validate_python({"items": ["1"], "next": None})
    assert page == mesh_storage.Page([1], None)


@pytest.mark.parametrize(
    ("cls", "module", "name"), [(Progress, "arguments", "Progress"), (Dependency, "manifest", "Need")]
)
def test_backup_types_keep_the_pickle_paths_of_earlier_releases(cls: type, module: str, name: str) -> None:
    assert named_class(cls) == [f"cmesh_storage.backup.{module}".encode(), name.encode()]
    assert pickle.loads(reference(f"mesh_storage.backup.{module}", name)) is cls  # noqa: S301 - the test's own data


NEW = reference("mesh_storage.models.base", "_NEVER").removesuffix(b".")


@pytest.mark.parametrize("written", [NEW, b"N"], ids=["new", "stored"])
@pytest.mark.parametrize("model", [mesh_storage.Node, mesh_storage.Message])
def test_object_that_was_pickled_without_an_instance_state_can_be_used(model: type, written: bytes) -> None:
    created = f"ccopy_reg\n_reconstructor\n(c{model.__module__}\n{model.__name__}\nc__builtin__\nobject\nNtR".encode()
    entity = pickle.loads(created + b"((dVid\nVkey\ns(dV_written\n" + written + b"stb.")  # noqa: S301 - the test's own data
    assert (entity.id, inspect(entity).transient) == ("key", written == NEW)


def test_pickle_tells_the_previous_release_that_an_entry_is_new() -> None:
    pickled = pickle.dumps(mesh_storage.StateEntry(key="key", value=b""), protocol=0)
    assert b"V_written\n" in pickled
    assert NEW in pickled
