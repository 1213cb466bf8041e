"""An idle cluster detects a silent node, although most of its links carry no heartbeats."""

import signal

import pytest

from tests.support.api.calls import ask, payloads, store
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.polling import until


@pytest.mark.long
def test_every_node_notices_a_paused_non_voter_without_any_request(nodes):
    cluster = start_sharded(nodes, 4)
    voters = {m["node_id"] for m in ask(cluster[0], "/v1/cluster")["members"] if m["voter"]}
    paused = next(node for node in cluster if node.name not in voters)
    others = [node for node in cluster if node is not paused]
    line = f"Link to node {paused.name} is down"
    before = {node.name: node.log.read_text().count(line) for node in others}

    paused.signal(signal.SIGSTOP)
    # Read the logs, because a status request would use the links.
    until(lambda: all(node.log.read_text().count(line) > before[node.name] for node in others))
    until(lambda: all(row["leader"] not in (None, paused.name) for row in slot_rows(others[0])))
    store(others[0], "t", "kept", headers={"Idempotency-Key": "kept"})

    paused.signal(signal.SIGCONT)
    until(lambda: paused.is_ready() and payloads(paused, "t") == ["kept"])
