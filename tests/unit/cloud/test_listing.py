"""A listing has either the inputs or the outputs of a merge, however the two interleave."""

from random import Random

import pytest

from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.layout import (
    cluster_prefix,
    manifest_key,
    new_merged_build_name,
    object_day,
    topics_key,
)
from sprawl.cloud.store.merge_record import MergeRecord
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.cloud.tools.listing import ALL_DAYS, list_segments
from sprawl.errors import ObjectNotFound
from sprawl.system.clock import SystemClock
from tests.unit.cloud.stores import KINDS, soon

DAYS = FIRST, SECOND = "2026-03-05", "2026-03-06"
MERGED = new_merged_build_name(2)


def key_of(day, build, part):
    return f"data/day={day}/{build}-{part:04}.parquet"


RECORD = MergeRecord(
    [key_of(FIRST, "a" * 32, 0), key_of(FIRST, "b" * 32, 0), key_of(SECOND, "b" * 32, 1)],
    [key_of(FIRST, MERGED, 2), key_of(SECOND, MERGED, 3)],
)
INPUTS = [*map(manifest_key, RECORD.inputs), *RECORD.inputs, *map(topics_key, RECORD.inputs[:2])]
OUTPUTS = [*RECORD.outputs, *map(manifest_key, RECORD.outputs), topics_key(RECORD.outputs[0])]
# Each step creates or deletes one object.
STEPS = [RECORD.key, *OUTPUTS, *INPUTS, RECORD.key]


class MergingBucket:
    """Lists one key at a time, and advances the merge by ``pace()`` steps before each."""

    def __init__(self, step, pace=lambda: 0):
        self.step, self.pace, self.record = step, pace, RECORD.encode()

    def current_keys(self):
        self.step += self.pace()
        keys = set(INPUTS)
        for key in STEPS[: self.step]:
            keys ^= {key}
        return keys

    def objects(self, prefix, after):
        while later := [
            key for key in self.current_keys() if key.startswith(prefix) and key > after
        ]:
            yield ObjectInfo(after := min(later), 1, "", 0)

    def read(self, key):
        if key not in self.current_keys():
            raise ObjectNotFound(key)
        return self.record


def listed(bucket, days=ALL_DAYS, fault=pytest.fail):
    segments = list_segments(bucket, fault, days=days).segments
    assert all(one.topics and one.size_bytes for one in segments)
    return [one.key for one in segments]


def on_day(day, keys):
    return [key for key in keys if object_day(key) == day]


def test_the_topics_object_commits_an_interrupted_merge():
    for step in range(len(STEPS) + 1):
        expected = RECORD.outputs if OUTPUTS[-1] in STEPS[:step] else RECORD.inputs
        assert listed(MergingBucket(step)) == expected
        for day in DAYS:
            assert listed(MergingBucket(step), (day, day)) == on_day(day, expected)


@pytest.mark.medium
def test_a_merge_during_the_listing_neither_hides_nor_repeats_a_day():
    rng = Random(1)
    for _ in range(400):
        keys = listed(MergingBucket(rng.randrange(8), lambda: rng.choice([0] * 9 + [1, 2, 9])))
        for day in DAYS:
            assert on_day(day, keys) in (on_day(day, RECORD.inputs), on_day(day, RECORD.outputs))


def test_a_corrupt_merge_record_is_reported():
    bucket, faults = MergingBucket(1 + len(OUTPUTS)), {}
    bucket.record = b"corrupt"
    assert listed(bucket, fault=faults.__setitem__) == RECORD.inputs
    assert list(faults) == [RECORD.key]


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
def test_a_range_of_days_includes_its_first_on_every_store(store):
    for key in INPUTS:
        store.put(cluster_prefix("c") + key, b"x", soon())
    bucket = Bucket(store, "c", SystemClock())
    assert listed(bucket, DAYS) == RECORD.inputs
    assert listed(bucket, (SECOND, SECOND)) == RECORD.inputs[2:]
