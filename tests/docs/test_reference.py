"""Tests that the generated API reference describes the API as a caller sees it."""

import inspect
import re

import pytest

import mesh_storage
from mesh_storage import aio, testing
from tests.docs.conftest import DOCS

PAGES = {path.stem: path.read_text(encoding="utf-8") for path in (DOCS / "reference").glob("*.md")}
FACTORIES = [name for name in testing.__all__ if name.endswith("Factory") and name != "AggregateFactory"]


def read_section(page: str, heading: str) -> str:
    """Return the text under a heading as one line."""
    section = PAGES[page].split(f"# {heading}\n")[1].partition("\n##")[0]
    return " ".join(section.split())


@pytest.mark.parametrize(
    ("page", "repository"),
    [
        ("meshes", mesh_storage.MeshRepository),
        ("nodes", mesh_storage.NodeRepository),
        ("routes", mesh_storage.RouteRepository),
    ],
)
def test_inherited_methods_are_linked_or_described(page: str, repository: type) -> None:
    for name, member in vars(mesh_storage.ModelRepository).items():
        if not name.startswith("_"):
            is_inherited = getattr(repository, name) is member
            assert (f"(repository.md#{name})" if is_inherited else f"### {name}\n") in PAGES[page]


def test_every_number_in_a_docstring_is_in_the_reference() -> None:
    text = "".join(PAGES.values())
    for kind in (mesh_storage.MeshStorage, mesh_storage.MessageRepository, mesh_storage.ConsensusLogRepository):
        for name, function in inspect.getmembers(kind, inspect.isfunction):
            if not name.startswith("_"):
                for number in re.findall(r"\b\d[\d,.]*\d\b", inspect.getdoc(function) or ""):
                    assert number in text, name


@pytest.mark.parametrize(
    ("page", "heading", "expected"),
    [
        ("testing", "databases", "-> ContextManager[Databases]"),
        ("testing", "fresh", "-> ContextManager[str]"),
        ("asgi", "end_polls_on_signal", "-> ContextManager[None]"),
        ("storage", "begin", "-> ContextManager[UnitOfWork]"),
        ("storage", "Lease", "is a context manager"),
        ("storage", "watch", "-> Iterator[Batch]"),
        ("nodes", "stream", "-> Iterator[Node]"),
    ],
)
def test_context_managers_are_distinguished_from_iterators(page: str, heading: str, expected: str) -> None:
    assert expected in read_section(page, heading)


def test_fixture_shows_the_value_that_a_test_receives() -> None:
    assert "`mesh_storage_url: str`" in read_section("testing", "mesh_storage_url")


@pytest.mark.parametrize("name", FACTORIES)
def test_factory_lists_every_default(name: str) -> None:
    listed = re.findall(r"(?:By default,|;) `(\w+)` is ", read_section("testing", name))
    assert listed == list(getattr(testing, name)._meta.declarations)


def test_factory_defaults_are_reproducible_values() -> None:
    assert "`port` is `8443`" in read_section("testing", "NodeFactory")
    assert '`"10.0.0.0"`, `"10.0.0.1"`, …' in read_section("testing", "NodeFactory")
    assert "a new id that starts with `msg_`" in read_section("testing", "MessageFactory")
    assert not re.search(r"lambda| at 0x|[0-9A-Z]{26}", PAGES["testing"])


def test_class_methods_are_called_on_their_class() -> None:
    assert "AggregateFactory.create(*, uow: UnitOfWork, **attributes) -> Model" in PAGES["testing"]
    assert "Manifest.read(" in PAGES["types"]
    assert not re.search(r"(aggregatefactory|storageview|deliveryiterator)\.", "".join(PAGES.values()))


def test_async_counterparts_are_named_only_where_they_exist() -> None:
    assert set(re.findall(r"`(Async\w+)`", PAGES["README"])) == set(aio.__all__) - {"AsyncOpening"}
    assert "`aclose`" in read_section("types", "DeliveryIterator")


def test_coroutine_function_is_awaited() -> None:
    assert "await asgi.long_poll(" in PAGES["asgi"]


def test_cached_reads_name_their_model() -> None:
    assert "cache.nodes.get_by_name(name: str, mesh_id=...) -> Node`" in PAGES["cache"]
    assert "-> Model" not in PAGES["cache"]


def test_exception_names_its_base_classes() -> None:
    assert "It is also an instance of `ValueError`." in read_section("types", "InvalidInputError")


def test_aliases_with_one_name_are_defined_on_their_own_pages() -> None:
    assert "**Report** is `Callable[[str, int, int], None]`" in PAGES["topology"]
    assert "**Report** is `Callable[[Progress], None]`" in PAGES["types"]
