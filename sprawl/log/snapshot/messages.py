"""The messages of a slot snapshot transfer. See docs/design/protocols.md."""

from typing import Annotated, Literal

from msgspec import DecodeError, Meta, Struct, msgpack

from sprawl.errors import InvalidRequest
from sprawl.limits import SLOTS_COUNT, SNAPSHOT_TIMEOUT_S
from sprawl.log.wire_types import Number, Slot, SlotEnd
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import PeerRequest, Wire
from sprawl.util.decoding import prepared

SlotList = Annotated[list[Slot], Meta(max_length=SLOTS_COUNT)]
_Partition = Annotated[int, Meta(ge=0, lt=1 << 16)]

Record = tuple[bytes, bytes]
PartitionOffsets = tuple[Annotated[int, Meta(ge=0)], _Partition, Number, Number]
"""Topic id, partition, log start offset, and the offset at which it resumed after recovery."""

Mode = Literal["verify", "copy", "salvage"]
"""``verify`` only checks the source's batches, and ``salvage`` omits the corrupt ones."""


class Page(Struct, array_like=True, frozen=True):
    """A part of a snapshot and the next cursor, which is empty after the last part.

    A page that lists ``unavailable`` or ``corrupt`` slots has nothing else.
    """

    cursor: bytes = b""
    content: bytes = b""
    total_bytes: Number = 0
    """The estimated size of the snapshot."""
    throttled_bytes: Number = 0
    """Bytes read, unless they are newer than the transfer, which must outrun the publishers."""
    unavailable: SlotList = []
    corrupt: SlotList = []


class Request(PeerRequest[Page], frozen=True):
    """Asks for the page at ``cursor``, which is empty at first. Later requests may omit slots."""

    wire = Wire(Channel.REPLICATION, SNAPSHOT_TIMEOUT_S)
    slots: SlotList
    mode: Mode
    cursor: bytes = b""


class PageContent(Struct, omit_defaults=True):
    """The data of a page, in the order of installation."""

    downtime: list[tuple[Number, Number]] = []
    topics: list[Record] = []
    starts: list[PartitionOffsets] = []
    cloud: list[tuple[Slot, Record]] = []
    entries: bytes = b""
    ends: list[SlotEnd] = []
    are_offsets_final: bool = False
    """Whether the partitions in ``starts`` have received all their batches."""
    dedup: list[bytes] = []
    publisher_ids: list[tuple[Number, bytes]] = []
    records: list[tuple[Slot, Record]] = []
    metadata: list[bytes] = []
    transactions: list[Record] = []


def decode[T](data: bytes, kind: type[T]) -> T:
    """Decode a snapshot message. Raises InvalidRequest."""
    try:
        return msgpack.decode(data, type=prepared(kind))
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest(f"invalid snapshot message: {error}") from error
