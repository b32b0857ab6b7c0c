"""Format Markdown tables, and replace the generated tables of a documentation page."""

import re
from collections.abc import Iterable, Mapping, Sequence

_MARKER = "<!-- generated table: {} -->\n\n"


def table(head: Sequence[str], rows: Iterable[Sequence[str]], *, text_columns: int = 1) -> str:
    """Return a table. The first `text_columns` columns are aligned left, and the remaining columns right."""
    rule = ["---" if column < text_columns else "---:" for column in range(len(head))]
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, rule, *rows))


def has_table(page: str, name: str) -> bool:
    return _MARKER.format(name) in page


def replace_tables(page: str, tables: Mapping[str, str]) -> str:
    """Replace those of the named tables that the page has. The manual and benchmarks/README.md each have some."""
    present = [name for name in tables if has_table(page, name)]
    if not present:
        raise ValueError(f"the page has none of the generated tables {', '.join(tables)}")
    for name in present:
        page = replace_table(page, name, tables[name])
    return page


def replace_table(page: str, name: str, new_table: str) -> str:
    """Replace the table that follows the comment `<!-- generated table: NAME -->` and an empty line."""
    marker = _MARKER.format(name)
    page, count = re.subn(rf"{re.escape(marker)}(\|.*\n)+", lambda _: f"{marker}{new_table}\n", page)
    if count != 1:
        raise ValueError(f"the page must have one table after {marker.strip()}, but has {count}")
    return page
