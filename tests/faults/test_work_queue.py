"""Row K1 for a work queue: consumers share a subscription while its node crashes repeatedly.

The history records deliveries, acks, and a consumer group's reads and commits. The checker verifies
that nothing is lost, key order holds, every redelivery has a cause and no commit regresses.
"""

import time
from typing import Final

import httpx
import pytest

from tests.faults.consumers import Consumers, publish_keyed
from tests.faults.faults import Kill9
from tests.faults.harness import Harness, note_result, per_form

pytestmark = [pytest.mark.fault, pytest.mark.K1, pytest.mark.timeout(3_600)]

WORKERS: Final = 8
KEYS: Final = per_form(50, 200, 1_000)
MESSAGES: Final = per_form(6_000, 10_000, 200_000)
DEATHS: Final = per_form(3, 6, 12)
PULL: Final = 25
LEASE_S: Final = 10
"""Leases survive a crash, so each crash can block the keys in flight for this long."""
RUN_S: Final = 1_800
TOPIC: Final = "faults-0"


@pytest.mark.long
def test_a_shared_queue_keeps_order_and_loses_nothing_by_kill_9(harness: Harness) -> None:
    harness.node.start()
    url = harness.node.url
    group = harness.clients(
        level="disk", topics=1, partitions=1, producers=0, readers=2, group="readers"
    )
    group.make_topics()
    config = {"topics": [TOPIC], "from": "earliest", "lease_s": LEASE_S, "max_in_flight": 2_000}
    made = httpx.put(f"{url}/v1/subscriptions/work", json=config, timeout=30)
    assert made.status_code == 201, made.text
    consumers = Consumers(
        url,
        harness.history,
        subscription="work",
        topic=TOPIC,
        count=WORKERS,
        pull_count=PULL,
        lease_s=LEASE_S,
    )
    fault = Kill9(harness.history)
    share = MESSAGES // (DEATHS + 1)
    deadline = time.monotonic() + RUN_S
    group.start()
    consumers.start()
    try:
        for cycle in range(DEATHS + 1):
            last = MESSAGES if cycle == DEATHS else (cycle + 1) * share
            with httpx.Client(base_url=url, timeout=60) as client:
                for first in range(cycle * share, last, 1_000):
                    numbers = range(first, min(first + 1_000, last))
                    publish_keyed(client, harness.history, TOPIC, numbers, KEYS)
            if cycle == DEATHS:
                break
            # Make sure that the consumers are active before the next crash.
            moment = last - harness.draw.randrange(1, share)
            while consumers.settled() < moment:
                assert time.monotonic() < deadline, f"{moment} are not settled"
            fault.start(harness.node)
            harness.node.start()
            fault.stop()
            # Interval between crashes.
            time.sleep(harness.draw.uniform(0, per_form(0, 0, 16)))
        while (settled := consumers.settled()) < MESSAGES:
            assert time.monotonic() < deadline, f"{settled} of {MESSAGES} are settled"
            time.sleep(0.1)
        group.wait_until(lambda: group.seen_count >= 2 * MESSAGES)
    finally:
        consumers.stop()
    report = harness.check_history(group)
    assert report.is_good, report.lines()
    assert report.figures["acknowledged at disk"] == MESSAGES
    assert report.figures["commits"], "the group has committed"
    again = report.figures["redelivered after a crash"]
    assert again <= DEATHS * WORKERS * PULL, f"{again} messages were redelivered"
    figures = {
        "messages": MESSAGES,
        "keys": KEYS,
        "workers": WORKERS,
        "deaths": DEATHS,
        "given_again": again + report.figures["redelivered after lease expiry"],
        "commits": report.figures["commits"],
        "lost": 0,
        "out_of_order": 0,
    }
    note_result("K1-queue", "8 workers, kill -9 under a shared subscription", harness.seed, figures)
