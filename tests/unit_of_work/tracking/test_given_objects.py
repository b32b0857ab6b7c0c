"""Objects that the caller passes to a unit of work, and their state after a rollback."""

from contextlib import suppress

import pytest

from mesh_storage import ConflictError, InvalidInputError, MeshStorage
from tests.support.helpers import Undo
from tests.unit_of_work.tracking.models import Form, Rack, Report, Site, Tag


def run_twice(storage, work):
    attempts = []

    def attempt(uow):
        work(uow)
        uow.session.flush()
        attempts.append(1)
        if len(attempts) == 1:
            raise ConflictError("try again", retryable=True)

    storage.run(attempt)


def test_retry_of_an_add_inserts_the_links(url, storage, raw):
    rack = Rack(id=9, site_id=1, tags=[Tag(id=9), storage.repository(Tag).get(1)])
    with MeshStorage.open(url) as own:
        run_twice(own, lambda uow: uow.repository(Rack).add(rack))
    assert raw.execute("SELECT tag_id FROM rack_tags WHERE rack_id = 9 ORDER BY 1").fetchall() == [(1,), (9,)]


def test_retry_repeats_the_changes_that_follow_an_update(url, storage, raw):
    rack = storage.repository(Rack).get(1, load=[Rack.units, Rack.tags])
    tag = storage.repository(Tag).get(2)

    def work(uow):
        tracked = uow.repository(Rack).update(rack)
        tracked.units.clear()
        if tag not in tracked.tags:
            tracked.tags.append(tag)

    with MeshStorage.open(url) as own:
        run_twice(own, work)
    assert raw.execute("SELECT tag_id FROM rack_tags WHERE rack_id = 1 ORDER BY 1").fetchall() == [(1,), (2,)]
    assert raw.execute("SELECT id FROM units WHERE rack_id = 1").fetchall() == []


@pytest.mark.parametrize("is_known", [False, True])
def test_update_writes_related_objects_even_if_the_session_has_the_row(storage, is_known):
    site = storage.repository(Site).get(1, load=[Site.racks])
    site.racks[0].name = "changed"
    with storage.begin() as uow:
        known = uow.repository(Site).get(1) if is_known else None
        stored = uow.repository(Site).update(site)
        assert stored is not site
        assert known in (stored, None)
    assert storage.repository(Rack).get(1).name == "changed"


@pytest.mark.parametrize("method", ["add", "put"])
def test_tracked_object_cannot_be_copied_by_changing_its_key(storage, method):
    with storage.unit_of_work() as uow:
        tag = uow.repository(Tag).get(2)
        tag.id = 9
        with pytest.raises(InvalidInputError, match=r"Tag\.id was changed"):
            getattr(uow.repository(Tag), method)(tag)


def test_put_stores_an_object_that_was_deleted(storage):
    storage.repository(Tag).add(Tag(id=9))
    with storage.begin() as uow:
        tags = uow.repository(Tag)
        tag = tags.get(9)
        tags.delete(tag)
        assert tags.put(tag) is tag
    assert storage.repository(Tag).exists(Tag.id == 9)


def test_failed_savepoint_discards_in_place_changes(storage):
    key = storage.repository(Report).add(Report(data={"items": [1]})).id
    with storage.begin() as uow:
        report = uow.repository(Report).get(key)
        with suppress(Undo), uow.savepoint():
            report.data["items"].append(2)
            raise Undo
    assert report.data == storage.repository(Report).get(key).data == {"items": [1]}


@pytest.mark.parametrize("version", [1, 4, 2**31 - 1])
def test_assigned_version_of_an_application_model_is_compared_exactly(storage, version):
    key = storage.repository(Form).add(Form()).id
    storage.repository(Form).update(Form(id=key, text="current"))
    with storage.unit_of_work() as uow:
        form = uow.repository(Form).get(key)
        form.version, form.text = version, "outdated"
        with pytest.raises(ConflictError):
            uow.commit()
    stored = storage.repository(Form).get(key)
    assert (stored.version, stored.text) == (2, "current")
