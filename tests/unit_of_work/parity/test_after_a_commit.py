"""A change of an object from before a commit has the result that it has in a plain Session, or raises."""

from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from mesh_storage import ConflictError, InvalidInputError
from tests.schema.alembic_environment import engine_of
from tests.unit_of_work.parity.conftest import run_in
from tests.unit_of_work.parity.models import (
    Badge,
    Code,
    Device,
    Disk,
    Document,
    Host,
    Limit,
    LockedLimit,
    Machine,
    Note,
    Plan,
    Role,
    Router,
    RunningHost,
    Topic,
)

DISKS = "SELECT (id, host_id)::text FROM disks ORDER BY id"
GRANTS = "SELECT role_id FROM grants ORDER BY role_id"
ALL = [Host.disks, Host.fans, Host.roles, Host.badge]


def hold_host(session):
    """Return the first host with its children, as of the last commit."""
    host = session.get(Host, 101, options=[sa.orm.selectinload(link) for link in ALL])
    session.commit()
    return host


@pytest.mark.parametrize("by_append", [False, True])
def test_child_survives_the_deletion_of_the_parent_that_it_is_leaving(in_session, raw, read, by_append):
    @in_session
    def _(session):
        old = hold_host(session)
        raw.execute("INSERT INTO disks VALUES (103, 101); INSERT INTO grants VALUES (101, 2)")
        new = session.get(Host, 102)
        assert not new.disks
        assert (len(old.fans), len(old.roles) > 0, old.badge) == (2, True, None)
        disk = old.disks[0]
        old.disks.remove(disk)
        session.delete(old)
        if by_append:
            new.disks.append(disk)
        else:
            disk.host = new

    assert (read(DISKS), read(GRANTS)) == (["(101,102)"], [])


def test_deletion_spares_the_children_that_another_writer_has_moved(in_session, raw, read):
    @in_session
    def _(session):
        host = hold_host(session)
        raw.execute("UPDATE fans SET host_id = 102; INSERT INTO fans VALUES (3, 101), (4, 101)")
        host.fans.pop()
        session.delete(host)

    assert read("SELECT id FROM fans ORDER BY id") == [1, 2]


def test_deletion_spares_a_child_that_was_appended_to_another_parent(in_session, read):
    @in_session
    def _(session):
        host = session.get(Host, 101)
        fan = host.fans[0]
        session.commit()
        other = session.get(Host, 102)
        other.fans.append(fan)
        session.delete(host)

    assert read("SELECT (id, host_id)::text FROM fans") == ["(1,102)"]


def test_deletion_reaches_a_new_child_that_names_the_parent_by_its_key(storage, read):
    with storage.begin() as uow:
        host = hold_host(uow.session)
        uow.session.add(Disk(id=1, host_id=host.id))
        uow.session.delete(host)
    assert read(DISKS) == []


def test_deletion_follows_the_pending_moves_of_a_relationship_without_a_constraint(storage, raw, read):
    raw.execute("INSERT INTO topics VALUES (1), (2); INSERT INTO notes VALUES (1, 1), (2, 2)")
    with storage.begin() as uow:
        topic = uow.repository(Topic).get(1, load=[Topic.notes])
        leaving, arriving = uow.repository(Note).list(order_by="id")
        uow.commit()
        leaving.topic_id = 2
        arriving.topic_id = 1
        uow.session.delete(topic)
    assert read("SELECT id FROM notes") == [1]


def test_loop_removes_and_deletes_children_that_need_a_parent(in_session, read):
    @in_session
    def _(session):
        host = session.get(Host, 101)
        for fan in [*host.fans]:
            host.fans.remove(fan)
            session.delete(fan)
            session.commit()

    assert read("SELECT id FROM fans") == []


def test_child_that_a_put_has_moved_after_a_failed_savepoint_is_left_alone(storage, read):
    with storage.begin() as uow:
        host = uow.repository(Host).get(101, load=[Host.disks])
        with suppress(KeyError), uow.savepoint():
            host.disks.pop(0)
            raise KeyError
        uow.repository(Disk).put(Disk(id=102, host_id=102))
        host.disks = []
    assert read(DISKS) == ["(102,102)"]


