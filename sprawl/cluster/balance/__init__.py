"""Load balancing: moves slot leadership from busy nodes to less busy ones.

Each node measures its own load (``meter``). The coordinator (``driver``) decides when to rebalance
(``balancer``) and which slots to move (``planning``), and records the moves (``history``). See
docs/design/replication.md.

Memory use is ignored, because followers hold the same data as their leader.
"""

from sprawl.cluster.balance.balancer import Balancer
from sprawl.cluster.balance.driver import Balancing
from sprawl.cluster.balance.history import MoveRecord
from sprawl.cluster.balance.meter import Meter
from sprawl.cluster.balance.planning import Move, Plan

__all__ = ["Balancer", "Balancing", "Meter", "Move", "MoveRecord", "Plan"]
