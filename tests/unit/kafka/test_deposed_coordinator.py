"""A coordinator that has lost a group's slot hands out no assignment."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from sprawl import limits
from sprawl.delivery.groups.memberships import Member
from sprawl.kafka.groups.classic_group import Join
from sprawl.kafka.groups.coordinator import GroupCoordinator
from sprawl.kafka.groups.members import Identity
from sprawl.kafka.rejection import Rejected
from tests.support.fakes.group_log import Log


async def test_a_reply_is_withheld_if_the_slot_is_lost_before_its_task_resumes(monkeypatch):
    monkeypatch.setattr(limits, "GROUP_INITIAL_DELAY_S", 0)
    node = Mock(groups=Log().open(), peers=None, disk_waits=AsyncMock())
    coordinator = GroupCoordinator(node)
    member = Member(
        member_id="", session_timeout_s=60, rebalance_timeout_s=60, protocols={"range": b""}
    )
    joins = (coordinator.join("g", Join(member, "consumer")) for _ in range(2))
    leader, follower = await asyncio.gather(*joins)

    def sync(reply):
        identity = Identity(reply.member_id, None, reply.generation)
        return coordinator.sync("g", identity, (None, None), {follower.member_id: b"all"})

    waiting = asyncio.create_task(sync(follower))
    await asyncio.sleep(0)
    await sync(leader)
    node.delivery.serves.return_value = False
    coordinator.unload("g")
    with pytest.raises(Rejected):
        await waiting
