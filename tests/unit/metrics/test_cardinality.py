"""The number of series is bounded, and what exceeds the bound is still counted."""

import pytest

from sprawl._native import Engine
from sprawl.delivery.subscriptions.metric_series import Backlog, SubscriptionSeries
from sprawl.limits import SUBSCRIPTION_SERIES_MAX
from sprawl.metrics.labeled import OTHER
from sprawl.system.clock import SECOND_NS

NOW = 1_800_000_000 * SECOND_NS
MINUTE = 60 * SECOND_NS


@pytest.fixture
def engine():
    return Engine(
        memory_bytes_max=64 << 20,
        chunk_bytes=1 << 20,
        dedup_keys_max=16,
        topics_max=200_000,
        seed=1,
        node_id="n",
        auto_create=True,
    )


def publish(engine, topics):
    for topic in topics:
        engine.publish_json(topic, b'{"payload":"abc"}', NOW)
        engine.end_tick(NOW)


def scrape(engine, minute):
    rows = engine.activity.topic_traffic(NOW + minute * MINUTE)
    assert all(size == 3 * count for _, count, size in rows)
    assert len({name for name, *_ in rows}) == len(rows) <= 501
    return {name: count for name, count, _ in rows}


def test_busy_topic_gets_a_series_and_no_count_moves(engine):
    publish(engine, (f"t{number}" for number in range(5_000)))
    publish(engine, ["busy"] * 100)
    before = scrape(engine, 0)
    assert (sum(before.values()), before[None]) == (5_100, 4_600)
    assert scrape(engine, 1) == before
    publish(engine, ["busy", "busy", "t0", "t499", "t4000"])
    after = scrape(engine, 1)
    assert after.keys() - before.keys() == {"busy"}
    increases = {name: count - before.get(name, 0) for name, count in after.items()}
    assert {name: more for name, more in increases.items() if more} == {"busy": 2, "t0": 1, None: 2}


def test_recreated_topic_keeps_its_series_and_a_deleted_one_loses_it(engine):
    publish(engine, ["again", "gone"])
    for name in ("again", "gone"):
        engine.topics.delete(name, NOW)
    publish(engine, ["again"])
    first, *_, last = (scrape(engine, minute) for minute in range(4))
    assert (first, last) == ({"again": 2, "gone": 1, None: 0}, {"again": 2, None: 0})


def test_overdue_subscription_gets_a_series_and_backlogs_always_add_up():
    series = SubscriptionSeries()
    due = {f"s{number}": NOW for number in range(600)} | {"stuck": NOW - 5 * MINUTE}
    for expected in (OTHER, "stuck", "stuck"):
        for name, due_ns in due.items():
            series.measure(name, ("t",), Backlog(2, 1, due_ns))
        series.finish_pass(NOW)
        rows = series.values(NOW, lambda *_: True)
        assert len(rows) <= SUBSCRIPTION_SERIES_MAX + 1
        assert sum(row.backlog for row in rows.values()) == 2 * len(due)
        ages = {name: row.oldest_age_s for name, row in rows.items() if row.oldest_age_s}
        assert ages == {expected: 300}
