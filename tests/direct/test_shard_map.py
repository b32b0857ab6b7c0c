"""Tests of the partition, shard and worker that a name belongs to."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh_storage import InvalidInputError, partition
from mesh_storage._features.citus.shard_map import Placement, hash_text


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


def test_partition_is_the_range_that_contains_the_hash_of_the_server(raw):
    @settings(derandomize=True, database=None, deadline=None)
    @given(st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=300), st.integers(1, 64_000))
    def check(key, count):
        ((hashed,),) = raw.execute("SELECT hashtext(%s)", [key])
        index = partition(key, count)
        width = 2**32 // count
        assert 0 <= index < count
        assert index * width <= hashed + 2**31 < (2**32 if index == count - 1 else (index + 1) * width)

    check()


def test_last_partition_takes_the_remainder_of_the_hashes(raw):
    count = 63_000
    beyond = "SELECT n::text FROM generate_series(1, 1000000) AS n WHERE hashtext(n::text) >= %s LIMIT 1"
    ((key,),) = raw.execute(beyond, [2**32 // count * count - 2**31])
    assert partition(key, count) == count - 1


@pytest.mark.parametrize(
    ("key", "count", "field"),
    [
        *((key, 4, "key") for key in (None, 7, b"gw", "a\0", "\ud800")),
        *(("gw", count, "count") for count in (0, -1, 64_001, 4.0, "4", True, None)),
    ],
)
def test_partition_rejects_invalid_arguments(key, count, field):
    with pytest.raises(InvalidInputError) as raised:
        partition(key, count)
    assert raised.value.field == field
