"""Following and withdrawing a command that has more than one page of receivers."""

from collections import Counter

import pytest

from mesh_storage import InvalidInputError, Message, Node
from tests.support import kept_storage, races
from tests.support.helpers import refused

kept = kept_storage.kept
mesh_storage_url = kept_storage.mesh_storage_url
storage = kept_storage.storage

FLEET = [f"{'gG'[number % 2]}w-{number}" for number in range(260)]
KEPT = Counter(done=110, dead=105, leased=5, expired=10)


def command(name, to_node="fleet"):
    return Message(id=name, from_node="api", to_node=to_node, content=b"")


@pytest.fixture
def messages(storage, raw):
    """Return a repository in which the command `up` has receivers in every state."""
    messages = storage.messages
    messages.send(command("earlier", FLEET[-1]), key="k")
    if raw.execute("SELECT to_regclass('pg_dist_shard')").fetchone()[0]:
        for name in FLEET:
            messages.send(command("up", name), key="k")
    else:
        messages.send(command("up"), receivers=FLEET, key="k")
    messages.ack(messages.claim(FLEET[:110], limit=200), result=b"ok")
    messages.bury(messages.claim(FLEET[110:215], limit=200), "failed")
    messages.claim(FLEET[215:220], limit=200, lease=3600)
    messages.nack(messages.claim(FLEET[230:233], limit=200), delay=3600)
    messages.claim(FLEET[233])
    raw.execute("UPDATE mesh_deliveries SET available_at = now() WHERE receiver = %s", [FLEET[233]])
    raw.execute("UPDATE mesh_deliveries SET expires_at = now() WHERE receiver = ANY(%s)", [FLEET[220:230]])
    assert not messages.claim(FLEET[220:225])  # This removes half of the expired deliveries.
    return messages


def test_counts_and_streams_cover_every_receiver(storage, messages):
    with storage.begin(read_only=True) as uow:
        for repository in (messages, uow.messages):
            outcomes = [*repository.stream_results("up", batch_size=65)]
            assert [outcome.receiver for outcome in outcomes] == sorted(FLEET)
            assert repository.count_results("up") == KEPT + Counter(delayed=3, due=26, waiting=1)
            assert repository.count_results("up") == Counter(outcome.state for outcome in outcomes)
            assert sorted(letter.receiver for letter in repository.stream_dead(batch_size=50)) == sorted(FLEET[110:215])
            assert [letter.reason for letter in repository.stream_dead(FLEET[110])] == ["failed"]


def test_withdraw_keeps_outcomes_and_leases_and_unblocks_ordering_keys(messages):
    for name in (FLEET[110], FLEET[215], FLEET[240], FLEET[-1]):
        messages.send(command(f"after {name}", name), key="k")
    assert messages.withdraw("up") == 30
    assert messages.withdraw("up") == 0
    assert messages.count_results("up") == {**KEPT, "cancelled": 30}
    assert {delivery.message.id for delivery in messages.claim(FLEET, limit=9)} == {"earlier", f"after {FLEET[240]}"}


@pytest.mark.one_server
@pytest.mark.parametrize("commit", [True, False])
def test_withdraw_waits_for_a_delivery_that_is_being_claimed(storage, raw, commit):
    storage.messages.send(command("up", "gw"))
    cancelled = races.against(
        storage, lambda uow: uow.messages.claim("gw"), lambda uow: uow.messages.withdraw("up"), commit=commit
    )
    assert cancelled == (0 if commit else 1)
    raw.execute("UPDATE mesh_deliveries SET available_at = now()")  # The lease expires.
    assert not storage.messages.claim("gw")


@pytest.mark.parametrize("how", ["withdraw", "cancel"])
@pytest.mark.parametrize("end", ["nack", "backoff", "lapse", "ack", "bury"])
def test_cancelled_lease_can_be_settled_but_is_never_retried(storage, raw, how, end):
    messages = storage.messages
    for name in ("up", "next"):
        messages.send(command(name, "gw"), key="k")
    (delivery,) = messages.claim("gw")
    assert (messages.withdraw("up") if how == "withdraw" else messages.cancel("gw", ["up"])) == 0
    messages.extend(delivery, 60)
    assert not messages.claim("gw")
    if end == "ack":
        messages.ack(delivery, result=b"ok")
    elif end == "bury":
        messages.bury(delivery, "failed")
        assert messages.redrive("gw") == 0
    elif end == "lapse":
        raw.execute("UPDATE mesh_deliveries SET available_at = now() WHERE message_id = 'up'")
    else:
        messages.nack(delivery, delay=0 if end == "nack" else None)
    assert [claimed.message.id for claimed in messages.claim("gw", limit=2)] == ["next"]
    assert messages.count_results("up") == {"done" if end == "ack" else "expired": 1}


def test_withdrawn_dead_letter_expires_when_it_is_redriven(storage):
    messages = storage.messages
    for name, key in (("up", "k"), ("other", None)):
        messages.send(command(name, "gw"), key=key)
    messages.bury(messages.claim("gw", limit=2), "failed")
    assert messages.withdraw("up") == 0
    assert [(result.state, result.reason) for result in messages.results("up")] == [("dead", "failed")]
    messages.send(command("replacement", "gw"), key="k")
    assert messages.redrive("gw") == 1
    assert {claimed.message.id for claimed in messages.claim("gw", limit=3)} == {"other", "replacement"}
    assert messages.count_results("up") == {"expired": 1}


@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("step", ["bury", "redrive"])
def test_withdraw_waits_for_a_delivery_that_is_being_buried_or_redriven(storage, step, commit):
    messages = storage.messages
    for name in ("up", "next"):
        messages.send(command(name, "gw"), key="k")
    (delivery,) = messages.claim("gw")
    if step == "redrive":
        messages.bury(delivery, "failed")

    def change(uow):
        return uow.messages.bury(delivery, "failed") if step == "bury" else uow.messages.redrive("gw")

    races.against(storage, change, lambda uow: uow.messages.withdraw("up"), commit=commit)
    if (step, commit) == ("bury", False):
        messages.bury(delivery, "failed")
    assert messages.redrive("gw") == 0
    assert [claimed.message.id for claimed in messages.claim("gw", limit=2)] == ["next"]


def test_unknown_message_has_no_results(storage):
    assert storage.messages.count_results("up")["done"] == storage.messages.withdraw("up") == 0
    assert not [*storage.messages.stream_results("up")]
    with refused("batch_size"):
        storage.messages.stream_results("up", batch_size=0)


@pytest.mark.parametrize(("receivers", "remedy"), [("gw", "in a list"), ([Node(name="gw")], "each item.*node's id")])
def test_error_for_wrong_receivers_names_the_remedy(storage, receivers, remedy):
    with pytest.raises(InvalidInputError, match=remedy):
        storage.messages.send(command("up"), receivers=receivers)
