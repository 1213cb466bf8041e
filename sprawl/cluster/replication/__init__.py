"""Slot replication: log shipping, leader election and replica reassignment.

``driver`` does the I/O and ``replicator`` is the entry point of the state machine behind it.
Each epoch of a slot has at most one leader, and every later leader has all committed entries.
See docs/design/replication.md.
"""

from sprawl.cluster.replication.driver import Replication
from sprawl.cluster.replication.failover import Failover, Vacancy
from sprawl.cluster.replication.interfaces import ReplicatedLog
from sprawl.cluster.replication.messages import LogPosition, decode_positions, encode_positions
from sprawl.cluster.replication.reassignment import plan_with_replica, quorum_members
from sprawl.cluster.replication.replicator import Replicator

__all__ = [
    "Failover",
    "LogPosition",
    "ReplicatedLog",
    "Replication",
    "Replicator",
    "Vacancy",
    "decode_positions",
    "encode_positions",
    "plan_with_replica",
    "quorum_members",
]
