"""Tests of a page's total, and of sort orders that are given by name."""

import pytest
from sqlalchemy.orm import with_loader_criteria

from mesh_storage import Message, Node
from tests.admin.models import Site
from tests.support.helpers import listed, message, node, refused


@pytest.fixture
def filled(storage):
    storage.repository(Site).add_many(
        Site(name=name, racks=racks, contact=contact)
        for name, racks, contact in (("a", 1, None), ("b", 2, "x"), ("c", 1, "y"), ("d", 2, None), ("e", 0, "z"))
    )


def totals(page, *criteria, **options):
    pages = [page(*criteria, **options, total=True)]
    while pages[-1].next is not None:
        pages.append(page(*criteria, **options, total=True, after=pages[-1].next))
    return [each.total for each in pages]


@pytest.mark.usefixtures("filled")
def test_total_counts_all_matches_on_every_page(repositories):
    page = repositories.repository(Site).page
    assert totals(page, Site.racks > 0, limit=3) == [4, 4]
    assert totals(page, Site.racks > 0, limit=4) == [4]
    assert totals(page, Site.racks > 9) == [0]
    assert page().total is None


@pytest.mark.usefixtures("filled")
def test_total_omits_the_rows_that_loader_criteria_hide(repositories):
    load = [with_loader_criteria(Site, Site.racks == 2)]
    assert totals(repositories.repository(Site).page, load=load, limit=1) == [2, 2]


def test_total_applies_the_filters_of_nodes_messages_and_entries(repositories):
    repositories.nodes.add_many(node(f"n{number}", labels={"odd": str(number % 2)}) for number in range(7))
    assert totals(repositories.nodes.page, Node.name != "n1", selector="odd=1", order_by="-name", limit=1) == [2, 2]
    assert totals(repositories.nodes.page, order_by="last_seen", limit=4) == [7, 7]
    repositories.messages.store_many(message(number, to="ab"[number % 2]) for number in range(5))
    assert totals(repositories.messages.page, to_node="a", limit=2) == [3, 3]
    assert totals(repositories.messages.page, Message.to_node == "b", limit=1) == [2, 2]
    repositories.state.put_many({"a/1": b"", "a/2": b"", "b": b""})
    assert totals(repositories.state.page, "a/", limit=1) == [2, 2]
    repositories.node_states.put_many({"n1": {}, "n2": {}})
    assert totals(repositories.node_states.page, limit=1) == [2, 2]


@pytest.mark.parametrize(
    ("order_by", "names"),
    [("-name", "edcba"), (["-racks", "name"], "bdace"), (("racks", "-name"), "ecadb"), (["-contact", "name"], "ecbad")],
)
@pytest.mark.usefixtures("filled")
def test_order_by_takes_names_with_a_minus_sign(repositories, order_by, names):
    sites = repositories.repository(Site)
    for found in (listed(sites.page, order_by=order_by, limit=2), sites.list(order_by=order_by)):
        assert "".join(site.name for site in found) == names


@pytest.mark.parametrize("order_by", ["-", "--name", "-nope", ["name", "-nope"], "name; DROP TABLE nodes"])
def test_order_by_refuses_other_names(storage, order_by):
    with refused("order_by"):
        storage.repository(Site).page(order_by=order_by)


@pytest.mark.usefixtures("filled")
def test_cursor_belongs_to_its_direction(storage):
    sites = storage.repository(Site)
    with refused("after"):
        sites.page(order_by="name", after=sites.page(order_by="-name", limit=1).next)


@pytest.mark.parametrize(
    ("order_by", "names"), [(["-last_seen", "name"], "bcad"), (["last_seen", "-name"], "cbda"), ("-last_seen", "bc")]
)
def test_nodes_sort_by_last_seen_in_both_directions(storage, repositories, order_by, names):
    storage.nodes.add_many(map(node, "abcd"))
    storage.node_states.put("c", {})
    storage.node_states.put("b", {})
    found = listed(repositories.nodes.page, order_by=order_by, limit=1)
    assert len(found) == 4
    assert "".join(each.name for each in found).startswith(names)
