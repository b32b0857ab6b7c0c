"""Tests that a reformatted manifest is still readable, and that a corrupt backup is rejected with a reason."""

import json
import os
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from mesh_storage import InvalidInputError, NotFoundError, backup
from mesh_storage.backup.manifest import Manifest
from mesh_storage.models import table_names

CLEAN = Manifest(
    created=datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC),
    revision="0014",
    namespace='a "schema" ü',
    server_version="15.20",
    tool_version="18.4",
    size=1 << 40,
    rows=dict.fromkeys([*table_names.SINCE, table_names.VERSION_TABLE], 3),
    definitions={"public.ulid": "CREATE DOMAIN ulid AS text CHECK (VALUE ~ '\\\\d\t𐍈')"},
)

Made = tuple[Path, Manifest]


def make(folder: Path) -> Made:
    """Create a fake backup, and return its directory and manifest."""
    (folder / "dump").mkdir()
    (folder / "dump" / "toc.dat").write_bytes(b"table of contents")
    return folder, CLEAN.write(folder, lambda _done, _total: None)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Made:
    return make(tmp_path_factory.mktemp("backup"))


def read(made: Made, content: str | bytes) -> Manifest:
    folder, _ = made
    (folder / "manifest.json").write_bytes(content if isinstance(content, bytes) else content.encode())
    return Manifest.read(folder)


@given(
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"]),
    end=st.sampled_from(["\n", "\r\n"]),
    form=st.fixed_dictionaries({"indent": st.sampled_from([None, 2, 8]), "ensure_ascii": st.booleans()}),
    order=st.permutations(list(Manifest.model_fields)),
)
@settings(derandomize=True, deadline=None, max_examples=50)
def test_manifest_is_readable_after_reformatting_or_reencoding(
    made: Made, encoding: str, end: str, form: dict[str, Any], order: list[str]
) -> None:
    words = json.loads(made[1].model_dump_json())
    text = json.dumps({name: words[name] for name in order}, **form) + "\n"
    assert read(made, text.replace("\n", end).encode(encoding)) == made[1]


ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=5,
)


@given(name=st.sampled_from([*Manifest.model_fields, "another"]), value=ANYTHING)
@example(name="namespace", value="\ud800")  # A lone surrogate can be represented in JSON but not in UTF-8.
@settings(derandomize=True, deadline=None, max_examples=200)
def test_manifest_with_altered_field_is_rejected(made: Made, name: str, value: Any) -> None:
    words = json.loads(made[1].model_dump_json())
    said = ""
    try:
        assert read(made, json.dumps(words | {name: value})) == made[1]
    except InvalidInputError as error:
        said = str(error)
    assert not said or "cannot be used: its " in said


NO_MANIFESTS: dict[str, str | bytes] = {
    "deep": "[" * 200_000,
    "a long number": '{"format": 1, "size": %s}' % ("1" * 5_000),
    "a deep format": '{"format": %s}' % ("[" * 500 + "]" * 500),
    "infinity": '{"format": 1e999}',
    "a control character": '{"format": "\x1b[2J"}',
    "a newer format": '{"format": 2}',
    "something else": "[]",
    "no text": b"\xff\xfe",
    "truncated": CLEAN.model_dump_json()[:-30],
    "empty": "",
    "long": " " * (17 << 20),
}


@pytest.mark.parametrize("what", NO_MANIFESTS)
def test_malformed_manifest_is_rejected_with_printable_error(made: Made, what: str) -> None:
    with pytest.raises(InvalidInputError, match="cannot be used: its ") as error:
        read(made, NO_MANIFESTS[what])
    assert str(error.value).isprintable()


STRANGE: dict[str, Callable[[Path], object]] = {
    "a pipe": os.mkfifo,
    "a device": lambda path: path.symlink_to("/dev/zero"),
    "a directory": Path.mkdir,
    "a link to nothing": lambda path: path.symlink_to("nowhere"),
    "a shorter file": lambda path: path.write_bytes(b"table of"),
    "an altered file": lambda path: path.write_bytes(b"table of_contents"),
}


@pytest.mark.parametrize("strange", STRANGE)
@pytest.mark.parametrize("name", ["manifest.json", "dump/toc.dat"])
def test_verify_rejects_backup_whose_file_was_replaced_or_altered(tmp_path: Path, name: str, strange: str) -> None:
    make(tmp_path)
    (tmp_path / name).unlink()
    STRANGE[strange](tmp_path / name)
    with pytest.raises(InvalidInputError, match=f"cannot be used: .*('{name}'|its manifest was altered)") as error:
        backup.verify(tmp_path)
    assert error.value.field == "path"


def test_verify_lists_missing_and_extra_files_with_control_characters_escaped(tmp_path: Path) -> None:
    make(tmp_path)
    (tmp_path / "dump" / "toc.dat").rename(tmp_path / "\x1b[2J")
    with pytest.raises(InvalidInputError, match=r"missing or were added: '\\x1b\[2J', 'dump/toc.dat'") as error:
        backup.verify(tmp_path)
    assert str(error.value).isprintable()


def test_verify_raises_not_found_when_path_has_no_backup(tmp_path: Path) -> None:
    for path in (tmp_path / "none", tmp_path):
        with pytest.raises(NotFoundError):
            backup.verify(path)
