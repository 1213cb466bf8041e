"""End-to-end encryption on three nodes."""

import pytest

from sprawl.client.sync import Client
from tests.support.api.calls import DEADLINE_S, ask
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import leader_first
from tests.support.polling import until
from tests.support.security.encryption import key_pair


@pytest.mark.long
def test_encrypted_messages_are_deduplicated_and_dead_lettered_after_failover(nodes):
    first = nodes.start("one")
    second, third = nodes.start("two", first), nodes.start("three", first)
    until_all_vote(nodes.all)
    until(lambda: {m["replicas"] for m in ask(first, "/v1/cluster")["members"]} == {4096})
    leader, second, third = leader_first([first, second, third], "t")
    pair = key_pair()

    def connect(node):
        return Client(node.url, encryption=pair.encryption(), timeout_s=DEADLINE_S, tries_max=1000)

    with connect(second) as client:
        receipt = client.publish("t", "secret", key="k", idempotency_key="once")
    leader.kill()
    with connect(third) as client:
        assert client.publish("t", "secret", key="k", idempotency_key="once").id == receipt.id
        client.topics().put("s.dead")
        with client.subscription("s", topics=["t"], from_="earliest") as jobs:
            message = next(jobs)
            assert message.text == "secret"
            message.term()
            assert next(client.read("s.dead")).text == "secret"
