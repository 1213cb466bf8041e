"""The cloud tier's requests to slot leaders, and their response."""

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from sprawl.limits import CLOUD_RPC_TIMEOUT_S, SLOTS_COUNT
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import NestedWire, PeerRequest

Slot = Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
_Number = Annotated[int, Meta(ge=0)]

Removal = Annotated[tuple[_Number, ...], Meta(min_length=4)]
"""Topic id, partition, start offset, and the time by which removed rows have expired.

The start and the end of each settled range follow.
"""

PartitionEnds = dict[tuple[_Number, Slot], tuple[_Number, int]]
"""The last offset and the newest append time, by topic id and partition."""


class _Message(Struct, array_like=True):
    pass


class Append(_Message, tag=1):
    """Commit manifest records, atomically for each slot. Repeating the request changes nothing."""

    records: dict[Slot, list[tuple[bytes, bytes]]]


class GetCovers(_Message, tag=2):
    """Report ``covers`` and, if requested, the times from which the recovery points follow."""

    with_transactions: bool = False


class ListSegments(_Message, tag=3):
    """Report ``segments`` and, if requested, ``sizes``."""

    prefix: str = ""
    with_sizes: bool = False


class Expire(_Message, tag=4):
    """Apply TTLs, remove the unreadable segments among ``release``, and report the remaining ones.

    Fills ``segments`` and ``readable``.
    """

    release: list[str] = []
    keys: list[str] = []
    """The segments to report, in any revision. If empty, ``candidates`` has those
    that may be unreadable."""


class LocateUpload(_Message, tag=5):
    """Compare an upload's last sequences with the log, and report ``ahead`` and ``pending``."""

    lasts: dict[Slot, _Number]


class CountParts(_Message, tag=6):
    """Report ``part_counts`` for one segment, given its last sequences and its part number."""

    lasts: dict[Slot, _Number]
    part: Annotated[int, Meta(ge=0, lt=1 << 16)]


class GetState(_Message, tag=7):
    """Report ``covers``, ``subscriptions`` and, if requested, ``offsets`` and ``mirror_gaps``."""

    with_offsets: bool = False
    point_ns: _Number = 0
    """The transaction recovery point for which to select the offset history, or 0."""
    upload_target_ns: _Number = 0
    """The highest one that any leader has reported."""


class GetRemainder(_Message, tag=12):
    """Report the next ``subscriptions`` of an earlier report, and the ``remainder`` after those."""

    token: Annotated[bytes, Meta(max_length=16)]


class Seal(_Message, tag=8):
    """Seal the log, which checkpoints the subscription records that ``GetState`` reports."""


class GetUsage(_Message, tag=9):
    """Report ``usages`` and ``has_segments``."""

    keys: list[str] | None = None
    """As in ``Expire``, or None for all. The ``candidates`` may be worth rewriting."""
    is_full: bool = False
    """Whether each segment with a removed row is a candidate."""


class ListSequences(_Message, tag=10):
    """Report ``sequences`` and ``segments`` for a (first, last) sequence range of each slot."""

    ranges: dict[Slot, tuple[_Number, _Number]]


class DescribeParts(_Message, tag=11):
    """Report ``parts`` for the segments ``keys``, within ``ranges`` as in ``ListSequences``."""

    keys: list[str]
    ranges: dict[Slot, tuple[_Number, _Number]]


SlotOperation = (
    Append
    | GetCovers
    | ListSegments
    | Expire
    | LocateUpload
    | CountParts
    | GetState
    | Seal
    | GetUsage
    | ListSequences
    | DescribeParts
    | GetRemainder
)


