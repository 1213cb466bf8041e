"""The bounds of the worker table."""

from sprawl.limits import SUBSCRIPTION_WORKERS_MAX, WORKERS_MAX
from tests.support.fakes.delivery import DeliveryHarness


def subscriptions(*names):
    harness = DeliveryHarness()
    for name in names:
        harness.put(name)
    return harness.all.workers, *map(harness.all.table.get, names)


async def test_least_recently_seen_worker_is_evicted_at_either_limit():
    others_count = WORKERS_MAX // SUBSCRIPTION_WORKERS_MAX
    table, quiet, crowded, *others = subscriptions("quiet", *map(str, range(others_count + 1)))

    def fill(live):
        for number in range(SUBSCRIPTION_WORKERS_MAX):
            table.touch(live, b"%d" % number, "")

    consumer = table.touch(quiet, b"q", "")
    fill(crowded)
    for name in (b"0", b"new"):
        table.touch(crowded, name, "")
    names = [worker.name for worker in table.of(crowded)]
    assert (len(names), names[0], names[-2:]) == (SUBSCRIPTION_WORKERS_MAX, "2", ["0", "new"])
    assert [worker.name for worker in table.of(quiet)] == ["q"]
    for live in others:
        fill(live)
    assert not table.of(quiet)
    assert sum(len(table.of(live)) for live in (crowded, *others)) == WORKERS_MAX
    assert table.touch(quiet, b"q", "") == consumer


async def test_ended_consumers_are_forgotten_and_open_streams_are_kept():
    table, live = subscriptions("work")
    live.connections[1] = lambda: None
    for consumer in range(1, 1_000):
        table.add_consumer(live, b"w" * 1_000, "", consumer)
    by_consumer = table.by_consumer(live)
    assert {1, 999} <= by_consumer.keys()
    assert len(by_consumer) < 40 and len(by_consumer[1].name) == 128
