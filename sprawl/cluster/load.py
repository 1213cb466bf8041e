"""How a node is now, as it answers another one that asks.

In: figures of a node. Out: ``Load``, and its bytes on a link. Invariant: later versions add members
at the end, so each version reads what any other says.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from sprawl.errors import LinkBroken
from sprawl.limits import BALANCE_MESSAGE_BYTES, SLOTS_COUNT

QUESTION: Final = b"load"
"""Asks for it on the channel ``table``."""


DELIVERY_WORK: Final = 0.5
"""A delivery costs less than a publish, whose message is also stored and sent to the replicas."""


def work(messages: float, size: float) -> float:
    """One figure for messages and their bytes, to compare by: in messages, or messages a second."""
    return messages + size / BALANCE_MESSAGE_BYTES


Figure = Annotated[float, Meta(ge=-1e15, le=1e15)]
"""A number that others count with: no infinity, and nothing that is none."""


class SlotLoad(Struct, frozen=True, array_like=True):
    """``work`` that is appended to one slot in a second; ``peak`` is the most of the next minutes.

    0 where nothing is forecast.
    """

    slot: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
    work: Figure
    peak: Figure = 0.0


class Load(Struct, frozen=True, array_like=True):
    """Counts are since the start; memory is the process's, processor and disk are the machine's.

    ``clock_ahead_s`` is how far the node's time is ahead of that of whoever asked, ``round_trip_s`` how long
    the answer took: both are found by who asked. ``is_in_sync``: it has all that is committed of what it holds, and goes on answering.
    ``is_stuck``: its disk takes nothing, its log is about to be another one, or its clock is wrong, so it shall not lead.
    ``lacks_store``: it gives its slots away, since others can use the object store and it cannot.
    ``appended_per_s`` and ``appended_bytes_per_s`` are of all slots that the node leads. ``slots`` are the busiest of them: only earlier
    versions send these, who asks takes them from ``Rates``.
    """

    uptime_s: Figure
    cpu_percent: Figure
    memory_bytes: int
    disk_percent: Figure
    connections: int
    messages_received: int
    messages_delivered: int
    requests_forwarded: int
    node_time_ns: int
    clock_ahead_s: Figure = 0.0
    appended_per_s: Figure = 0.0
    appended_bytes_per_s: Figure = 0.0
    delivered_per_s: Figure = 0.0
    slots: tuple[SlotLoad, ...] = ()
    is_in_sync: bool = False
    round_trip_s: Figure = 0.0
    is_stuck: bool = False
    lacks_store: bool = False


_decoder: Final = msgspec.msgpack.Decoder(Load)


def encode(load: Load) -> bytes:
    """The bytes on the link."""
    return msgspec.msgpack.encode(load)


def load_of(data: bytes) -> Load:
    """Raises LinkBroken for what is none."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise LinkBroken("a node told something else than its load") from error