class SegmentUsage(_Message):
    """The live and the removed rows that some slots have in a segment."""

    key: str
    size_bytes: Annotated[int, Meta(gt=0)]
    groups: dict[int, tuple[_Number, _Number, _Number]]
    """By ordinal, a row group's size and the log bytes of its live and of its removed rows."""
    removals: list[Removal]

    @property
    def reclaimable_bytes(self) -> int:
        """An estimate of the space that a rewrite would free."""
        groups = self.groups.values()
        return sum(size * removed // (live + removed) for size, live, removed in groups if removed)

    @property
    def has_live_rows(self) -> bool:
        """Whether a rewrite would keep any row."""
        return any(live for _, live, _ in self.groups.values())


class SlotParts(_Message):
    """The segments that a slot references among the requested ones, and where they end."""

    keys: list[str] = []
    epoch: _Number = 0
    last_sequence: int = -1
    ends: PartitionEnds = {}


class SlotReport(Struct, omit_defaults=True):
    """The result of an operation for ``slots``. It says nothing about any other slot."""

    slots: list[Slot] = []
    covers: dict[Slot, int] = {}
    """Upload watermarks."""
    segments: list[str] = []
    """Keys of the segments that the slots reference."""
    readable: list[str] = []
    """Those of them in which the slots have readable records."""
    usages: list[SegmentUsage] = []
    candidates: dict[str, int] = {}
    """Estimated reclaimable bytes by segment key, according to all slots on the leader's node."""
    has_more_candidates: bool = False
    has_segments: bool = False
    sizes: dict[str, tuple[int, int, int]] = {}
    """By key, a segment's size, its number of ranges in the slots, and its oldest append time."""
    sequences: dict[Slot, list[int]] = {}
    """The distinct last sequences of each slot's segments, in ascending order."""
    parts: dict[Slot, SlotParts] = {}
    ahead: bool = False
    """Whether the upload reaches past the end of the log."""
    pending: bool = False
    """Whether it has entries that the log has yet to upload."""
    part_counts: dict[Slot, int] = msgspec.field(default_factory=dict, name="pieces")
    subscriptions: dict[bytes, bytes] = {}
    remainder: bytes = b""
    """The token for ``GetRemainder``, if ``subscriptions`` continues."""
    offsets: list[tuple[int, int, int, int]] = []
    """See ``BucketMetadata.offsets``."""
    mirror_gaps: list[tuple[int, int, int, bytes]] = []
    """See ``BucketMetadata.mirror_gaps``."""
    oldest_local_ns: int | None = 0
    """The append time of the oldest transactional batch to upload, if any. 0 means unknown."""
    upload_target_ns: int = 0
    """The time up to which all leaders should upload their transactional batches."""
    uploaded_until_ns: int = 0
    """A time before which all messages are uploaded. 0 means unknown."""

    def merge(self, other: SlotReport) -> None:
        """Add the result for further slots."""
        times = [one.oldest_local_ns for one in (self, other) if one.slots] or [0]
        self.oldest_local_ns = min((one for one in times if one is not None), default=None)
        uploaded = (one.uploaded_until_ns for one in (self, other) if one.slots)
        self.uploaded_until_ns = min(uploaded, default=0)
        self.upload_target_ns = max(self.upload_target_ns, other.upload_target_ns)
        self.slots += other.slots
        self.covers |= other.covers
        self.segments = list(dict.fromkeys(self.segments + other.segments))
        self.readable = list(dict.fromkeys(self.readable + other.readable))
        self.usages += other.usages
        for key, size in other.candidates.items():
            self.candidates[key] = self.candidates.get(key, 0) + size
        self.has_more_candidates |= other.has_more_candidates
        self.has_segments |= other.has_segments
        for key, (size, ranges, oldest_ns) in other.sizes.items():
            self.sizes[key] = size, ranges + self.sizes.get(key, (0, 0))[1], oldest_ns
        self.sequences |= other.sequences
        self.parts |= other.parts
        self.ahead |= other.ahead
        self.pending |= other.pending
        self.part_counts |= other.part_counts
        self.subscriptions |= other.subscriptions
        self.offsets += other.offsets
        self.mirror_gaps += other.mirror_gaps


class SlotRequest(PeerRequest[SlotReport], frozen=True):
    """Run an operation on the slots that the receiver leads in the given epochs."""

    wire = NestedWire(Channel.CLOUD, CLOUD_RPC_TIMEOUT_S, tag=1)
    epochs: dict[Slot, _Number]
    operation: SlotOperation
