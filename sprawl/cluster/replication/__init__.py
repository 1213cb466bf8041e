"""Who holds a slot, who leads it next, and what replicas say to each other.

In: the agreed slot table, the own log, messages of peers. Out: messages, and commands for the
agreement. Invariants: what was answered is on every later leader; an epoch has one leader. Source:
docs/design/replication.md, Ongaro 2014.
"""

from sprawl.cluster.replication.driver import HeldLog, Replication
from sprawl.cluster.replication.failover import Failover, Vacancy
from sprawl.cluster.replication.reassignment import counted, next_seats
from sprawl.cluster.replication.replicator import Replicator
from sprawl.cluster.replication.stands import Stand, decode_stands, encode_stands

__all__ = [
    "Failover",
    "HeldLog",
    "Replication",
    "Replicator",
    "Stand",
    "Vacancy",
    "counted",
    "decode_stands",
    "encode_stands",
    "next_seats",
]
