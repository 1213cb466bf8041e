"""Consumer groups with random ids neither block other topics nor fill a node permanently."""

from unittest.mock import Mock

import pytest

from sprawl.broker.groups.expiry import GroupExpiry
from sprawl.clock import SECOND_NS
from sprawl.delivery.groups import offsets
from sprawl.delivery.groups.offsets import Commit, Groups
from sprawl.delivery.state.records import Records
from sprawl.errors import RateLimited
from sprawl.limits import GROUP_ABANDONED_S
from tests.support.fakes.group_log import Log


class Node:
    """The groups of a node with a manual clock, which advances with every commit."""

    def __init__(self):
        self.now_ns, self.downtime_ns, self.log = 0, 0, Log()
        records = Records(self.log, has_disk=True, now_ns=int)
        self.groups = Groups({}, records, self.log, now_ns=lambda: self.now_ns)
        engine = Mock(kept_until=lambda _, until_ns: until_ns + self.downtime_ns)
        self.expire = GroupExpiry(engine, self.groups, lambda: self.now_ns).expire

    def commit(self, group, topic, partitions=1, metadata=""):
        self.now_ns += 1
        commits = dict.fromkeys(range(partitions), Commit(0, metadata))
        self.groups.store_offsets(group, topic, commits)


@pytest.mark.parametrize(
    ("limit", "value"),
    [("GROUPS_MAX", 50), ("GROUP_OFFSETS_MAX", 100), ("GROUP_COMMIT_METADATA_BYTES_MAX", 300)],
)
def test_a_topic_that_reaches_a_limit_does_not_block_other_topics(monkeypatch, limit, value):
    monkeypatch.setattr(offsets, limit, value)
    node = Node()
    for number in range(50):
        node.commit(f"random-{number}", "clicks", 2, "abc")
    with pytest.raises(RateLimited, match=f"topic clicks has {value}"):
        node.commit("random-50", "clicks", 2, "abc")
    node.commit("random-0", "clicks", 2, "abc")
    node.groups.require_capacity("billing")
    node.commit("billing", "orders", 2, "abc")
    for groups in (node.groups, node.log.open()):
        usages = groups.groups_usage(), groups.offsets_usage(), groups.metadata_usage()
        assert (value * 51 // 50, f"topic clicks, with {value}") in usages
    for number in range(2):
        node.groups.delete(f"random-{number}")
    node.commit("random-50", "clicks", 2, "abc")


async def test_the_oldest_abandoned_groups_of_a_large_topic_expire_near_the_limit(monkeypatch):
    monkeypatch.setattr(offsets, "GROUPS_MAX", 200)
    node = Node()
    node.commit("monthly", "orders")
    node.groups.put("defined", ["clicks"], [], None)
    node.commit("defined", "clicks")
    for number in range(187):
        node.commit(f"random-{number}", "clicks")
    node.now_ns += GROUP_ABANDONED_S * SECOND_NS
    assert await node.expire() == 0
    node.commit("random-0", "clicks")
    node.commit("new", "clicks")
    node.downtime_ns = SECOND_NS
    assert await node.expire() == 0
    node.downtime_ns, before = 0, node.groups.names()
    assert await node.expire() == 10
    assert before - node.log.open().names() == {f"random-{number}" for number in range(1, 11)}