ASSIGNMENTS = {
    "is_up": ("false", lambda value: value),
    "standing": ("banned", lambda value: value),
    "quota": ("7", lambda value: value + 0),
}


@pytest.mark.parametrize("name", ASSIGNMENTS)
def test_assignment_of_the_shown_value_does_not_overwrite_another_writer(storage, raw, read, name):
    theirs, compute = ASSIGNMENTS[name]
    with pytest.raises(ConflictError, match=name), storage.begin() as uow:
        host = uow.repository(Host).get(101)
        uow.commit()
        raw.execute(f"UPDATE hosts SET {name} = '{theirs}'")
        setattr(host, name, compute(getattr(host, name)))
    assert read(f"SELECT DISTINCT {name}::text FROM hosts") == [theirs]


def refill(host):
    (reader,) = host.roles
    host.roles.clear()
    host.roles.append(reader)


REPLACEMENTS = {
    "assign none": lambda host: setattr(host, "roles", []),
    "assign the same": lambda host: setattr(host, "roles", [*host.roles]),
    "clear": lambda host: host.roles.clear(),
    "slice": lambda host: host.roles.__setitem__(slice(None), []),
    "refill": refill,
}


@pytest.mark.parametrize("replacement", REPLACEMENTS)
def test_replacing_a_collection_that_has_gained_a_member_conflicts(storage, raw, read, replacement):
    with pytest.raises(ConflictError, match=r"Host\.roles"), storage.begin() as uow:
        host = run_in(uow, hold_host)
        raw.execute("INSERT INTO grants VALUES (101, 2)")
        REPLACEMENTS[replacement](host)
    assert read(GRANTS) == [1, 2]


@pytest.mark.parametrize("replacement", REPLACEMENTS)
def test_replacing_an_unchanged_collection_is_no_conflict(storage, read, replacement):
    with storage.begin() as uow:
        host = run_in(uow, hold_host)
        REPLACEMENTS[replacement](host)
    assert read(GRANTS) == [role.id for role in host.roles]


def test_assigning_a_member_that_has_been_removed_conflicts(storage, raw):
    with pytest.raises(ConflictError, match=r"Host\.roles"), storage.begin() as uow:
        host = run_in(uow, hold_host)
        raw.execute("DELETE FROM grants")
        host.roles = [*host.roles]


def test_assigning_an_empty_collection_again_conflicts_with_a_new_member(storage, raw):
    with pytest.raises(ConflictError, match=r"Host\.roles"), storage.begin() as uow:
        host = uow.repository(Host).get(102, load=[Host.roles])
        uow.commit()
        raw.execute("INSERT INTO grants VALUES (102, 2)")
        host.roles = []


def test_clearing_a_single_child_that_another_writer_has_added_conflicts(storage, raw):
    with pytest.raises(ConflictError, match=r"Host\.badge"), storage.begin() as uow:
        host = run_in(uow, hold_host)
        raw.execute("INSERT INTO badges VALUES (1, 101)")
        host.badge = None
    assert storage.repository(Badge).count() == 1


def test_adding_and_removing_single_members_keeps_those_of_another_writer(storage, raw, read):
    with storage.begin() as uow:
        admin = uow.repository(Role).get(2)
        host = run_in(uow, hold_host)
        raw.execute(
            "INSERT INTO disks VALUES (103, 101); INSERT INTO roles VALUES (3, ''); INSERT INTO grants VALUES (101, 3)"
        )
        host.roles += [admin]
        host.disks.pop(0)
    assert (read(DISKS), read(GRANTS)) == (["(102,101)", "(103,101)"], [1, 2, 3])


def test_merge_all_compares_with_the_current_rows(in_session, raw, read):
    @in_session
    def _(session):
        _held = hold_host(session)
        raw.execute("INSERT INTO disks VALUES (103, 101); UPDATE hosts SET quota = 7")
        session.merge_all(iter([Host(id=101, quota=8, disks=[Disk(id=101)])]))

    assert (read(DISKS), read("SELECT quota FROM hosts WHERE id = 101")) == (["(101,101)"], [8])


