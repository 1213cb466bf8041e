"""The batch boundaries never allow the removal of more than a limit requires."""

import random
from itertools import accumulate
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from sprawl.broker.interests import excess
from sprawl.log.read.lookups import LogLookups


@pytest.mark.parametrize("seed", range(10))
def test_a_size_limit_keeps_its_bytes_with_few_boundaries(monkeypatch, seed):
    monkeypatch.setattr(excess, "_BOUNDARIES_MAX", 16)
    rng, known, sizes, end = random.Random(seed), excess.BatchBoundaries(), [], 0
    for _ in range(60):
        more = [rng.choice([1, 10, 100]) for _ in range(rng.randrange(40))]
        known.extend((len(sizes) + at + 1, size, 1) for at, size in enumerate(more))
        sizes += more
        end = max(end, known.take_excess(5_000, 0))
        assert known.end == len(sizes)
        assert len(known.boundaries) <= 16
        assert end == 0 or sum(sizes[end:]) >= 5_000
    assert sum(sizes[end:]) < 10_000


def test_an_age_limit_stops_at_the_first_batch_that_is_too_young():
    known = excess.BatchBoundaries()
    known.extend(zip(accumulate([2, 3, 4, 5]), [1] * 4, [10, 30, 20, 40], strict=True))
    assert [known.take_excess(0, cutoff_ns) for cutoff_ns in (10, 25, 31, 41)] == [0, 2, 9, 14]


def test_jumps_include_the_offsets_that_are_not_read_yet():
    known, jump = excess.BatchBoundaries(), 1 << 24
    known.extend((end, 1, 1) for end in (5, jump + 7, jump + 9, 2 * jump + 10))
    second = jump + 9, 2 * jump + 10
    assert known.jumps(0, 2 * jump + 50) == [(5, jump + 7), second]
    assert known.jumps(jump + 7, 4 * jump) == [second, (2 * jump + 10, 4 * jump)]


async def test_an_age_limit_keeps_young_records_that_are_only_in_the_bucket():
    # The disk has the end of an uploaded range, but not its offsets from 10 to 19.
    uploaded = SimpleNamespace(last=29, log_bytes=200, newest_ns=60)
    on_disk = SimpleNamespace(base=20, end=30, length=100, append_ns=60)
    log = Mock()
    log.store.state.get.return_value = None
    log.locator.cloud_spans.return_value = [uploaded]
    log.windows.batches.return_value = [on_disk]
    log.index_repair.run = AsyncMock(side_effect=lambda find: find())
    known = excess.BatchBoundaries()
    known.extend([(10, 100, 5)])
    known.extend(await LogLookups(log, Mock(), Mock()).batch_sizes(1, 0, known.end, 100))
    assert [known.take_excess(0, cutoff_ns) for cutoff_ns in (40, 61)] == [10, 30]
