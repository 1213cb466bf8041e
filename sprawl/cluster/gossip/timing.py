"""Gossip intervals for a LAN and for nodes on one machine.

A member that responds within ``suspicion_min_ns`` is never declared dead.
"""

from dataclasses import dataclass
from typing import Final

from sprawl.system.clock import SECOND_NS

_MILLISECOND_NS: Final = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipTiming:
    """The intervals and fan-outs of the gossip protocol.

    Attributes:
        quiet_intervals_count: Probe intervals between probes while link heartbeats detect failures
            and there is no sign of one.
        ack_timeout_ns: Time until a probe is retried through ``helpers_count`` other members.
        probe_timeout_ns: Time until a probe fails.
        suspicion_min_ns: Duration of a fully confirmed suspicion.
        suspicion_max_ns: Duration of an unconfirmed suspicion.
        broadcast_interval_ns: Time between broadcasts to ``fanout_count`` members.
        rejoin_interval_ns: Time between attempts to reach a seed or a dead member.
        exchange_interval_ns: Time between full-state exchanges.
        forget_after_ns: How long a member is remembered after it died or left.
    """

    probe_interval_ns: int = 400 * _MILLISECOND_NS
    quiet_intervals_count: int = 3
    ack_timeout_ns: int = 200 * _MILLISECOND_NS
    probe_timeout_ns: int = 600 * _MILLISECOND_NS
    suspicion_min_ns: int = 2 * SECOND_NS
    suspicion_max_ns: int = 8 * SECOND_NS
    confirmations_count: int = 2
    helpers_count: int = 3
    broadcast_interval_ns: int = 100 * _MILLISECOND_NS
    fanout_count: int = 3
    rejoin_interval_ns: int = 500 * _MILLISECOND_NS
    exchange_interval_ns: int = 10 * SECOND_NS
    forget_after_ns: int = 86_400 * SECOND_NS


LAN: Final = GossipTiming()
# Latency is low but the machine may be busy, so timeouts that declare a node dead are unchanged.
LOCAL: Final = GossipTiming(
    ack_timeout_ns=100 * _MILLISECOND_NS, broadcast_interval_ns=50 * _MILLISECOND_NS
)
