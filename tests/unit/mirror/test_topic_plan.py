"""The copier changes a topic's configs only to values that every source broker reports."""

from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from unittest.mock import AsyncMock, patch

import pytest

from sprawl.errors import Unavailable
from sprawl.mirror.copier import Copier
from sprawl.mirror.kafka_cluster import Identity, Topic
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.target import Target
from sprawl.mirror.topic_plan import TopicPlan, plan_topics
from sprawl.testing import Node
from tests.unit.mirror.fake_broker import FakeCluster, fake_cluster

pytestmark = pytest.mark.medium

HOUR_MS: Final = "3600000"
WEEK_MS: Final = "604800000"


@dataclass
class Sides:
    source: FakeCluster
    target: Target

    async def copy(self) -> TopicPlan:
        """Plan the source's only topic from its first broker, and apply the plan."""
        client = self.source.client
        client.client.change_broker()
        client.client.brokers = {}
        (plan,) = await plan_topics(client, self.target, await client.list_topics(Selection()))
        if plan.settings:
            plan.existing = await self.target.put_topic(plan.topic.name, plan.settings)
        return plan


def age_limit_s(plan: TopicPlan) -> int:
    assert plan.existing is not None
    return int(plan.existing.config["retention"]["age_s"])


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("target")) as started:
        yield started


@pytest.fixture
async def sides(node: Node, tmp_path: Path) -> AsyncIterator[Sides]:
    async with fake_cluster(3) as source, aclosing(Target((node.url,))) as target:
        source.topics = {tmp_path.name: 0}
        await target.connect()
        yield Sides(source, target)


async def test_a_stale_broker_does_not_shorten_the_retention(sides: Sides) -> None:
    source, stale = sides.source, sides.source.brokers[0]
    source.configs["retention.ms"] = WEEK_MS
    assert age_limit_s(await sides.copy()) == 604_800
    stale.freeze()
    stale.stale.configs |= {"retention.ms": HOUR_MS, "cleanup.policy": "compact"}
    plan = await sides.copy()
    assert (plan.settings, plan.error, age_limit_s(plan)) == (None, None, 604_800)
    assert "one has stale metadata" in plan.warnings[-1]

    stale.stale, source.configs["retention.ms"] = None, HOUR_MS
    assert age_limit_s(await sides.copy()) == 3_600


async def test_a_topic_is_not_created_with_a_stale_limit(sides: Sides) -> None:
    source, stale = sides.source, sides.source.brokers[0]
    source.configs["retention.ms"] = HOUR_MS
    stale.freeze()
    source.configs["retention.ms"] = WEEK_MS
    plan = await sides.copy()
    assert plan.existing is None and "differ in retention.ms" in str(plan.error)
    stale.stale = None
    assert age_limit_s(await sides.copy()) == 604_800


async def test_different_broker_defaults_keep_the_longest_and_block_no_other_change(
    sides: Sides,
) -> None:
    for broker, limit in zip(sides.source.brokers, (HOUR_MS, WEEK_MS, HOUR_MS), strict=True):
        broker.defaults["retention.ms"] = limit
    assert age_limit_s(await sides.copy()) == 604_800
    sides.source.configs["retention.bytes"] = "1000000"
    plan = await sides.copy()
    assert plan.existing and plan.existing.config["retention"]["bytes"] == 1_000_000
    assert age_limit_s(plan) == 604_800
    assert plan.warnings == ["the source's brokers have different defaults for retention.ms"]
    assert (await sides.copy()).settings is None


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_a_deferred_config_fails_the_comparison_and_blocks_no_new_partition(
    sides: Sides, is_reachable: bool
) -> None:
    source, lagging = sides.source, sides.source.brokers[2]
    source.configs["retention.ms"] = HOUR_MS
    name = (await sides.copy()).topic.name
    sync = Copier(source.client, sides.target, Selection(), print).topics

    async def compare() -> tuple[int, int]:
        # Without offsets, no transfer starts.
        offsets = {Partition(name, number): "no leader" for number in range(2)}
        with patch.object(source.client, "list_offsets", return_value=offsets):
            await sync.sync()
        copy = await sides.target.find_topic(name)
        assert copy is not None
        return len(copy.partitions), copy.config["retention"]["age_s"]

    assert (await compare(), sync.comparison.error) == ((1, 3_600), None)
    lagging.freeze()
    source.configs["retention.ms"], source.partitions_count = WEEK_MS, 2
    admin = source.client.client
    ask_all = admin.ask_all if is_reachable else AsyncMock(side_effect=Unavailable("timed out"))
    with patch.object(admin, "ask_all", ask_all):
        assert await compare() == (2, 3_600)
    assert f"topic {name}: its config changes are not copied yet" in str(sync.comparison.error)
    lagging.stale = None
    assert (await compare(), sync.comparison.error) == ((2, 604_800), None)


async def test_a_hung_broker_delays_the_comparison_of_many_topics_once() -> None:
    topics = [Topic(f"t{number}", Identity("east", "")) for number in range(500)]
    async with fake_cluster() as source:
        with patch.object(
            source.client.client, "ask_all", side_effect=Unavailable("timed out")
        ) as ask_all:
            compared = await source.client.compare_configs(topics)
    assert compared == {one.name: "cannot read its configs: timed out" for one in topics}
    assert ask_all.call_count == 1
