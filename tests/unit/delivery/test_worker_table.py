"""The bounds of the worker table."""

from sprawl.delivery.subscriptions import workers
from tests.support.fakes.delivery import DeliveryHarness


def subscriptions(*names):
    harness = DeliveryHarness()
    for name in names:
        harness.put(name)
    return harness.all.workers, *map(harness.all.table.get, names)


async def test_least_recently_seen_worker_is_evicted_at_either_limit(monkeypatch):
    monkeypatch.setattr(workers, "WORKERS_MAX", 3)
    monkeypatch.setattr(workers, "SUBSCRIPTION_WORKERS_MAX", 2)
    table, quiet, crowded = subscriptions("quiet", "crowded")

    def names():
        return [[worker.name for worker in table.of(live)] for live in (quiet, crowded)]

    consumer = table.touch(quiet, b"q", "").consumer
    for name in (b"a", b"b", b"a", b"c"):
        table.touch(crowded, name, "")
    assert names() == [["q"], ["a", "c"]]
    table.touch(quiet, b"r", "")
    assert table.touch(quiet, b"q", "").consumer == consumer
    assert names() == [["r", "q"], ["c"]]


async def test_ended_consumers_are_forgotten_and_open_streams_are_kept():
    table, live = subscriptions("work")
    worker = table.touch(live, b"w" * 1_000, "")
    live.connections[1] = lambda: None
    for consumer in range(1, 1_000):
        worker.add_consumer(live, consumer)
    assert {1, 999} <= table.by_consumer(live).keys()
    assert len(worker.other_consumers) < 40 and len(worker.name) == 128
