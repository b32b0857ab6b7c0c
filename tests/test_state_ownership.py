"""Only the transaction and its parts assign their own attributes. Other code calls a method that names the step."""

import ast
import re

import pytest

from tests.test_layers import TREES

OWNERS = {
    "aio._postgres.transaction": "AsyncTransaction",
    "aio._postgres.checkout": "AsyncCheckout",
    "_postgres.transaction.commits": "Commits",
    "_postgres.transaction.notifications": "PendingNotifications",
    "_postgres.transaction.savepoints": "OpenSavepoints",
    "_mapping.outside_objects.caller_objects": "CallerObjects",
}
OTHER_CLASSES = {
    "call.retry",
    "call.state",
    "connection.channels",
    "connection.state",
    "context.is_callers",
    "context.retry",
    "transaction.connection.state",
}
"""The assignments to an attribute that only has the same name as one of theirs."""


def list_assignments(tree):
    """Yield the object and the attribute of each assignment, deletion, `setattr` and `delattr`."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(target, name, ast.Store() | ast.Del()) | ast.Call(
                ast.Name("setattr" | "delattr"), [target, ast.Constant(name), *_]
            ):
                yield ast.unparse(target), name


OWNED = {
    name
    for module, owner in OWNERS.items()
    for node in TREES[module].body
    if getattr(node, "name", None) == owner
    for target, name in list_assignments(node)
    if target == "self"
}


def find_outside_assignments(tree):
    """Recognize an owner by the attribute's name, which sees through an alias, or by the variable's name."""
    return {
        f"{target}.{name}"
        for target, name in list_assignments(tree)
        if target != "self" and (name in OWNED or re.search(r"(transaction|checkout|joined)$", target))
    }


def test_no_other_code_assigns_to_a_transaction_or_its_parts():
    # The layers keep every other package from importing these classes, and `sync` is generated.
    found = {name: find_outside_assignments(tree) for name, tree in TREES.items() if name.startswith("aio")}
    found["aio._postgres.transaction"] -= {"other.checkout", "other.failure"}  # These belong to the same class.
    assert set().union(*found.values()) == OTHER_CLASSES


@pytest.mark.parametrize(
    "source",
    [
        "alias.failure = None",
        "self._transaction.new_flag = True",
        "transaction.checkout.is_lost |= True",
        "first.checkout, second = second, first",
        "setattr(alias, 'savepoints', ())",
    ],
)
def test_new_outside_assignment_is_found(source):
    assert len(find_outside_assignments(ast.parse(source))) == 1
