"""The client finds a name's shard in the same way as the server."""

from hypothesis import given, settings
from hypothesis import strategies as st

from mesh_storage._citus.shard_map import Placement, hash_text


def test_hash_equals_the_hash_of_the_server(raw):
    @settings(derandomize=True, database=None, deadline=None)
    @given(st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=40), st.integers(0, 24))
    def check(text, padding):
        text += "x" * padding
        assert (hash_text(text),) == raw.execute("SELECT hashtext(%s)", [text]).fetchone()

    check()


def test_shard_includes_its_lowest_hash_but_not_that_of_the_next_shard():
    starts = [-(2**31), hash_text("a"), hash_text("a") + 1]
    placement = Placement([(start, 100 + number, number) for number, start in enumerate(starts)])
    assert placement.group(["a"]) == {1: ["a"]}
