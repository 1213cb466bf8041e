"""Forward client connections to slot leaders, as streams multiplexed over peer links.

Streams are ordered and flow-controlled: a stalled reader stops the writer within one window or one
large write. When a stream is lost, the writer learns how many of its bytes were definitely not sent.
"""

from sprawl.cluster.forward.forwarding import Forwarding
from sprawl.cluster.forward.latency import Latencies

__all__ = ["Forwarding", "Latencies"]
