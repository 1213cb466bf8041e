"""What all nodes of a cluster agree on: members, the slot table, keys, the feature level.

In: commands from any node, frames of peers over the links. Out: an immutable ``ClusterState`` and
the outcome of each command. Invariants: what was answered survives the power loss of all nodes;
nobody waits for this room to route a message. Source: docs/design/control.md.
"""

from sprawl.cluster.control.commands import SlotPlan, change_slots
from sprawl.cluster.control.control import Control, forget_cluster
from sprawl.cluster.control.state import ClusterState
from sprawl.cluster.control.state_machine import Outcome

__all__ = ["ClusterState", "Control", "Outcome", "SlotPlan", "change_slots", "forget_cluster"]
