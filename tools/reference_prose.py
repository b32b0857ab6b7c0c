"""Abridge docstrings for the reference.

The reference has each summary and description. It only names the parameters, errors and attributes whose descriptions
repeat their names. Editors show the whole docstring.
"""

import inspect
import re
import textwrap

LIMIT = re.compile(
    r"\b(\d+|one (day|year)|a year|ten|at (most|least)|up to|only|must|never|cannot|not|no|None|unless|except|requires"
    r"|without|instead|overrides?|ignores?|ignoring|defaults?|otherwise|always|lose|forged|discards|aborted)\b",
    re.IGNORECASE,
)
"""Matches the words that state a limit or a special value."""
SECOND_CLAUSE = re.compile(r"\. |, (so|which|because|including|according|with|ordered|in|each)\b|\b[Ii]f\b")
COMMON_PHRASES = re.compile(
    r"If `url` is omitted, the settings are read from the environment\."
    r"|The (error|message) names the \w+\."
    r'|See "Add the library to an existing application" in the manual\.'
    r"|Type checkers accept any [^.]*\."
    r"|This (requires an index scan|requires a full table scan|scans all matching rows)\."
    r"|, (starting )?after the cursor `after`|, with at most `batch_size` in memory|, replacing any existing \w+"
    r"|, or at most `limit` of them after (skipping )?the first `offset`"
    r"|, and return (how many were (deleted|cancelled|updated|queued|requeued)|the count)(?=\.)"
    r"|`\w+` must be a coroutine function under asyncio, and a plain function otherwise\."
)
"""Matches the phrases that the index of the reference states once, or that only a tooltip needs."""
SELF_EXPLANATORY_ERRORS = {"AlreadyExistsError", "MissingReferenceError", "NotFoundError", "SchemaMismatchError"}
CONDITION = re.compile(r"[,.] |[Aa]nother|outside|version|head revision")
"""Matches the cases in which one of those errors needs its description."""
PLAIN_ERROR = re.compile(
    r"(An argument|A value|An option|A setting|`\w+`) is (missing or )?invalid(, as for `\w+`)?\."
    r"|The storage was (already )?closed\.|The database (cannot|could not) be reached\.|The timeout expired\."
    r"|`model` is not a mapped class\.|An id is not a string\."
    r"|(A lock could not|A step could not|The tables could not) .*"
)
"""Matches the errors that the index states once for all methods."""
SECTION = re.compile(r"\n\n(Args|Returns|Raises):")


def fill(text: str) -> str:
    """Wrap a paragraph or a list item."""
    indent = "  " if text.startswith("- ") else ""
    return textwrap.fill(text, 120, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)


def is_informative(text: str) -> bool:
    """Return whether a description has a limit, a special value or a second clause."""
    return bool(LIMIT.search(text) or SECOND_CLAUSE.search(text))


def shorten(text: str) -> str:
    """Return a description as one line, without the common phrases and with links to the pages that it names."""
    text = " ".join(COMMON_PHRASES.sub("", " ".join(text.split())).split())
    return re.sub(r"\bdocs/([\w-]+\.md)", r"[\1](../\1)", text)


def format_docstring(thing: object) -> str:
    """Convert a docstring to Markdown, with one list for its parameters and errors."""
    description, *rest = SECTION.split(inspect.getdoc(thing) or "")
    sections = dict(zip(rest[::2], rest[1::2], strict=True))
    paragraphs = [shorten(paragraph) for paragraph in description.split("\n\n")]
    if "Returns" in sections:
        paragraphs.append(f"Returns: {shorten(sections['Returns'])}")
    items = [f"- {name}: {text}" for name, text in _parse_items(sections.get("Args", "")) if is_informative(text)]
    named = []
    for name, text in _parse_items(sections.get("Raises", "")):
        if PLAIN_ERROR.fullmatch(text):
            continue
        if name.partition(",")[0].strip("`") in SELF_EXPLANATORY_ERRORS and not CONDITION.search(text):
            named.append(name)
        else:
            items.append(f"- {name}: {text}")
    if named:
        paragraphs[-1] += f" Raises {', '.join(named)}."
    return "\n\n".join(filter(None, [*map(fill, paragraphs), "\n".join(map(fill, items))]))


def link_repetitions(page: str) -> str:
    """Replace the long list items that an earlier method of the page also has with one link to that method."""
    first_headings: dict[str, str] = {}
    sections = re.split(r"(?m)^(?=##)", page)
    for number, section in enumerate(sections):
        if not section.startswith("### "):
            continue
        heading = section.split()[1]
        repeated: dict[str, list[re.Match[str]]] = {}
        for item in re.finditer(r"(?m)^- (`\w+`): .*(?:\n  .*)*\n", section):
            first = first_headings.setdefault(item[0], heading)
            if first != heading and len(item[0].split()) > 6:
                repeated.setdefault(first, []).append(item)
        for first, (item, *others) in repeated.items():
            names = ", ".join(match[1] for match in (item, *others))
            sections[number] = sections[number].replace(item[0], fill(f"- {names}: See [`{first}`](#{first}).") + "\n")
            for other in others:
                sections[number] = sections[number].replace(other[0], "")
    return "".join(sections)


def _parse_items(section: str) -> list[tuple[str, str]]:
    """Return the names, formatted as code, and the descriptions in a docstring's section."""
    items = re.findall(r"^ {4}([\w, .]+): (.*)", re.sub(r"\n {8}", " ", section), re.MULTILINE)
    return [(f"`{names.replace(', ', '`, `')}`", shorten(text)) for names, text in items]
