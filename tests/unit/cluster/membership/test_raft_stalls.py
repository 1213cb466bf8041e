"""A node tells the voters when Raft cannot run although its event loop does."""

import threading
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from sprawl.cluster.control import Control
from sprawl.cluster.control.consensus import Consensus
from sprawl.cluster.control.wire import Stalled, decode_frame
from sprawl.cluster.membership.raft_group import RaftGroup
from tests.support.polling import async_until
from tests.unit.cluster.control.cluster import member


class Node:
    """Node a with a real Raft thread. Its clock stands still, so Raft changes no state."""

    def __init__(self, folder):
        self.sent = []
        shared = {"clock": Mock(monotonic_ns=lambda: 0), "rng": Random(0), "on_change": Mock()}
        links = SimpleNamespace(node_ids=("b", "c"), overdue=frozenset())
        self.group = RaftGroup(
            Mock(node_id="a"), links, None, now_ns=Mock(), on_fatal=Mock(), **shared
        )
        self.control = self.group._control = Control(
            folder,
            "a",
            send=lambda *frame: self.sent.append(frame),
            on_failed=Mock(),
            voters="abc",
            **shared,
        )

    def set_state(self, **changes):
        self.control.state = replace(self.control.state, **changes)

    def heartbeat(self, *, is_late=False):
        """Return the nodes to which one heartbeat reports a stall."""
        self.sent.clear()
        self.group.check_progress(is_late)
        return "".join(name for name, body in self.sent if decode_frame(body) == Stalled())

    @asynccontextmanager
    async def hung(self, method="tick"):
        """Block the Raft thread in a method of ``Consensus``."""
        entered, released = threading.Event(), threading.Event()
        with patch.object(Consensus, method, lambda *_: entered.set() or released.wait()):
            try:
                self.control.receive("b", b"")
                await async_until(entered.is_set)
                yield
            finally:
                released.set()
        await async_until(lambda: self.control.watchdog._iteration is None)


@pytest.fixture
async def leader(tmp_path):
    node = Node(tmp_path)
    await node.control.start()
    members = {name: member(name) for name in "abcd"}
    node.set_state(leader_id="a", members=members)
    yield node
    await node.control.stop()


@pytest.mark.parametrize("method", ["receive", "tick"])
async def test_a_hang_is_reported_from_the_second_heartbeat(leader, method):
    async with leader.hung(method):
        assert [leader.heartbeat() for _ in range(3)] == ["", "bc", "bc"]
    assert not leader.heartbeat()


async def test_a_thread_that_was_recently_slow_is_not_reported_again(leader):
    for expected in ("bc", ""):
        async with leader.hung():
            assert [leader.heartbeat() for _ in range(2)] == ["", expected]
        leader.heartbeat()


async def test_a_stall_of_the_whole_process_is_not_reported(leader):
    async with leader.hung():
        assert not any(leader.heartbeat(is_late=late) for late in (False, True, False))


async def test_no_report_from_a_follower(leader):
    leader.set_state(leader_id="b")
    async with leader.hung():
        assert not any(leader.heartbeat() for _ in range(3))


async def test_a_full_disk_is_reported_at_once(leader):
    leader.set_state(leader_id=None, is_writable=False)
    assert leader.heartbeat() == "bc"
