"""Key order across growth and dead-letter topic creation on three real nodes that all lead slots."""

import pytest

from sprawl._native import slot_of
from tests.support.api.calls import ask
from tests.support.api.queues import (
    KEYS,
    Queue,
    check_delivered_in_rounds,
    check_missing_dead_letter_topic,
)
from tests.support.api.tiers import put
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.three_nodes import NAMES, topic_of
from tests.support.polling import until


@pytest.mark.long
@pytest.mark.single_leader
@pytest.mark.no_failover
def test_growth_and_dead_letters_across_leaders(nodes):
    for name in ("one", "two", "three"):
        node = nodes.make(name, *nodes.all[:1], SPRAWL_AUTO_CREATE_TOPICS="false")
        node.program = "spread"
        node.start()
    until_all_vote(nodes.all)
    until(lambda: {row["leader"] for row in ask(node, "/v1/slots")["slots"]} == set(NAMES))
    queue = Queue(node, "jobs")
    assert len({slot_of("jobs", number) % 3 for number in range(8)}) == 3
    for count in (1, 3, 8):
        put(node, "jobs", partitions=count)
        queue.publish(str(count), KEYS)
    check_delivered_in_rounds(queue, "138")
    check_missing_dead_letter_topic(
        node, topic_of("one", "work"), dead_letter=topic_of("two", "failed")
    )
