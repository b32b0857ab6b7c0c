"""Print the statements of the message queue, as PostgreSQL receives them.

    python -m tools.queue_sql

The formatter changes only whitespace. The available SQL formatters either rewrite expressions or reject `:name`.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from importlib import import_module
from itertools import pairwise, product
from types import ModuleType
from typing import get_args

from mesh_storage._features.queue.types import State
from mesh_storage._postgres.statement import InsertTemplate, Statement, StatementVariants

QUEUE = "mesh_storage._features.queue"
MODULES = (
    *(f"{QUEUE}.sql.{name}" for name in ("claim", "ack", "enqueue", "store", "settle", "outcomes")),
    *(f"{QUEUE}.{name}" for name in ("due_polls", "sql.delete", "sql.citus", "sql.backlog")),
)
HEADER = """\
-- The statements of the message queue, as PostgreSQL receives them, but with `:name` in place of `$1`.
-- Each has the name of the constant or function that builds it, whose source explains its steps. Search for
-- "name: CLAIM", "name: ack(" or "name: send(". The listings are at the end.
--
-- Some expressions only steer the planner ("Query plans" in architecture.md), and can be read as plain comparisons:
--
--   x = ANY(ARRAY[y])               looks x up in an index, and rules out hash and merge joins
--   (condition) IS TRUE             filters rows without matching a partial index; (true) IS TRUE is an empty filter
--   CASE WHEN ... THEN :receiver    keeps the planner from searching for the receiver before it has the other key
--   x COLLATE "C"                   matches the indexes that have this collation, and sorts by code point
--   x COLLATE "POSIX"               matches no index, and only tells Citus which shard has the row
--   (SELECT :x)                     hides a value from the planner, so that it reuses one plan
--
-- In a claim, :floor is the time at which the scan begins, so that it skips dead index entries. :counted and
-- :counted_again are added to the attempts of a queued delivery and of one whose lease has expired.
"""
CHOICES: dict[object, tuple[object, ...]] = {
    bool: (False, True),
    "bool": (False, True),
    "State | None": (None, *get_args(State)),
}
"""The values of a parameter, by its annotation."""

WIDTH = 120
INDENT = "    "
TOKEN = re.compile(r"""'[^']*'|"[^"]*"|\[[^\[\]]*\]|[(),]|\s+|[^\s(),'"\[]+|\[""")
CLAUSES = re.compile(
    r"(WITH(?! ORDINALITY)|SELECT|FROM|WHERE|GROUP BY|HAVING|ORDER BY|LIMIT|UNION ALL|EXCEPT|INSERT INTO|VALUES"
    r"|ON CONFLICT|UPDATE|SET|DELETE FROM|USING|RETURNING|FOR UPDATE|(LEFT |CROSS |FULL )?JOIN)\b"
)
CONTINUING = ("DISTINCT", "DELETE", "LEFT", "CROSS", "FULL", "FOR", "DO")
"""After these words, a keyword does not begin a clause."""

type Term = str | list[Term]
"""A token, or the terms between a pair of parentheses."""


def parse(tokens: Iterator[str]) -> list[Term]:
    terms: list[Term] = []
    for token in tokens:
        if token == ")":  # noqa: S105 - a token of SQL
            break
        terms.append(parse(tokens) if token == "(" else " " if token.isspace() else token)  # noqa: S105
    return terms


def flatten(terms: list[Term]) -> str:
    return "".join(term if isinstance(term, str) else f"({flatten(term)})" for term in terms).strip()


def begins_clause(terms: list[Term], index: int) -> bool:
    following = "".join(term if isinstance(term, str) else "(" for term in terms[index : index + 3])
    return bool(CLAUSES.match(following)) and terms[max(index - 2, 0)] not in CONTINUING


def follows_comma(terms: list[Term], index: int) -> bool:
    return terms[index - 1] == ","


def begins_condition(terms: list[Term], index: int) -> bool:
    is_in_case = terms[:index].count("CASE") > terms[:index].count("END")
    return terms[index] in ("AND", "OR") and not is_in_case


def begins_branch(terms: list[Term], index: int) -> bool:
    return terms[index] in ("WHEN", "THEN", "ELSE") and terms[index - 2] != "CASE"


def split(terms: list[Term], begins_part: Callable[[list[Term], int], bool]) -> list[list[Term]]:
    starts = [0, *(index for index in range(1, len(terms)) if begins_part(terms, index)), len(terms)]
    return [terms[start:end] for start, end in pairwise(starts) if flatten(terms[start:end])]


