"""Slot replication: log shipping, leader election and replica reassignment.

Start with ``replicator``, the entry point of a state machine that does no I/O. The modules beside
it ship the log and install snapshots, ``leadership`` moves leaders and replicas, and ``drivers``
does the I/O. Each epoch of a slot has at most one leader, and every later leader has all committed
entries. See docs/design/replication.md.

``failover`` ranks the candidates of an election. ``lag`` tracks which followers keep up, and
``drivers.catch_up`` serves the others from disk. ``snapshot_sources`` picks the slots and senders
of snapshots, and ``snapshot_receiver`` fetches them at a limited rate.
"""

from sprawl.cluster.replication.drivers.interfaces import ReplicatedLog
from sprawl.cluster.replication.drivers.replication import Replication

__all__ = ["ReplicatedLog", "Replication"]
