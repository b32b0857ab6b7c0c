"""The Python files and directories that the contributor documentation names in backticks exist."""

import re

import pytest

from tests.docs.conftest import DOCS, ROOT

BASES = (ROOT, ROOT / "mesh_storage")
FENCED_BLOCK = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)


def named_paths(markdown: str) -> set[str]:
    """Return the words in inline code that end in `.py` or contain a slash, including the arguments of commands."""
    spans = re.findall(r"`([^`]+)`", FENCED_BLOCK.sub("", markdown))
    words = {word for span in spans for word in re.findall(r"[\w./-]+", span)}
    # The virtual environment is not part of the repository.
    return {word for word in words if (word.endswith(".py") or "/" in word) and not word.startswith(".venv/")}


def test_named_paths_finds_files_directories_and_command_arguments() -> None:
    markdown = "```text\nfenced.py\n```\n`a.py`, `b/`, `ops.lock()`, plain.py and `make test T='c/d e/f.py'`"
    assert named_paths(markdown) == {"a.py", "b/", "c/d", "e/f.py"}


@pytest.mark.parametrize("page", ["architecture.md", "contributing.md"])
def test_source_paths_in_contributor_docs_exist(page: str) -> None:
    paths = named_paths((DOCS / page).read_text(encoding="utf-8"))
    assert paths
    assert sorted(path for path in paths if not any((base / path).exists() for base in BASES)) == []
