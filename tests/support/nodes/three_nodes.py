"""A three-node cluster in which the name of a topic determines its leader."""

from functools import partial

from sprawl._native import slot_of
from sprawl.limits import SLOTS_COUNT
from tests.support.api.calls import ask
from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until

# In slot leadership order.
NAMES = ("one", "three", "two")


def start_three(nodes: Nodes, program: str = "sprawl") -> dict[str, NodeProcess]:
    """Start three replicas. The first is the coordinator."""
    if program == "spread":
        # The default placement would undo the transfers of this program.
        nodes.single_leader = True
    first = nodes.make("one")
    made = {"one": first} | {name: nodes.make(name, first) for name in ("two", "three")}
    for node in made.values():
        node.program = program
        node.start()
    until(lambda: all(len(row["replicas"]) == 3 for row in ask(first, "/v1/slots")["slots"]))
    until_all_vote(made.values())
    if not nodes.single_leader:
        until_settled(list(made.values()))
    return made


def topic_of(leader: str, prefix: str) -> str:
    """Return a topic that this node leads once leadership is spread evenly."""
    names = (f"{prefix}{number}" for number in range(100))
    return next(name for name in names if NAMES[slot_of(name, 0) % 3] == leader)


def start_spread(nodes: Nodes) -> dict[str, NodeProcess]:
    """Three nodes, each of which leads a third of the slots."""
    made = start_three(nodes, "spread")
    for node in made.values():
        until(partial(_has_three_leaders, node))
    return made


def _has_three_leaders(node: NodeProcess) -> bool:
    rows = ask(node, "/v1/slots")["slots"]
    return [row["leader"] for row in rows] == [NAMES[at % 3] for at in range(SLOTS_COUNT)]