def lay_out(terms: list[Term], indent: str = "") -> list[str]:
    """Return the lines of an expression, which is divided at its outermost boundaries until each line fits."""
    if len(line := indent + flatten(terms)) <= WIDTH:
        return [line]
    if len(clauses := split(terms, begins_clause)) > 1:
        return [line for clause in clauses for line in lay_out(clause, indent)]
    if flatten(terms).startswith("WITH ") and len(ctes := split(terms, follows_comma)) > 1:
        return [line for cte in ctes for line in lay_out(cte, indent)]
    for begins_item in (follows_comma, begins_condition, begins_branch):
        if len(items := split(terms, begins_item)) > 1:
            return fill(items, indent)
    groups = [term for term in terms if isinstance(term, list)]
    if not groups:
        return [line]
    longest = max(groups, key=lambda group: len(flatten(group)))
    index = next(index for index, term in enumerate(terms) if term is longest)
    return [
        indent + flatten([*terms[:index], "("]),
        *lay_out(longest, indent + INDENT),
        *lay_out([")", *terms[index + 1 :]], indent),
    ]


def fill(items: list[list[Term]], indent: str) -> list[str]:
    """Put as many items on each line as fit."""
    lines = lay_out(items[0], indent)
    is_divided = len(lines) > 1
    for item in items[1:]:
        joined = f"{lines[-1]} {flatten(item)}"
        if len(joined) <= WIDTH and not is_divided:
            lines[-1] = joined
        else:
            added = lay_out(item, indent + INDENT)
            is_divided = len(added) > 1
            lines += added
    return lines


def format_sql(sql: str) -> str:
    terms = parse(iter(TOKEN.findall(re.sub(r"\)\s+,", "),", sql))))
    return "\n".join(line for clause in split(terms, begins_clause) for line in lay_out(clause))


def render(statement: Statement) -> str:
    return re.sub(r"%\((\w+)\)[sb]", r":\1", statement.sql.decode()).replace("%%", "%")


def list_variants(name: str, value: object) -> Iterator[tuple[str, Statement]]:
    """Yield the statements that a constant holds, or that a function returns for any arguments."""
    if isinstance(value, Statement):
        yield name, value
    elif isinstance(value, StatementVariants):
        yield f"{name}.single_server", value.single_server
        yield f"{name}.distributed", value.distributed
    elif isinstance(value, InsertTemplate):
        yield name, Statement(value.render_one())
    elif callable(value) and inspect.isfunction(function := inspect.unwrap(value)):
        signature = inspect.signature(function)
        choices = {name: CHOICES.get(parameter.annotation) for name, parameter in signature.parameters.items()}
        if signature.return_annotation in (Statement, "Statement") and all(choices.values()):
            for values in product(*filter(None, choices.values())):
                arguments = dict(zip(choices, values, strict=True))
                shown = ", ".join(f"{name}={value!r}" for name, value in arguments.items())
                yield f"{name}({shown})", value(**arguments)


def list_definitions(module: ModuleType) -> Iterator[tuple[str, str]]:
    """Yield the name and the docstring of each constant and function."""
    body = ast.parse(inspect.getsource(module)).body
    for node, following in pairwise([*body, ast.Pass()]):
        match node, following:
            case ast.FunctionDef(name=name) as function, _:
                yield name, ast.get_docstring(function) or ""
            case ast.Assign([ast.Name(name)]), ast.Expr(ast.Constant(str(docstring))):
                yield name, inspect.cleandoc(docstring)
            case ast.Assign([ast.Name(name)]), _:
                yield name, ""
            case _:
                pass


def list_statements(module: ModuleType) -> Iterator[tuple[str, str, Statement]]:
    """Yield a module's statements with their names. The first variant of each has the summary of its docstring."""
    for name, docstring in list_definitions(module):
        if name.startswith("_"):
            continue
        summary = docstring.partition("\n\n")[0]
        for label, statement in list_variants(name, getattr(module, name)):
            yield label, summary, statement
            summary = ""


def build() -> str:
    sections = [HEADER]
    labels: dict[str, str] = {}
    for module in map(import_module, MODULES):
        sections.append(f"\n-- {module.__name__.replace('.', '/')}.py\n")
        for label, summary, statement in list_statements(module):
            sql = format_sql(f"{render(statement).strip()};")
            comment = [f"name: {label}", f"plan: {statement.plan.name}", *textwrap.wrap(summary, WIDTH - 3)]
            body = f"-- The same SQL as {labels[sql]}." if sql in labels else sql
            labels.setdefault(sql, label)
            sections.append("".join(f"-- {line}\n" for line in comment) + f"{body}\n")
    return "\n".join(sections)


if __name__ == "__main__":
    print(build())
