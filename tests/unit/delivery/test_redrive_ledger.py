"""The offset sets of a redrive ledger, and the check for older cluster members."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Struct, msgpack

from sprawl.broker.dead_letters import offset_set
from sprawl.broker.dead_letters.offset_set import OffsetSet


@given(st.lists(st.tuples(st.integers(0, 20), st.integers(0, 20))))
def test_offset_set_matches_a_plain_set_and_merges_ranges(ranges):
    offsets, model = OffsetSet(), set()
    for start, end in ranges:
        offsets.add(start, end)
        model.update(range(start, end))
    assert offsets.bounds == sorted(set(offsets.bounds))
    for offset in range(21):
        assert (offset in offsets) == (offset in model)
        assert offsets.next_missing(offset) == min(set(range(offset, 22)) - model)


@given(st.sets(st.integers(0, 20)), st.sets(st.integers(0, 20)), st.integers(0, 21))
def test_offset_set_counts_what_another_lacks_above_an_offset(own, other, start):
    sets = OffsetSet(), OffsetSet()
    for offsets, model in zip(sets, (own, other), strict=True):
        for offset in model:
            offsets.add(offset, offset + 1)
    sets[0].remove_below(start)
    assert sets[0].count_outside(sets[1]) == sum(offset >= start for offset in own - other)


@pytest.mark.parametrize("seed", range(10))
def test_packed_offset_sets_match_plain_sets(monkeypatch, seed):
    monkeypatch.setattr(offset_set, "_BLOCK_LENGTH", 16)
    monkeypatch.setattr(offset_set, "_BLOCK_BOUNDS_MAX", 2)
    rng, pairs = random.Random(seed), [(OffsetSet(), set()), (OffsetSet(), set())]
    for _ in range(200):
        offsets, model = rng.choice(pairs)
        start = rng.randrange(96)
        end = start + rng.choices([0, 1, 3, 40], [1, 20, 5, 1])[0]
        if rng.random() < 0.03:
            offsets.remove_below(start)
            model.difference_update(range(start))
        else:
            offsets.add(start, end)
            model.update(range(start, end))
        if rng.random() < 0.3:
            offsets.pack(start, start + 32)
        assert offsets.bounds == sorted(set(offsets.bounds))
        assert {one for one in range(140) if one in offsets} == model
        assert offsets.next_missing(start) == min(set(range(start, 140)) - model)
        (left, left_model), (right, right_model) = rng.sample(pairs, 2)
        assert left.count_outside(right) == len(left_model - right_model)
        assert msgpack.decode(msgpack.encode(offsets), type=OffsetSet) == offsets
    offsets.add(0, 1 << 60)
    assert offsets == OffsetSet([0, 1 << 60])


def test_offset_sets_without_bitmaps_are_compatible_with_version_0_5():
    class Released(Struct, array_like=True):
        bounds: list[int] = []

    assert msgpack.decode(msgpack.encode(OffsetSet([1, 2])), type=Released) == Released([1, 2])
    assert msgpack.decode(msgpack.encode(Released([1, 2])), type=OffsetSet) == OffsetSet([1, 2])
