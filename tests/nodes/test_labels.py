"""Tests of storing and changing node labels."""

import copy
import pickle
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import event, inspect

from mesh_storage import MeshStorage, MeshStorageError, Node, NotFoundError, schema
from mesh_storage.testing import Databases, NodeFactory
from tests.support.both_apis import opener
from tests.support.helpers import refused

SITE = {"site": "ams"}
FULL = {f"key-{number}": "" for number in range(64)}
CHANGES: list[Callable[[dict[str, str]], object]] = [
    lambda labels: labels.__setitem__("a", "b"),
    lambda labels: labels.__delitem__("site"),
    lambda labels: labels.__ior__({"a": "b"}),
    lambda labels: labels.clear(),
    lambda labels: labels.pop("site"),
    lambda labels: labels.popitem(),
    lambda labels: labels.setdefault("a", "b"),
    lambda labels: labels.update(labels="b"),
]
INVALID: list[Any] = [
    *({key: ""} for key in ("", "-a", "a.", "a b", "a\n", "é", "a" * 64, "/a", "A/a", "a/b/c", "a" * 254 + "/a", 1)),
    *({"a": value} for value in (1, ["b"], "\0", "\ud800", "b" * 256)),
    FULL | SITE,
    ["a"],
    "{}",
]


def build(name: str = "a", **values: Any) -> Node:
    return Node(name=name, ip_address="::1", **values)


def ignore(*_: object) -> None:
    """Do nothing. As a listener, this makes repositories use a Session."""


@pytest.fixture(params=["sync", "asyncio", "session"])
def storage(request: pytest.FixtureRequest, mesh_storage_url: str) -> Iterator[MeshStorage]:
    events = ("load", "before_update") if request.param == "session" else ()
    with opener("sync" if events else request.param) as opens, opens(mesh_storage_url) as opened:
        for name in events:
            event.listen(Node, name, ignore)
        yield opened
        for name in events:
            event.remove(Node, name, ignore)


def test_labels_read_back_equal(storage: MeshStorage) -> None:
    for labels in ({}, FULL, {"a" * 253 + "/" + "B" * 63: "😀" * 255, "a.b/c_d": ' ,"\\\n'}):
        node = storage.nodes.add(NodeFactory.build(labels=labels))
        assert node.labels == storage.nodes.get(node.id).labels == labels


@pytest.mark.parametrize("count", [2, 1000])
def test_add_many_gives_each_node_its_own_labels(storage: MeshStorage, count: int) -> None:
    plain = storage.nodes.add_many(NodeFactory.build_batch(count))
    labeled = storage.nodes.add_many(NodeFactory.build_batch(count, labels=SITE))
    mixed = storage.nodes.add_many([build("a"), build("b", labels=SITE)])
    plain[0].labels["a"] = labeled[0].labels["a"] = "b"
    assert [node.labels for node in (plain[1], labeled[1], *mixed)] == [{}, {"site": "ams"}] * 2
    assert storage.nodes.count(selector=SITE) == count + 1


def test_put_keeps_labels_unless_they_are_given(storage: MeshStorage) -> None:
    stored = storage.nodes.put(build(labels=SITE))
    for again in (build(), build(labels=None), build(port=1)):
        assert again.labels == {}
        assert storage.nodes.put(again).labels == storage.nodes.get(stored.id).labels == SITE
    assert storage.nodes.update(build(id=stored.id)).labels == SITE
    assert [node.labels for node in storage.nodes.put_many([build(), build("b")])] == [SITE, {}]
    changed = build()
    changed.labels["a"] = "b"
    assert storage.nodes.put(changed).labels == storage.nodes.get(stored.id).labels == {"a": "b"}
    assert storage.nodes.put(build(labels={})).labels == storage.nodes.get(stored.id).labels == {}


def test_registering_the_same_object_again_keeps_labels(storage: MeshStorage) -> None:
    node = storage.nodes.put(build())
    for site in ("ams", "fra"):
        storage.nodes.label(node.id, {"site": site})
        assert storage.nodes.put(node).labels == storage.nodes.get(node.id).labels == {"site": site}
    node.labels.clear()
    assert storage.nodes.put(node).labels == storage.nodes.get(node.id).labels == {}


def test_put_after_a_rollback_still_keeps_labels(storage: MeshStorage) -> None:
    node = build()
    with storage.unit_of_work() as uow:
        uow.nodes.put(node)
    storage.nodes.add(build(labels=SITE))
    assert storage.nodes.put(node).labels == SITE


def test_label_sets_and_removes_keys(storage: MeshStorage) -> None:
    node = storage.nodes.add(build(labels=SITE | {"old": ""}))
    changed = storage.nodes.label(node.id, {"new": "1", "old": None, "missing": None})
    assert changed.labels == storage.nodes.get(node.id).labels == SITE | {"new": "1"}
    assert storage.nodes.label(node.id, SITE).row_version == changed.row_version != node.row_version
    with refused("labels", "66 labels; 64 is the limit"):
        storage.nodes.label(node.id, FULL)
    with pytest.raises(NotFoundError):
        storage.nodes.label("nobody", SITE)


