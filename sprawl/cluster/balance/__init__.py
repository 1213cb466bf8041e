"""Balancing: who shall lead which slots, so that no node has much more to do than others.

In: what each node has to do, the slot table, the time. Out: at most one bounded step of moves.
Invariants: decisions know no clock and no I/O; a step never makes a node busier than the one it takes from. Layer:
cluster, above ``load``. Source: docs/design/leaders.md.
"""

from sprawl.cluster.balance.balancer import Balancer
from sprawl.cluster.balance.driver import Balancing
from sprawl.cluster.balance.meter import Meter
from sprawl.cluster.balance.planning import Move, Plan

__all__ = ["Balancer", "Balancing", "Meter", "Move", "Plan"]
