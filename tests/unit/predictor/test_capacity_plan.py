"""The CPU and disk models, and the advice that follows from them."""

import pytest

from sprawl.limits import CAPACITY_TOPICS_MAX
from sprawl.predictor.capacity.cpu import CpuModel, CpuSample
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


def estimate(*sample):
    model = CpuModel()
    model.add(CpuSample(0.01, 0.008, 0, 0))
    return [model.add(CpuSample(*sample)) for _ in range(60)][-1], model.is_load_too_light


@pytest.mark.parametrize(
    ("sample", "measured", "factor"),
    [
        ((0.33, 0.177, 583, 1_058), 0.055, 2),
        ((0.56, 0.468, 545, 1_103), 0.34, 1.3),
        ((0.95, 0.892, 414, 9_164), 1, 1.1),
        # On a busy host.
        ((0.18, 0.036, 17, 18), 0.049, 2),
        ((0.87, 0.088, 110, 515), 0.36, 1.3),
        ((0.98, 0.141, 33, 1_602), 1, 1.1),
    ],
)
def test_saturation_of_recorded_loads(sample, measured, factor):
    saturation, is_too_light = estimate(*sample)
    assert measured / factor < saturation < measured * factor
    assert not is_too_light


def test_reads_between_rare_commits_are_counted_as_load():
    assert estimate(1, 0.25, 2, 5) == (pytest.approx(1, abs=0.01), False)


def test_idle_cpu_is_not_counted_as_load():
    assert estimate(0.06, 0.008, 0, 0) == (0, True)


@pytest.mark.parametrize("sample", [(0.05, 0.04, 4, 6), (0.1, 0.02, 12, 12), (0.04, 0.04, 90, 90)])
def test_a_light_load_gives_no_limit(sample):
    assert estimate(*sample)[1]


def test_a_light_load_is_extrapolated_only_with_a_forecast_peak():
    light = plan([node(3, is_too_light=True)], growth=100)
    assert (light.recommended_nodes(), light.advice()) == (1, [])
    assert next(light.outlooks(light.reports[0])).full_in_s is None
    assert plan([node(3, is_too_light=True, forecast=(50,))], growth=2).recommended_nodes() == 4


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


async def test_a_burst_between_rare_readings_is_not_a_warning(storage):
    await storage.write(10, t=30_000_000)
    await storage.write(60, step_s=60)
    assert storage.monitor.disk_warning_s is None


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
