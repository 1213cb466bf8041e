"""Idle watches of remote partitions are renewed rarely, and never expire while they are needed."""

import asyncio
from unittest.mock import Mock

import pytest

from sprawl.cluster.reads.messages import Offsets, Result, Target
from sprawl.cluster.reads.watermarks import Notifier, Watermarks

OFFSETS = Offsets(1, 0, 0, 0, 0, 0, 0, 0)


class Leader:
    """Stands in for ``Partitions``, and records the requested leases."""

    def __init__(self, monkeypatch, count):
        self.keys = [(topic, 0) for topic in range(count)]
        self.native = Mock(renew_watches=lambda: self.keys, apply=lambda *_: None)
        self.now_s, self.expiry_by_key, self.requested_count = 0, {}, 0
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: self.now_s)
        self.watermarks = Watermarks(self, Mock(), asyncio.create_task, Mock())

    def route(self, targets):
        return {"leader": list(targets)}

    async def read(self, _node_id, targets, watch_s):
        self.requested_count += len(targets)
        self.expiry_by_key |= {target.key: self.now_s + watch_s for target in targets}
        return [Result(OFFSETS)] * len(targets)

    async def run(self, seconds, topology=0):
        """Return the number of watches that were requested."""
        before = self.requested_count
        for _ in range(seconds):
            self.now_s += 1
            self.watermarks.renew(topology)
            await asyncio.sleep(0)
            assert all(self.expiry_by_key[key] > self.now_s + 2 for key in self.keys)
        return self.requested_count - before


@pytest.mark.parametrize(("count", "renewals"), [(10, 60), (500, 4)])
async def test_renewals_per_minute(monkeypatch, count, renewals):
    leader = Leader(monkeypatch, count)
    await leader.run(5)
    assert await leader.run(60) == renewals * count


async def test_changes_do_not_wait_for_the_next_renewal(monkeypatch):
    leader = Leader(monkeypatch, 500)
    await leader.run(5)
    leader.keys[0] = (999, 0)
    assert await leader.run(1) == 1
    leader.native.wake.assert_called_once_with((0, 0))
    assert await leader.run(1, topology=1) == 500


async def test_a_notification_without_credit_is_sent_again():
    partitions, listener, send = Mock(), Mock(), Mock(side_effect=[False, True])
    partitions.local.offsets.return_value = OFFSETS
    notifier = Notifier(partitions, listener, send)
    notifier.watch("peer", [Target((1, 0))], 60)
    _, on_change = listener.watch.call_args.args
    on_change()
    for _ in range(4):
        await asyncio.sleep(0)
        notifier.resend()
    assert send.call_count == 2
