"""Consumer groups with random ids neither block other topics nor fill a node permanently."""

from unittest.mock import Mock

import pytest

from sprawl.broker.groups import expiry as expiry_module
from sprawl.broker.groups.expiry import GroupExpiry
from sprawl.delivery.groups import offsets, table
from sprawl.delivery.groups.configs import GroupConfig
from sprawl.delivery.groups.memberships import Member, Membership
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.delivery.groups.offsets import Commit
from sprawl.errors import RateLimited
from sprawl.limits import GROUP_ABANDONED_S, GROUP_EXPIRY_GRACE_S
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.group_log import Log


class Node:
    """The groups of a node with a manual clock, which advances with every commit."""

    def __init__(self):
        self.now_ns, self.downtime_ns, self.log = 0, 0, Log()
        self.subscriptions = set()
        self.restart()

    def restart(self):
        self.groups = self.log.open(lambda: self.now_ns)
        engine = Mock(clock=Mock(kept_until=lambda _, until_ns: until_ns + self.downtime_ns))
        keeps_messages = {"jobs", "mails"}.__contains__
        expiry = GroupExpiry(
            engine, self.groups, self.subscriptions, keeps_messages, lambda: self.now_ns
        )
        self.expire, self.expire_offsets = expiry.expire, expiry.expire_offsets

    def commit(self, group, topic, partitions=1, metadata=""):
        self.now_ns += 1
        commits = dict.fromkeys(range(partitions), Commit(0, metadata))
        self.groups.offsets.store(group, {topic: commits})


