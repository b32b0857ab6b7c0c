"""Format Markdown tables, and replace the generated tables of a documentation page."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def table(head: Sequence[str], rows: Iterable[Sequence[str]], *, text_columns: int = 1) -> str:
    """Return a table. The first `text_columns` columns are aligned left, and the remaining columns right."""
    rule = ["---" if column < text_columns else "---:" for column in range(len(head))]
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, rule, *rows))


def replace_table(page: str, name: str, new_table: str) -> str:
    """Replace the table that follows the comment `<!-- generated table: NAME -->` and an empty line."""
    marker = f"<!-- generated table: {name} -->\n\n"
    page, count = re.subn(rf"{re.escape(marker)}(\|.*\n)+", lambda _: f"{marker}{new_table}\n", page)
    if count != 1:
        raise ValueError(f"the page must have one table after {marker.strip()}, but has {count}")
    return page
