"""The node-wide limits of consumer groups."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from sprawl import limits
from sprawl.delivery.groups import offsets as groups_module
from sprawl.delivery.groups.memberships import Member
from sprawl.errors import RateLimited
from sprawl.kafka.groups import coordinator as coordinator_module
from sprawl.kafka.groups.classic_group import Join
from sprawl.kafka.rejection import Rejected
from tests.support.fakes.group_log import Log


async def test_one_owner_cannot_use_up_the_memory_for_members(monkeypatch):
    monkeypatch.setattr(limits, "GROUP_INITIAL_DELAY_S", 0)
    size = limits.GROUPS_RESERVE_BYTES + 3 * limits.MIB
    monkeypatch.setattr(coordinator_module, "GROUPS_STATE_BYTES_MAX", size)
    node = Mock(groups=Log().open(), peers=None, disk_waits=AsyncMock())
    coordinator = coordinator_module.GroupCoordinator(node)
    protocols = {"p": bytes(limits.MIB)}
    member = Member(member_id="", session_timeout_s=60, rebalance_timeout_s=60, protocols=protocols)
    request = Join(member, "connect")
    await asyncio.gather(*(coordinator.join(name, request, "greedy") for name in "ab"))
    with pytest.raises(Rejected, match="memory for group members"):
        await coordinator.join("c", request, "greedy")
    assert not (await coordinator.join("d", request, "modest")).error
    for name in "ab":
        coordinator.unload(name)
    assert not (await coordinator.join("c", request, "greedy")).error


def test_commits_cannot_exceed_the_limits_on_groups_and_their_topics(monkeypatch):
    monkeypatch.setattr(groups_module, "GROUPS_MAX", 2)
    monkeypatch.setattr(groups_module, "SUBSCRIPTION_TOPICS_MAX", 2)
    groups = Log().open()
    for place in (("a", "t", 0), ("a", "u", 0), ("a", "u", 1), ("b", "t", 0)):
        groups.reset_offset(place, 0)
    for place, message in ((("a", "v", 0), "2 topics"), (("c", "t", 0), "2 consumer groups")):
        with pytest.raises(RateLimited, match=message):
            groups.reset_offset(place, 0)
