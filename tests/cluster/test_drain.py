"""A drained node leads no slots until it restarts, even if other nodes fail."""

import re

import pytest

from tests.support.api.calls import ask, payloads, publish, store
from tests.support.api.cluster_status import leaders, replicas
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until


@pytest.mark.long
@pytest.mark.single_leader
def test_failover_skips_a_drained_node(nodes: Nodes) -> None:
    first = nodes.make("one")
    made = {"one": first, "two": nodes.make("two", first), "three": nodes.make("three", first)}
    for node in made.values():
        node.start()
    until(lambda: all(replicas(node) == {3} for node in made.values()))
    reported = re.findall(r"Became leader for term \d+", first.log.read_text())
    assert len(reported) == len(set(reported)) > 0
    # This node would otherwise win the tie.
    slot = ask(first, "/v1/slots")["slots"][0]
    leader = slot["leader"]
    drained = next(name for name in slot["replicas"] if name != leader)
    (other,) = made.keys() - {leader, drained}
    assert ctl(made[drained], "cluster", "drain", drained).returncode == 0
    store(made[leader], "t", "before")
    made[leader].kill()
    until(lambda: publish(made[drained], "t", "after").is_success)
    until(lambda: leaders(made[drained]) == {other})
    # The killed node is still a replica, because it may return soon.
    until(lambda: all(leader not in row["isr"] for row in ask(made[other], "/v1/slots")["slots"]))
    assert ask(made[other], "/topics/t")["nodes"] == sorted(made)
    made[leader].start()
    # The node may take a moment to catch up on the Raft log.
    until(lambda: leaders(made[leader]) == {other})
    assert leaders(made[other]) == {other}
    assert payloads(made[leader], "t") == ["before", "after"]
