"""The channels of a link, with their priority and flow-control credit.

Each channel has its own credit, so none blocks another. Control traffic is sent before bulk data.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from sprawl.limits import LINK_BULK_CREDIT_BYTES, LINK_CREDIT_BYTES


class Channel(IntEnum):
    """The subsystem that a frame is for. The numbers are part of the wire protocol."""

    RAFT = 1
    PUSH_PULL = 2
    REPLICATION = 3
    ACKS = 4
    """Replication acks. They have their own channel so that they never queue behind batches."""
    FORWARD = 5
    TABLE = 6
    JOIN = 7
    """The only channel open to non-members."""
    CLOUD = 8
    READS = 9
    BACKUP = 10
    OPERATIONS = 11


URGENT: Final = frozenset({Channel.RAFT, Channel.PUSH_PULL, Channel.ACKS})
"""Channels whose frames the sender writes ahead of all others."""

CREDIT: Final[Mapping[int, int]] = {
    channel: LINK_BULK_CREDIT_BYTES
    if channel in (Channel.REPLICATION, Channel.FORWARD, Channel.READS)
    else LINK_CREDIT_BYTES
    for channel in Channel
}
"""The flow-control window of each channel, in bytes per peer."""

CHANNELS_END: Final = max(Channel) + 1
