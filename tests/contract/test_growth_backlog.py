"""Key order across partition growth with an on-disk backlog larger than ``max_in_flight``."""

import random

import pytest

from tests.support.api.queues import Queue
from tests.support.api.tiers import put, to_disk


@pytest.mark.long
def test_a_backlog_on_disk_is_delivered_in_key_order_after_a_crash(start):
    node = start()
    queue = Queue(node, "jobs", max_in_flight=100, lease_s=600)
    acked = {f"k{number}": 0 for number in range(500)}
    counts = (1, 1, 2, 2, 3, 3, 8, 8)
    for sequence, count in enumerate(counts):
        put(node, "jobs", partitions=count, durability="memory")
        queue.publish(f"{sequence:500}", acked)
    to_disk(node, "jobs")
    node.kill()
    node.start()
    rng, leased = random.Random(1), []
    while min(acked.values()) < len(counts):
        leased += queue.pull(max=200, wait_s=0 if leased else 20)
        assert leased
        assert all(int(message["payload"]) == acked[message["key"]] for message in leased)
        rng.shuffle(leased)
        done, leased = leased[:80], leased[80:]
        queue.respond("ack", done)
        for message in done:
            acked[message["key"]] += 1
