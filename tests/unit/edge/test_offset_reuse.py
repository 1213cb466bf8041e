"""Readers detect reused offsets, in any order of a forced removal and the new leader's reports."""

import json

import pytest

from sprawl._native import RemoteReads, SlotTable, cursor_decode, cursor_encode
from sprawl.cluster.reads.messages import Offsets
from sprawl.errors import SprawlError
from sprawl.limits import SLOTS_COUNT
from tests.unit.log.engine.world import NOW, SECOND, World

LOSS_NS = NOW + 10 * SECOND
LATER_NS = LOSS_NS + SECOND


class RemoteStream:
    """A stream at offset 5 of a partition that another node stores."""

    def __init__(self):
        self.engine = World().engine
        self.engine.topics.put("t", {"partitions": 1})
        self.key = cursor_decode(self.open("earliest").cursor)[0][:2]
        self.engine.set_slots(SlotTable(["n", "leader"], [(1, 1, [1], 1)] * SLOTS_COUNT, 2))
        self.remote = RemoteReads(self.engine)
        self.remote.enable(NOW)
        self.engine.sweep(NOW)
        self.offsets = Offsets(1, 0, 0, 5, 5, 0, NOW, NOW - SECOND)
        self.remote.apply(self.key, self.offsets)
        self.reader = self.open("latest")

    def open(self, start):
        return self.engine.reader("t", f"from={start}".encode(), "ndjson", None, NOW)

    def accept_loss(self):
        self.engine.replicas.expect_offset_reuse(LOSS_NS)

    def report(self, last_stable, end, started_ns=LOSS_NS, newest_ns=LATER_NS):
        self.offsets = Offsets(2, 0, 0, last_stable, end, 0, newest_ns, started_ns)
        self.remote.apply(self.key, self.offsets)

    def pull_gaps(self, first_new=2):
        """Pull until the reader needs no more lookups, and return its gaps."""
        for _ in range(3):
            lines = (self.reader.pull(1_000, 10, LATER_NS) or b"").splitlines()
            if not any(want.since_ns for want in self.reader.remote_wants):
                return [(gap["from"], gap["to"]) for gap in (json.loads(it)["gap"] for it in lines)]
            self.reader.feed_offset(self.key, first_new, self.offsets.last_stable)
        pytest.fail("the reader repeats its lookup")


@pytest.fixture
def stream():
    return RemoteStream()


@pytest.mark.parametrize("pulls_before_report", [False, True])
@pytest.mark.parametrize("end", [3, 5, 9])
def test_an_open_stream_rewinds_to_the_first_new_message(stream, end, pulls_before_report):
    stream.accept_loss()
    if pulls_before_report:
        assert stream.pull_gaps() == []
    stream.report(end, end)
    assert stream.pull_gaps() == [(5, 2)]
    assert stream.pull_gaps() == []


@pytest.mark.parametrize("started_ns", [LOSS_NS, 0], ids=["leader", "follower"])
@pytest.mark.parametrize(("first_new", "gaps"), [(2, [(5, 2)]), (5, [])])
def test_a_stream_continues_after_its_check(stream, started_ns, first_new, gaps):
    stream.accept_loss()
    stream.report(9, 9, started_ns)
    assert stream.pull_gaps(first_new) == gaps
    assert [want.offset for want in stream.reader.remote_wants] == [first_new]


@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize(("end", "gaps"), [(9, [(5, 2)]), (4, [(5, 4), (4, 2)])])
def test_an_open_transaction_does_not_hide_reused_offsets(stream, reconnects, end, gaps):
    stream.accept_loss()
    stream.report(2, end)
    found = stream.pull_gaps()
    if reconnects:
        stream.reader = stream.open(f"cursor:{stream.reader.cursor}")
        found += stream.pull_gaps()
    stream.report(end, end)
    assert found + stream.pull_gaps() == gaps


def test_a_failed_lookup_does_not_block_the_stream(stream):
    stream.accept_loss()
    stream.report(9, 9)
    assert stream.reader.pull(1_000, 10, LATER_NS) is None
    assert stream.reader.want.since_ns
    stream.remote.apply(stream.key, None)
    assert stream.pull_gaps() == []
    assert (stream.reader.more, stream.reader.want) == (False, None)
    stream.report(9, 9)
    assert stream.pull_gaps() == [(5, 2)]


def test_a_cursor_keeps_its_stamp_while_it_is_ahead_of_a_replica(stream):
    cursor = stream.reader.cursor
    stream.report(2, 2, started_ns=0, newest_ns=NOW - SECOND)
    assert stream.pull_gaps() == []
    assert stream.reader.cursor == cursor


def test_a_loss_is_recorded_although_the_clock_of_the_log_is_stale():
    world = World()
    world.publish("t", 1)
    ((*entry, end),) = cursor_decode(
        world.engine.reader("t", b"from=latest", "json", None, NOW).cursor
    )
    query = f"from=cursor:{cursor_encode([(*entry, end + 1)])}".encode()
    world.engine.replicas.expect_offset_reuse(LOSS_NS)
    with pytest.raises(SprawlError) as raised:
        world.engine.reader("t", query, "json", None, LOSS_NS)
    assert raised.value.code == "cursor_diverged"
