"""Tests of label selectors: their syntax, their meaning and their limits."""

import itertools
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy.orm import joinedload

from mesh_storage import InvalidInputError, MeshStorage, Node
from mesh_storage._features.nodes.selectors import Requirement, parse_selector
from mesh_storage.testing import Databases
from tests.support.both_apis import opener
from tests.support.helpers import refused

KEYS = ("site", "in", "a.b/c")
VALUES = ("ams", "", 'x, "y"')
LABELS = {
    f"node-{number:02}": {key: value for key, value in zip(KEYS, values, strict=True) if value is not None}
    for number, values in enumerate(itertools.product([*VALUES, None], repeat=len(KEYS)))
}
ANY_VALUE = st.sampled_from(VALUES) | st.text(st.characters(codec="utf-8", min_codepoint=1), max_size=8)


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def fleet(request: pytest.FixtureRequest, mesh_storage_databases: Databases) -> Iterator[MeshStorage]:
    with mesh_storage_databases.fresh() as url, opener(request.param) as opens, opens(url) as storage:
        storage.nodes.add_many([Node(name=name, ip_address="::1", labels=labels) for name, labels in LABELS.items()])
        yield storage


@st.composite
def spelled_requirements(draw: st.DrawFn) -> tuple[str, Requirement]:
    key = draw(st.sampled_from(KEYS))
    space = draw(st.sampled_from(["", " ", "\t\n"]))
    operator = draw(st.sampled_from(["", "!", "=", "==", "!=", " in", " notin"]))
    if operator in ("", "!"):
        return space.join(["", operator, key, ""]), Requirement(key, None, operator == "!")
    is_set = operator.endswith("in")
    values = draw(st.lists(ANY_VALUE, min_size=1, max_size=3 if is_set else 1))
    words = [value if re.fullmatch(r"\w*", value) and draw(st.booleans()) else json.dumps(value) for value in values]
    operand = ["(", f"{space},{space}".join(words), ")"] if is_set else words
    requirement = Requirement(key, tuple(sorted({*values})), operator in ("!=", " notin"))
    return space.join(["", key, operator, *operand, ""]), requirement


def meets(labels: dict[str, str], requirement: Requirement) -> bool:
    key, values, is_negated = requirement
    return (key in labels if values is None else labels.get(key) in values) != is_negated


@settings(deadline=None)
@given(spelled=st.lists(spelled_requirements(), max_size=3))
def test_selector_parses_and_selects_like_a_model(fleet: MeshStorage, spelled: list[tuple[str, Requirement]]) -> None:
    selector = ",".join(text for text, _ in spelled)
    requirements = [requirement for _, requirement in spelled]
    assert parse_selector(selector) == requirements
    expected = {name for name, labels in LABELS.items() if all(meets(labels, wanted) for wanted in requirements)}
    assert {node.name for node in fleet.nodes.list(selector=selector)} == expected


@given(st.text() | st.lists(st.sampled_from([*"a ,()=!\"\\'<\n", " in ", " notin "])).map("".join))
def test_parser_raises_only_invalid_input(selector: str) -> None:
    with suppress(InvalidInputError):
        parse_selector(selector)


@pytest.mark.parametrize(
    ("selector", "sites"),
    [
        ("site=ams", ["ams"]),
        ("site notin (ams,)", [None, 'x, "y"']),
        ({"site": 'x, "y"'}, ['x, "y"']),
        ({"site": {"ams", ""}}, ["ams", ""]),
        ({"site": []}, []),
        ({}, [*VALUES, None]),
    ],
)
def test_every_listing_takes_a_selector(fleet: MeshStorage, selector: Any, sites: list[str | None]) -> None:
    expected = [name for name, labels in LABELS.items() if labels.get("site") in sites]
    with fleet.begin() as uow:
        for nodes in (fleet.nodes, uow.nodes, uow.repository(Node)):
            assert nodes.count(selector=selector) == len(expected)
            assert nodes.exists(selector=selector) == bool(expected)
            assert sorted(node.name for node, _ in nodes.with_state(selector=selector, batch_size=7)) == expected
            for order in ("id", "created", "last_seen", Node.port.desc()):
                streamed = nodes.stream(selector=selector, order_by=order, batch_size=7)
                assert sorted(node.name for node in streamed) == expected
            for load in ([], [joinedload(Node.mesh)]):
                options: dict[str, Any] = {"selector": selector, "order_by": "name", "load": load}
                assert [node.name for node in nodes.page(**options).items] == expected
                assert [node.name for node in nodes.list(**options, limit=3)] == expected[:3]
                assert [node.name for node in nodes.list(**options, limit=3, offset=1)] == expected[1:4]
                assert getattr(nodes.first(**options), "name", None) == min(expected, default=None)


def test_cursor_belongs_to_its_selector(fleet: MeshStorage) -> None:
    cursor = fleet.nodes.page(selector="site=ams", limit=1).next
    assert fleet.nodes.page(selector={"site": "ams"}, after=cursor).items
    with refused("after"):
        fleet.nodes.page(selector="site!=ams", after=cursor)


@pytest.mark.parametrize(
    "marked", ["^,a", "a,^", "!^", "!a^=b", "a ^b", "a=b ^c", "a in ^b", "a in (b^", "a==^=", 'a=^"b', "a^>1", "a,^-b"]
)
def test_syntax_error_gives_its_position(fleet: MeshStorage, marked: str) -> None:
    with refused("selector", f"position {marked.index('^') + 1}: expected"):
        fleet.nodes.count(selector=marked.replace("^", ""))


def test_invalid_and_oversized_selectors_are_rejected(fleet: MeshStorage) -> None:
    invalid: list[Any] = [1, ["a"], {"a": None}, {"a": [1]}, {"a b": ""}, "a=\0", r'a="\u0000"', "a=" + "b" * 256]
    for selector in [*invalid, " " * 16_385, ",".join("a" * 65), {"a": [*map(str, range(1001))]}]:
        with refused("selector"):
            fleet.nodes.count(selector=selector)
