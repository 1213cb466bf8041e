"""The CPU and disk models, and the advice that follows from them."""

import random

import pytest

from sprawl.limits import CAPACITY_TOPICS_MAX
from sprawl.predictor.capacity.cpu import Commit, FixedCost, fit_fixed_cost
from sprawl.predictor.capacity.disk import time_to_full_s
from sprawl.predictor.capacity.plan import Plan
from sprawl.predictor.capacity.report import DiskUsage, NodeReport, TopicLoad, Usage
from tests.support.fakes.capacity import FakeStorage
from tests.support.fakes.clock import ManualClock

HALF_FULL = DiskUsage(used_bytes=500, limit_bytes=1_000)


def node(percent, topics=(), disk=None, **fields):
    usage = Usage(percent=percent, low=0, high=100, threshold=80, **{"sustained": percent} | fields)
    return NodeReport(
        node_id="n", observed_s=600, message_rate=1, usage={"cpu": usage}, topics=topics, disk=disk
    )


def plan(reports, **options):
    return Plan(reports, len(reports), min(len(reports), 3), **options)


@pytest.fixture
def storage():
    return FakeStorage(ManualClock(1_800_000_000 * 10**9))


def test_the_fixed_cost_of_commits_is_not_counted_as_load():
    sizes = random.Random(1).choices(range(1, 6), k=500)
    cost, _ = fit_fixed_cost([Commit(size, 200e-6 + 20e-6 * size) for size in sizes])
    assert cost.cpu_s == pytest.approx(200e-6)
    assert cost.saturation(78, 0.78, commits=3_000, requests=9_000) == pytest.approx(23.6, abs=0.1)
    assert cost.saturation(100, 1, commits=1_000, requests=40_000) == 100


def test_reads_between_rare_commits_are_counted_as_load():
    cost, _ = fit_fixed_cost([Commit(size, 0.1) for size in range(100)])
    assert cost.saturation(100, 1, commits=10, requests=20) > 98


@pytest.mark.parametrize("commits", [[], [Commit(1, 1e-4)] * 100, [Commit(1, 0)] * 100])
def test_no_fixed_cost_is_assumed_without_evidence(commits):
    assert fit_fixed_cost(commits)[0] == FixedCost()


@pytest.mark.parametrize(
    ("fields", "growth", "expected_s"),
    [
        ({}, 1, 500),
        ({}, 4, 125),
        ({"overhead": 2}, 1, 250),
        ({"bytes_max": 900}, 4, None),
        ({"bytes_max": 1_100}, 1, 500),
        ({"age_s_max": 900}, 1, None),
        ({"age_s_max": 1_100}, 1, 500),
        ({"age_s_max": 500}, 3, 250),
        ({"discards_old": True}, 1, None),
    ],
)
def test_time_to_full_follows_retention(fields, growth, expected_s):
    topic = TopicLoad(name="t", stored_bytes=500, oldest_s=500, inflow_bytes_per_s=1, **fields)
    assert time_to_full_s(HALF_FULL, [topic], growth) == (
        expected_s and pytest.approx(expected_s, rel=0.01)
    )


def test_a_working_cloud_tier_keeps_the_disk_from_filling():
    disk = DiskUsage(used_bytes=500, limit_bytes=1_000, is_offloaded=True)
    assert time_to_full_s(disk, [TopicLoad(name="t", inflow_bytes_per_s=1)]) is None


@pytest.mark.parametrize("count", [1, 2 * CAPACITY_TOPICS_MAX])
async def test_steady_growth_is_a_warning_for_any_number_of_topics(storage, count):
    await storage.write(100)
    await storage.write(100, **{f"t{at}": 1_000_000 // count for at in range(count)})
    assert storage.monitor.disk_warning_s == pytest.approx(900, rel=0.01)


@pytest.mark.parametrize("retention", [{"age_s": 800}, {"bytes": 8e8}, {"count": 8e5}])
async def test_a_limit_counts_before_it_is_reached(storage, retention):
    storage.retention = retention
    await storage.write(100, t=1_000_000)
    assert storage.monitor.disk_full_in_s is None


async def test_a_burst_is_not_a_warning(storage):
    await storage.write(30, t=10_000_000)
    await storage.write(60)
    assert storage.monitor.disk_warning_s is None


@pytest.mark.parametrize(
    ("reports", "options", "expected"),
    [
        ([node(50)] * 3, {}, 3),
        ([node(50)] * 3, {"growth": 3}, 6),
        ([node(100)] * 3, {}, 4),
        ([node(100)], {}, 4),
        ([node(100)] * 3, {"is_stable": False}, 3),
        ([node(100, sustained=None)] * 3, {}, 3),
        ([node(10, forecast=(10, 95))] * 3, {}, 4),
        ([node(5)] * 5, {}, 5),
        ([node(5, may_scale_down=True)] * 5, {}, 4),
        ([node(5, may_scale_down=True)] * 3, {}, 3),
        ([node(5, disk=DiskUsage(used_bytes=7, limit_bytes=10), may_scale_down=True)] * 4, {}, 4),
    ],
)
def test_node_count(reports, options, expected):
    assert plan(reports, **options).recommended_nodes() == expected


@pytest.mark.parametrize(
    ("partitions", "share", "action"),
    [(1, 1, "add_partitions"), (12, 0.9, "spread_keys"), (12, 0.1, "rebalance")],
)
def test_one_overloaded_node_does_not_add_another(partitions, share, action):
    topic = TopicLoad(
        name="t", partitions=partitions, active_partitions=partitions, work=1, partition_work=share
    )
    advice = plan([node(100, (topic,)), node(30), node(30)]).advice()
    assert [one.action for one in advice] == [action]


@pytest.mark.parametrize(("is_compacted", "action"), [(False, "set_retention"), (True, "add_disk")])
def test_retention_is_not_advised_for_a_compacted_topic(is_compacted, action):
    topic = TopicLoad(name="t", inflow_bytes_per_s=1e6, is_compacted=is_compacted)
    advice = plan([node(1, (topic,), DiskUsage(used_bytes=0, limit_bytes=1e9))]).advice()
    assert [one.action for one in advice] == [action]
