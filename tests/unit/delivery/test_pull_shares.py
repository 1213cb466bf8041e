"""The division of a subscription's pulls among the nodes that have messages."""

from collections import Counter

import pytest

from sprawl.delivery.subscriptions.pull_shares import MINIMUM_SHARE, PullShares

ROUNDS = 1_000


def serve(client_pulls: dict[str, int], weights: dict[str, int]) -> tuple[Counter[str], int]:
    """Let each node report in turn. Return the pulls served by node, and the number redirected."""
    shares, served, redirected = PullShares(), Counter(), 0
    for _ in range(ROUNDS):
        for sender, count in client_pulls.items():
            shares.set_weights(weights)
            targets = Counter(dict(shares.redirects(sender, count)))
            redirected += targets.total()
            targets[sender] = max(0, count - targets.total())
            for node_id, pulls_count in targets.items():
                shares.record(node_id, pulls_count)
            served += targets
    return served, redirected


def test_nodes_with_similar_load_serve_their_own_clients():
    _, redirected = serve({"a": 32, "b": 28, "c": 24}, dict.fromkeys("abc", 1))
    assert redirected == 0


@pytest.mark.parametrize(
    "client_pulls", [{"a": 32}, {"a": 1}, {"a": 32, "b": 1}, {"a": 32, "b": 32, "c": 2}]
)
@pytest.mark.parametrize("weights", [{"a": 1, "b": 1, "c": 1}, {"a": 1, "b": 1, "c": 4}])
def test_every_shard_gets_its_minimum_share(client_pulls, weights):
    served, _ = serve(client_pulls, weights)
    for node_id, weight in weights.items():
        minimum = MINIMUM_SHARE * weight / sum(weights.values())
        assert served[node_id] / served.total() > 0.8 * minimum


def test_a_node_without_messages_gets_no_pulls():
    shares = PullShares()
    shares.set_weights({"a": 1, "b": 1})
    shares.record("a", 100)
    assert not shares.has_share("b")
    assert [node_id for node_id, _ in shares.redirects("a", 100)] == ["b"]
    shares.set_weights({"a": 1, "b": 0})
    assert shares.nodes == ["a"]
    assert shares.redirects("a", 100) == []
