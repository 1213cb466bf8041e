"""The cache of row groups joins, shares and bounds downloads."""

import threading

import pytest

from sprawl.cloud.read.messages import ByteRange
from sprawl.cloud.read.range_cache import RangeCache
from sprawl.errors import LogDamaged, ObjectNotFound
from sprawl.limits import COLD_PREFETCHES_MAX, MIB


class Store(list):
    """The requests so far. Each MiB of an object repeats its number."""

    def __call__(self, byte_range):
        self.append(byte_range)
        _, start, length = byte_range
        return b"".join(bytes([at // MIB]) * MIB for at in range(start, start + length, MIB))


def mib(number, count=1, key="a"):
    return ByteRange(key, number * MIB, count * MIB)


def read(cache, ranges, fetch):
    return [future.result(30)[0] for future in cache.read(ranges, fetch)[0]]


def test_adjacent_ranges_share_a_request_of_limited_size():
    store, numbers = Store(), [1, 0, 2, 3, 4, 6]
    assert read(RangeCache(MIB), [*map(mib, numbers), mib(7, key="b")], store) == [*numbers, 7]
    assert sorted(store) == [mib(0, 4), mib(4), mib(6), mib(7, key="b")]


def test_a_read_shares_a_running_prefetch_and_overtakes_queued_ones():
    cache, store = RangeCache(100 * MIB), Store()
    started, may_end = threading.Semaphore(0), threading.Event()

    def hang(byte_range):
        started.release()
        assert may_end.wait(30)
        return Store()(byte_range)

    cache.prefetch([mib(2 * n) for n in range(COLD_PREFETCHES_MAX)], hang)
    cache.prefetch([mib(99)], store)
    assert all(started.acquire(timeout=30) for _ in range(COLD_PREFETCHES_MAX))
    [running, queued], is_cached = cache.read([mib(2), mib(99)], store)
    assert (running.done(), queued.done(), is_cached) == (False, True, True)
    may_end.set()
    assert (running.result(30)[0], store) == (2, [mib(99)])


def test_failures_are_not_cached():
    cache = RangeCache(10 * MIB)

    def fail(_):
        raise ObjectNotFound("not there")

    with pytest.raises(ObjectNotFound):
        read(cache, [mib(0)], fail)
    with pytest.raises(LogDamaged, match="short read"):
        read(cache, [mib(0), mib(1)], lambda _: bytes(MIB + 1))
    store = Store()
    assert (read(cache, [mib(0), mib(1)], store), store) == ([0, 1], [mib(1)])


def test_the_oldest_range_is_evicted_unless_a_prefetch_renews_it():
    cache, store = RangeCache(5 * MIB // 2), Store()
    for number in (0, 1, 0, 2):
        read(cache, [mib(number)], store)
    cache.prefetch([mib(1)], store)
    for number in (0, 1, 2):
        read(cache, [mib(number)], store)
    assert store == [*map(mib, (0, 1, 2, 0, 2))]