def test_label_keeps_concurrent_changes(storage: MeshStorage) -> None:
    node = storage.nodes.add(build())
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(storage.nodes.label, [node.id] * len(FULL), [{key: ""} for key in FULL]))
    assert storage.nodes.get(node.id).labels == FULL


def test_update_stores_changes_in_place(storage: MeshStorage) -> None:
    for change in CHANGES:
        node = storage.nodes.get(storage.nodes.put(build(labels=SITE)).id)
        expected = dict(SITE)
        change(expected)
        change(node.labels)
        storage.nodes.update(node)
        assert storage.nodes.get(node.id).labels == expected


def test_update_many_accepts_the_attribute_and_its_name(storage: MeshStorage) -> None:
    node = storage.nodes.add(build())
    storage.nodes.update_many(Node.id == node.id, values={"labels": SITE})
    storage.nodes.update_many(Node.labels.contains(SITE), values={Node.labels: Node.labels.concat({"a": "b"})})
    assert storage.nodes.get(node.id).labels == SITE | {"a": "b"}


def test_session_stores_and_validates_changes_in_place(mesh_storage: MeshStorage) -> None:
    node = mesh_storage.nodes.add(build())
    node.labels["detached"] = ""
    with mesh_storage.begin() as uow:
        uow.session.add(node)
    with mesh_storage.begin() as uow:
        labels = uow.session.get_one(Node, node.id).labels
        labels["first"] = ""
        assert uow.nodes.count(selector="first") == 1
        labels["second"] = ""
    with refused("Node.labels"), mesh_storage.begin() as uow:
        uow.session.get_one(Node, node.id).labels["not valid"] = ""
    assert mesh_storage.nodes.get(node.id).labels.keys() == {"detached", "first", "second"}


def test_invalid_labels_are_rejected(storage: MeshStorage) -> None:
    node = storage.nodes.add(build())
    for labels in INVALID:
        for write in (storage.nodes.add, storage.nodes.put, storage.nodes.update):
            with refused("Node.labels"):
                write(build(id=node.id, labels=labels))
        with refused("labels"):
            storage.nodes.label(node.id, labels)


def test_database_rejects_malformed_labels(mesh_storage: MeshStorage, raw: psycopg.Connection[Any]) -> None:
    mesh_storage.nodes.add(build())
    for document in ("null", "[]", '"a"', '{"a": 1}', '{"a": ["b"]}', str(FULL | SITE).replace("'", '"')):
        with pytest.raises(psycopg.errors.CheckViolation):
            raw.execute("UPDATE nodes SET mesh_labels = %s", [document])


def test_copies_have_their_own_labels() -> None:
    node = build(labels=SITE)
    assert node.labels == SITE
    for copied in (copy.copy(node), copy.deepcopy(node), pickle.loads(pickle.dumps(node))):  # noqa: S301
        copied.labels["a"] = "b"
        assert (node.labels, copied.labels) == (SITE, SITE | {"a": "b"})


def test_node_pickled_without_labels_does_not_erase_them(storage: MeshStorage) -> None:
    stored = storage.nodes.add(build(labels=SITE))
    for write in (storage.nodes.put, storage.nodes.update):
        node = storage.nodes.get(stored.id)
        del inspect(node).dict["mesh_labels"]
        old = pickle.loads(pickle.dumps(node))  # noqa: S301
        assert old.labels == {}
        assert write(old).labels == storage.nodes.get(stored.id).labels == SITE


@pytest.mark.variant
def test_watches_mirrors_and_the_cache_include_labels(mesh_storage: MeshStorage, redis_url: str) -> None:
    node = mesh_storage.nodes.add(build())
    cursor = mesh_storage.changes.cursor()
    mesh_storage.nodes.label(node.id, SITE)
    for watched in ("nodes", Node):
        change: Any = next(mesh_storage.watch(watched, after=cursor)).changes[0]
        assert change.entry.labels == SITE
        with mesh_storage.mirror(watched) as mirror:
            assert mirror[node.id].labels == SITE
    with mesh_storage.cached(redis_url) as cache:
        assert [cache.nodes.get(node.id).labels for _ in range(3)] == [SITE] * 3


@pytest.mark.one_server
def test_backup_includes_labels(mesh_storage: MeshStorage, mesh_storage_databases: Databases, tmp_path: Path) -> None:
    node = mesh_storage.nodes.add(build(labels=SITE))
    mesh_storage.backup(tmp_path / "backup")
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as restored:
        restored.restore(tmp_path / "backup")
        assert restored.nodes.get(node.id).labels == SITE


def test_downgrade_does_not_discard_labels_silently(mesh_storage: MeshStorage, mesh_storage_url: str) -> None:
    mesh_storage.nodes.add(build(labels=SITE))
    with pytest.raises(MeshStorageError, match="label sets of nodes"):
        schema.downgrade("0032", mesh_storage_url)


def test_changing_replaced_labels_does_not_affect_node() -> None:
    node = Node(labels=dict(SITE))
    replaced = node.labels
    node.labels = {"site": "fra"}
    replaced["rack"] = "1"
    assert node.labels == {"site": "fra"}
