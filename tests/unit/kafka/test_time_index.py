"""The cache of largest timestamps stays contiguous and bounded."""

from sprawl.kafka.reads.time_index import Span, TimeIndex, TimeIndexes

LARGE = 1 << 40


def fill(index, count):
    for at in range(count):
        index.extend(Span(at, at + 1, LARGE, (at % 7, at)))


def test_spans_are_merged_and_keep_the_first_largest_timestamp():
    index = TimeIndex()
    fill(index, 5_000)
    index.extend(Span(4_000, 6_000, 1, (99, 4_000)))
    assert index.end == 5_000 and len(index.spans) < 1_024
    assert [one.start for one in index.spans[1:]] == [one.end for one in index.spans[:-1]]
    assert max(index.spans, key=lambda one: one.largest[0]).largest == (6, 6)


def test_the_least_recently_used_index_is_evicted():
    indexes = TimeIndexes()
    for key in range(70):
        with indexes.use(key) as index:
            fill(index, 1_000)
    with indexes.use(0) as oldest, indexes.use(69) as newest:
        assert (oldest.end, newest.end) == (0, 1_000)
