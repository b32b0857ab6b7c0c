"""The statements that adapt to a skewed queue return the same results whichever way they take."""

import pytest

from tests.support import races
from tests.support.helpers import ids, message


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("state", ["due", "delayed"])
@pytest.mark.parametrize("due", [range(295, 300), range(0, 300, 2), range(260, 300), [*range(30), 299]])
def test_pages_list_each_delivery_of_a_state_in_order(storage, due, state, newest_first):
    with storage.begin() as uow:
        for number in range(300):
            uow.messages.send(message(number, "gw"), delay=0 if number in due else 600)
    expected = [f"m-{number}" for number in range(300) if (number in due) == (state == "due")]
    listed, after = [], None
    while not listed or after is not None:
        page = storage.messages.deliveries("gw", state=state, newest_first=newest_first, limit=7, after=after)
        assert page.items
        listed += ids(page)
        after = page.next
    assert listed == expected[:: -1 if newest_first else 1]


@pytest.mark.parametrize(("own", "others"), [(3, 500), (500, 3), (200, 200)])
def test_cancel_removes_only_the_receivers_expired_deliveries(storage, raw, own, others):
    for receiver, count in (("other", others), ("gw", own)):
        storage.messages.send_many(message(f"{receiver}-{number}", receiver) for number in range(count))
    raw.execute("UPDATE mesh_deliveries SET expires_at = '2020-01-01'")
    assert storage.messages.cancel("gw", held=True) == 0
    assert raw.execute("SELECT receiver, count(*) FROM mesh_deliveries GROUP BY 1").fetchall() == [("other", others)]


def test_delete_removes_the_result_that_it_waited_for(storage, raw):
    storage.messages.send(message(1, "gw"))
    claimed = storage.messages.claim("gw")
    races.against(storage, lambda uow: uow.messages.ack(claimed, result=b"x"), lambda uow: uow.messages.delete("m-1"))
    assert raw.execute("SELECT result FROM mesh_outcomes").fetchall() == []