@pytest.mark.parametrize(
    ("limit", "value"),
    [("GROUPS_MAX", 50), ("GROUP_OFFSETS_MAX", 100), ("GROUP_COMMIT_METADATA_BYTES_MAX", 300)],
)
def test_a_topic_that_reaches_a_limit_does_not_block_other_topics(monkeypatch, limit, value):
    monkeypatch.setattr(offsets, limit, value)
    monkeypatch.setattr(table, limit, value, raising=False)
    node = Node()
    for number in range(50):
        node.commit(f"random-{number}", "clicks", 2, "abc")
    with pytest.raises(RateLimited, match=f"topic clicks has {value}"):
        node.commit("random-50", "clicks", 2, "abc")
    node.commit("random-0", "clicks", 2, "abc")
    node.groups.require_capacity("billing")
    node.commit("billing", "orders", 2, "abc")
    for groups in (node.groups, node.log.open()):
        usages = groups.groups_usage(), groups.offsets.usage(), groups.offsets.metadata_usage()
        assert (value * 51 // 50, f"topic clicks, with {value}") in usages
    for number in range(2):
        node.groups.delete(f"random-{number}")
    node.commit("random-50", "clicks", 2, "abc")


async def test_the_oldest_abandoned_groups_of_a_large_topic_expire_near_the_limit(monkeypatch):
    monkeypatch.setattr(offsets, "GROUPS_MAX", 200)
    node = Node()
    node.commit("monthly", "orders")
    node.groups.definitions.put("defined", ["clicks"], [], None)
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


MEMBER = Member(member_id="m", session_timeout_s=45, rebalance_timeout_s=300)


@pytest.fixture
def full_node(monkeypatch):
    """Return a node that is full with one group, whose last commit is seven days old."""
    monkeypatch.setattr(offsets, "GROUPS_MAX", 1)
    node = Node()
    node.commit("quiet", "clicks")
    node.now_ns += GROUP_ABANDONED_S * SECOND_NS
    return node


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_group_is_kept_for_seven_days_after_its_last_member_left(full_node, restarts):
    full_node.groups.memberships.save(Membership("quiet", "Empty", 2))
    if restarts:
        full_node.restart()
    full_node.now_ns += GROUP_ABANDONED_S * SECOND_NS - 1
    assert await full_node.expire() == 0
    full_node.now_ns += 1
    assert await full_node.expire() == 1


async def test_members_have_time_to_rejoin_a_new_coordinator(full_node):
    full_node.restart()
    full_node.now_ns += GROUP_EXPIRY_GRACE_S * SECOND_NS - 1
    assert await full_node.expire() == 0
    full_node.now_ns += 1
    assert await full_node.expire() == 1


async def test_a_node_without_a_kafka_listener_keeps_a_group_with_stored_members(full_node):
    full_node.groups.memberships.save(Membership("quiet", "Stable", 1, members=(MEMBER,)))
    full_node.now_ns += GROUP_ABANDONED_S * SECOND_NS
    assert await full_node.expire() == 0


async def test_a_group_is_kept_while_http_consumers_share_its_subscription(full_node):
    full_node.subscriptions.add(group_subscription_name("quiet"))
    assert await full_node.expire() == 0
    full_node.subscriptions.clear()
    assert await full_node.expire() == 1


async def topics_after(node, days, name="billing"):
    """Let time pass, expire offsets, and return the topics in which the group still has some."""
    node.now_ns += days * 86_400 * SECOND_NS
    await node.expire_offsets()
    return node.groups.offsets.topics(name)


async def test_only_offsets_that_keep_messages_expire_seven_days_after_their_last_commit():
    node = Node()
    for topic in ("jobs", "mails", "clicks"):
        node.commit("billing", topic, 2)
    assert await topics_after(node, 6) == {"jobs", "mails", "clicks"}
    node.commit("billing", "mails")
    node.downtime_ns = SECOND_NS
    assert await topics_after(node, 1) == {"jobs", "mails", "clicks"}
    assert await topics_after(node, 1) == {"mails", "clicks"}
    node.restart()
    assert (node.groups.names_in_topic("jobs"), node.groups.names_in_topic("mails")) == (
        [],
        ["billing"],
    )


async def test_offsets_in_a_subscribed_topic_expire_seven_days_after_the_group_became_empty():
    node = Node()
    node.commit("billing", "jobs")
    node.commit("billing", "mails")
    member = Member(
        member_id="a", session_timeout_s=1, rebalance_timeout_s=1, topics=frozenset({"jobs"})
    )
    node.groups.memberships.save(Membership("billing", "Stable", 1, "consumer", members=(member,)))
    assert await topics_after(node, 30) == {"jobs"}
    node.groups.memberships.save(Membership("billing", "Empty", 2, "consumer"))
    assert await topics_after(node, 6) == {"jobs"}
    assert await topics_after(node, 1) == set()


async def test_neither_a_config_nor_a_definition_keeps_offsets_that_keep_messages():
    node = Node()
    node.groups.configure("billing", GroupConfig(session_timeout_ms=9_000))
    node.groups.definitions.put("reports", [], ["a"], None)
    for name in ("billing", "reports"):
        node.commit(name, "jobs")
        node.commit(name, "clicks")
    assert await topics_after(node, 6) == {"jobs", "clicks"}
    assert await topics_after(node, 1) == await topics_after(node, 0, "reports") == {"clicks"}
    assert node.groups.exists("reports")


async def test_each_round_checks_the_offsets_of_a_bounded_number_of_groups(monkeypatch):
    monkeypatch.setattr(expiry_module, "_GROUPS_PER_ROUND", 2)
    node = Node()
    for name, topic in (("a", "clicks"), ("b", "clicks"), ("c", "jobs")):
        node.commit(name, topic)
    assert await topics_after(node, 8, "c") == {"jobs"}
    assert await topics_after(node, 0, "c") == set()


async def test_an_owner_is_kept_only_while_its_group_has_offsets():
    node = Node()
    node.commit("billing", "orders")
    node.groups.memberships.set_owner("billing", "app")
    node.now_ns += 2 * GROUP_ABANDONED_S * SECOND_NS
    await node.expire_offsets()
    node.restart()
    assert node.groups.memberships.stored("billing").owner_credential == "app"
    node.groups.offsets.delete_in("billing", "orders")
    node.now_ns += 2 * GROUP_ABANDONED_S * SECOND_NS
    await node.expire_offsets()
    assert not node.groups.exists("billing") and not node.log.records
