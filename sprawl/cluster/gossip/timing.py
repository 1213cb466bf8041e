"""How fast gossip goes: all its intervals, for machines of a network and for nodes of one machine.

In: nothing. Out: ``LAN`` and ``LOCAL``. Invariant: a member that answers within ``suspicion_min_ns`` is never
held for dead. Source: docs/design/gossip.md.
"""

from dataclasses import dataclass
from typing import Final

from sprawl.clock import SECOND_NS

_MS: Final = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """Intervals in nanoseconds.

    ``probe_interval_ns``: from one probe to the next. ``ack_timeout_ns``: until others are asked to help.
    ``probe_timeout_ns``: until it has failed. ``suspicion_min_ns``, ``suspicion_max_ns``: a suspicion that all
    confirm, that nobody else confirms. ``news_interval_ns``: between two rounds of news to ``fanout_count`` members.
    ``rejoin_interval_ns``: between two tries to reach a seed or somebody dead. ``exchange_interval_ns``: between
    two comparisons of whole states. ``forget_after_ns``: from a member's end until it is forgotten.
    """

    probe_interval_ns: int = 300 * _MS
    ack_timeout_ns: int = 200 * _MS
    probe_timeout_ns: int = 600 * _MS
    suspicion_min_ns: int = 2 * SECOND_NS
    suspicion_max_ns: int = 8 * SECOND_NS
    confirmations_count: int = 2
    helpers_count: int = 3
    news_interval_ns: int = 100 * _MS
    fanout_count: int = 3
    rejoin_interval_ns: int = 500 * _MS
    exchange_interval_ns: int = 10 * SECOND_NS
    forget_after_ns: int = 86_400 * SECOND_NS


LAN: Final = Pace()
# The way is short, but the machine may be busy: only what does not lead to a death is faster.
LOCAL: Final = Pace(ack_timeout_ns=100 * _MS, news_interval_ns=50 * _MS)
