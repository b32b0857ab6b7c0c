"""Hooks for the site that `make docs` builds. They add the top-level documents and rewrite relative links."""

import re
from pathlib import Path

from properdocs.config.defaults import ProperDocsConfig
from properdocs.structure.files import File, Files

ROOT = Path(__file__).parent.parent
SOURCES = "alembic/|benchmarks/|examples/|mesh_storage/"


def on_files(files: Files, config: ProperDocsConfig) -> Files:
    """Add the README, the changelog, the security policy, and the source files that the documentation links to."""
    files.append(File.generated(config, "overview.md", abs_src_path=str(ROOT / "README.md")))
    documents = "".join(path.read_text(encoding="utf-8") for path in sorted((ROOT / "docs").rglob("*.md")))
    for path in sorted(
        {"CHANGELOG.md", "SECURITY.md", *re.findall(rf"\]\((?:\.\./)+((?:{SOURCES})[^)#]+)", documents)}
    ):
        files.append(File.generated(config, path, abs_src_path=str(ROOT / path)))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Remove the test directives that follow a code block's language, and adapt relative links to the site layout."""
    markdown = re.sub(r"^(```\w+) [^\n]*$", r"\1", markdown, flags=re.MULTILINE)
    return (
        re.sub(rf"\]\(\.\./(?=(\.\./)?({SOURCES}|CHANGELOG|SECURITY))", "](", markdown)
        .replace("](docs/", "](")
        .replace("](../docs/", "](../")
        .replace("](../README.md", "](overview.md")
    )