def test_merge_all_without_loading_tracks_json_values(storage, read):
    document = storage.repository(Document).get(102)
    with storage.begin() as uow:
        (merged,) = uow.session.merge_all([document], load=False)
        merged.data["mtu"] = 9000
    assert (read("SELECT data FROM documents WHERE id = 102"), document.data) == ([{"mtu": 9000}], {})


@pytest.mark.parametrize(("name", "kind"), [("pickled", Limit), ("converted", LockedLimit), ("as_json", LockedLimit)])
def test_mutable_object_is_changed_after_a_commit(in_session, url, name, kind):
    @in_session
    def _(session):
        plan = Plan(id=1, **{name: kind(5)})
        session.add(plan)
        for _ in range(2):
            session.commit()
            getattr(plan, name).double()

    with Session(engine_of(url)) as session:
        assert getattr(session.get(Plan, 1), name).rate == 20


@pytest.mark.parametrize("name", ["converted", "as_json"])
def test_mutable_object_conflicts_with_another_writer(storage, raw, name):
    with pytest.raises(ConflictError, match=name), storage.begin() as uow:
        plan = uow.repository(Plan).add(Plan(id=1, **{name: LockedLimit(5)}))
        uow.commit()
        raw.execute(f"UPDATE plans SET {name} = '7'")
        getattr(plan, name).double()


@pytest.mark.parametrize("write", ["add", "put", "session", "edit"])
def test_value_that_a_trigger_has_normalized_is_no_conflict(storage, read, write):
    with storage.begin() as uow:
        codes = uow.repository(Code)
        if write == "edit":
            code = codes.get(101)
            code.text = "AB"
        elif write == "session":
            uow.session.add(code := Code(id=1, text="AB"))
        else:
            code = getattr(codes, write)(Code(id=101 if write == "put" else 1, text="AB"))
        uow.commit()
        code.text += "C"
    assert read(f"SELECT text FROM codes WHERE id = {code.id}") == ["abc"]


@pytest.mark.parametrize("only_changed", [False, True])
def test_outdated_object_is_saved_in_bulk(storage, raw, read, only_changed):
    with storage.begin() as uow:
        host = uow.repository(Host).get(102)
        uow.commit()
        raw.execute("UPDATE hosts SET quota = 7")
        host.name = "web"
        run_in(uow, lambda session: session.bulk_save_objects([host], update_changed_only=only_changed))
    assert read("SELECT (name, quota)::text FROM hosts WHERE id = 102") == ["(web,7)"]


def test_bulk_save_does_not_overwrite_another_writer(storage, raw):
    with pytest.raises(ConflictError), storage.begin() as uow:
        host = uow.repository(Host).get(102)
        uow.commit()
        raw.execute("UPDATE hosts SET quota = 7")
        host.quota += 1
        run_in(uow, lambda session: session.bulk_save_objects([host]))


def test_concrete_inheritance_is_read_and_changed_after_a_commit(in_session, read):
    @in_session
    def _(session):
        held = session.scalars(sa.select(Device).order_by(Device.id)).all()
        session.commit()
        assert session.get(Device, 1).name == "camera"
        assert session.scalars(sa.select(Device).order_by(Device.id)).all() == held
        session.commit()
        for device in held:
            device.name += "-1"

    assert read("SELECT name FROM devices UNION ALL SELECT name FROM routers") == ["camera-1", "edge-1"]


def test_block_ends_after_an_equal_assignment_to_a_concrete_subclass(storage, caplog):
    with storage.unit_of_work() as uow:
        router = uow.session.get(Router, 2)
        router.name = "edge"
    assert "uncommitted" not in [getattr(record, "event", None) for record in caplog.records]


@pytest.mark.parametrize("model", [RunningHost, Machine])
def test_class_on_a_selectable_is_updated(in_session, read, model):
    @in_session
    def _(session):
        host = session.get(model, 102)
        host.name = "web"
        session.commit()
        host.name += "-1"

    assert read("SELECT name FROM hosts WHERE id = 102") == ["web-1"]


def test_repository_refuses_to_write_a_class_on_a_selectable(calling):
    with pytest.raises(InvalidInputError, match="mapped to a query"), calling(RunningHost) as hosts:
        hosts.patch(102, {"name": "web"})
