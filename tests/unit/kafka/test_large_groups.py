"""A large group batches its snapshots, and a request's work does not grow with the group."""

import asyncio
import cProfile
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from sprawl import limits
from sprawl.delivery.groups.memberships import Member
from sprawl.errors import Unavailable
from sprawl.kafka.groups import coordinator as coordinator_module
from sprawl.kafka.groups.classic_group import Join
from sprawl.kafka.groups.consumer_group import Heartbeat
from sprawl.kafka.groups.members import Identity
from sprawl.kafka.rejection import Rejected
from tests.support.fakes.group_log import Log

LARGE = limits.GROUP_BATCHING_MEMBERS_MIN


def member(member_id="", **fields):
    return Member(
        member_id=member_id,
        session_timeout_s=60,
        rebalance_timeout_s=60,
        topics=frozenset("t"),
        **fields,
    )


class Harness:
    """A coordinator whose time passes only in ``finish``."""

    def __init__(self):
        self.log, self.now_s = Log(), 0
        self.coordinator = coordinator_module.GroupCoordinator(
            SimpleNamespace(
                groups=self.log.open(),
                peers=None,
                disk_waits=AsyncMock(),
                delivery=SimpleNamespace(serves=bool),
                engine=SimpleNamespace(
                    mark=int,
                    topic_id_and_partitions=lambda _: (1, 64),
                    settled=SimpleNamespace(has_acknowledged_topic=lambda _: False),
                ),
            )
        )
        self.coordinator._loop = SimpleNamespace(
            time=lambda: self.now_s, call_later=self._set_timer, create_future=asyncio.Future
        )

    def _set_timer(self, delay_s, callback, group):
        self.timer = self.now_s + delay_s, callback, group
        return SimpleNamespace(cancel=lambda: None)

    async def finish(self, requests):
        results = asyncio.gather(*requests)
        while not await is_done(results):
            self.now_s, callback, group = self.timer
            callback(group)
        return results.result()

    def stored(self):
        return self.log.open().memberships.stored("g")

    async def join_consumer(self, name):
        reply = self.coordinator.consumer_heartbeat("g", Heartbeat(member(str(name)), set()), "")
        await self.coordinator.wait_saved("g")
        return reply

    async def join_classic(self, instance_id):
        joining = member(instance_id=instance_id, protocols={"range": b""})
        reply = await self.coordinator.join("g", Join(joining, "consumer"))
        identity = Identity(reply.member_id, instance_id, reply.generation)
        await self.coordinator.sync("g", identity, (None, None), {})
        self.coordinator.heartbeat("g", identity)
        return identity

    async def restart_consumer(self, count):
        for _ in range(2):
            await self.finish(map(self.join_consumer, range(count)))
            for number in range(count):
                self.coordinator.consumer_leave("g", Identity(str(number)))

    async def restart_classic(self, count):
        for _ in range(2):
            for identity in await self.finish(map(self.join_classic, [None] * count)):
                self.coordinator.leave("g", identity)

    async def restart_static(self, count):
        for _ in range(2):
            await self.finish(self.join_classic(str(number)) for number in range(count))


async def is_done(future):
    for _ in range(10):
        await asyncio.sleep(0)
    return future.done()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["consumer", "classic", "static"])
async def test_the_work_of_a_restart_is_linear(kind):
    calls = []
    for count in (100, 400):
        with cProfile.Profile() as profile:
            await getattr(Harness(), f"restart_{kind}")(count)
        calls.append(sum(one.callcount for one in profile.getstats()) / count)
    assert calls[1] < 1.2 * calls[0]


async def test_a_join_waits_for_a_snapshot_that_has_its_target():
    h = Harness()
    await h.finish(map(h.join_consumer, range(LARGE)))
    join = asyncio.create_task(h.join_consumer("last"))
    assert not await is_done(join)
    assert len(h.stored().members) == LARGE
    [reply] = await h.finish([join])
    assert h.stored().generation >= reply.epoch
    assert h.stored().members[LARGE].target
    assert reply.interval_s == limits.GROUP_RECONCILING_HEARTBEAT_S
    assert h.now_s < 1


async def test_a_restarted_static_member_waits_for_its_snapshot():
    h = Harness()
    await h.restart_static(LARGE)
    join = asyncio.create_task(h.join_classic("0"))
    assert not await is_done(join)
    [identity] = await h.finish([join])
    assert identity.member_id in {one.member_id for one in h.stored().members}


@pytest.mark.parametrize("is_slot_lost", [True, False], ids=["slot lost", "write rejected"])
async def test_a_change_that_is_not_stored_is_not_acknowledged(is_slot_lost):
    h = Harness()
    await h.finish(map(h.join_consumer, range(LARGE)))
    join = asyncio.create_task(h.join_consumer("last"))
    assert not await is_done(join)
    if is_slot_lost:
        h.coordinator.unload("g")
    else:
        h.log.record_subscriptions = Mock(side_effect=Unavailable("no leader"))
    with pytest.raises(Rejected, match="not_coordinator"):
        await h.finish([join])
    assert h.coordinator.consumer_member("g", "last") is None
