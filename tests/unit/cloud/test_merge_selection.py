"""Merges take consecutive builds, and reach the targets for objects, ranges and uploaded bytes."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cloud.merge.selection import Build, select_merges
from sprawl.cloud.store.layout import new_merged_build_name
from sprawl.limits import GIB, MIB


def build(sequence, slots, size_bytes, shared_bytes=0, name=""):
    covers = {slot: (slot, 0, sequence, sequence) for slot in slots}
    slot_bytes = dict.fromkeys(slots, 350)
    return Build(name, (), covers, slot_bytes, size_bytes, len(slots), shared_bytes)


def builds_of_leaders(leaders, windows, window_bytes, shared_bytes=0):
    return [
        build(window, range(leader, 200, leaders), window_bytes // leaders, shared_bytes)
        for window in range(windows)
        for leader in range(leaders)
    ]


@given(st.lists(st.tuples(st.sets(st.integers(0, 4), min_size=1), st.booleans())), st.randoms())
def test_no_other_build_lies_between_the_inputs(history, random):
    builds = [build(sequence, slots, MIB, 50 * MIB) for sequence, (slots, _) in enumerate(history)]
    committed = {(slot, last) for one in builds for slot, _, _, last in one.covers.values()}
    offered = [one for one, (_, is_offered) in zip(builds, history, strict=True) if is_offered]
    random.shuffle(offered)
    merges = select_merges(offered, committed, is_final=True)
    assert set(Counter(one for merge in merges for one in merge).values()) <= {1}
    for merge in merges:
        assert 2 <= len(merge) <= 3
        for slot in range(5):
            pattern = "".join("x" if one in merge else " " for one in builds if slot in one.covers)
            assert len(pattern.split()) <= 1


def test_a_light_day_becomes_one_build_when_it_ends():
    builds = builds_of_leaders(3, 48, 30_000)
    assert select_merges(builds, is_final=False) == []
    assert list(map(len, select_merges(builds, is_final=True))) == [144]


@pytest.mark.medium
@pytest.mark.parametrize("leaders", [1, 3])
@pytest.mark.parametrize(("shared_bytes", "ranges_per_gib"), [(0, 60), (4 * MIB, 250)])
def test_heavy_traffic_leaves_few_ranges(leaders, shared_bytes, ranges_per_gib):
    merges = select_merges(builds_of_leaders(leaders, 330, 25 * MIB, shared_bytes), is_final=False)
    size_bytes = sum(one.size_bytes for merge in merges for one in merge)
    ranges = sum(len({slot for one in merge for slot in one.covers}) for merge in merges)
    assert size_bytes > 7 * GIB
    assert ranges <= ranges_per_gib * size_bytes / GIB


def test_large_outputs_and_large_ranges_are_not_rewritten():
    outputs = [build(n, range(200), 20 * MIB, name=new_merged_build_name(1)) for n in range(2)]
    assert select_merges(outputs, is_final=True) == []
    assert select_merges([build(n, [0], 25 * MIB) for n in range(2)], is_final=True) == []
