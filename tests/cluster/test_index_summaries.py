"""A cluster whose indexes are summarized keeps its messages through growth and crashes."""

import pytest

from sprawl.log.store.state_store import first_states
from tests.support.api.calls import payloads, store
from tests.support.api.tiers import to_disk
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until


@pytest.mark.long
def test_summarized_log_grows_to_four_nodes_and_survives_a_crash(nodes):
    expected = {f"topic-{number}": [] for number in range(8)}

    def add_node():
        node = nodes.make(f"n{len(nodes.all)}", *nodes.all[:1])
        node.program = "small-summaries"
        node.start()

    def publish_to_disk(payload):
        for topic, published in expected.items():
            store(nodes.all[0], topic, payload, headers={"Idempotency-Key": payload})
            published.append(payload)
            to_disk(nodes.all[0], topic)

    def is_complete(node):
        return {topic: payloads(node, topic) for topic in expected} == expected

    add_node()
    publish_to_disk("alone")
    for _ in range(3):
        add_node()
    until_settled(nodes.all)
    publish_to_disk("sharded")
    assert all(map(is_complete, nodes.all))
    for node in nodes.all:
        node.kill()
    assert all(first_states(node.directory, [b"summary:"])[0] for node in nodes.all)
    for node in nodes.all:
        node.spawn()
    until(lambda: all(node.is_ready() for node in nodes.all))
    until_settled(nodes.all)
    assert all(map(is_complete, nodes.all))
