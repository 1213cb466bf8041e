"""Define the messages of ``POST /v1/node/backup``: JSON requests and MessagePack responses.

``begin`` without a ``node`` names the slot leaders, or the node itself if it has no peers. Each of
these steps then goes to all leaders before the next: ``pause``, ``begin``, ``seal``, ``keep_alive``
(repeated), ``entries`` of the states, of the log and of the states again, and ``end``. ``abort`` ends
a session early. No upload or transaction commits between ``pause`` and the first ``keep_alive``.

An incremental backup adds two steps before the log. ``offer`` sends pages of the offset ranges that
its base has, and ``compare`` is repeated until the leader says which of them are unchanged.

``list_objects`` and ``read_object`` need no session because cloud objects are immutable. Nor does
``complete``, which reports the recovery point of an intact backup in ``position``.
"""

from typing import Annotated, Final, Literal, NamedTuple

from msgspec import Meta, Struct

from sprawl.errors import Conflict
from sprawl.log.index.slot_entries import Batch

BACKUP_PATH: Final = "/v1/node/backup"
MEDIA_TYPE: Final = "application/vnd.msgpack"
OVERTAKEN: Final = "a full disk tier moved"
"""Starts the error of an attempt whose unread windows were uploaded and deleted."""

Step = Literal[
    "begin",
    "entries",
    "seal",
    "keep_alive",
    "end",
    "abort",
    "list_objects",
    "read_object",
    "pause",
    "offer",
    "compare",
    "complete",
]

OFFERED_RANGES_MAX: Final = 8_192
"""The ranges in one request."""

COMPARED_RANGES_MAX: Final = 1_000_000
"""The ranges that one leader compares. It exports any further partitions in full."""

_U16 = Annotated[int, Meta(ge=0, le=0xFFFF)]
_Unsigned = Annotated[int, Meta(ge=0)]


class RangeSummary(NamedTuple):
    """The offsets ``[first, end)`` of a partition, and the checksum of their batches."""

    topic_id: _Unsigned
    partition: _U16
    slot: _U16
    first: _Unsigned
    end: _Unsigned
    checksum: _Unsigned

    @property
    def partition_id(self) -> tuple[int, int]:
        """The topic id and the partition."""
        return self.topic_id, self.partition


class BackupRequest(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One step of a backup. The caller chooses the session id.

    ``key`` is the last object listed, or the object to read. ``position`` is a byte offset in that
    object. ``node`` is the leader to relay the step to. ``offered`` is a list of ``RangeSummary`` as
    MessagePack. With ``holds_log`` in ``begin``, even a full disk tier keeps the uploaded windows
    until they are read. Send it only to a node that has ``can_hold``.

    ``accepts_ranges`` has no effect. The ``sprawlctl`` of 0.7.0 sends it.
    """

    step: Step
    session: Annotated[str, Meta(max_length=64)] = ""
    database: Literal["log", "state"] = "state"
    key: Annotated[str, Meta(max_length=256)] = ""
    position: Annotated[int, Meta(ge=0, le=2**62)] = 0
    node: Annotated[str, Meta(max_length=255)] = ""
    accepts_ranges: bool = False
    offered: bytes = b""
    holds_log: bool = False


class RelayedRequest(BackupRequest, frozen=True, forbid_unknown_fields=False):
    """A step as a leader receives it from a peer, which may run a later version."""


class Origin(Struct, frozen=True, omit_defaults=True):
    """The node that a backup is taken from. ``broker_ids`` has each member's Kafka broker id."""

    cluster_id: str
    node_id: str
    version: str
    broker_ids: dict[str, int] = {}


class Started(Struct, frozen=True):
    """The response to ``begin``. The backup includes all writes committed before ``time_ns``.

    The coordinator is the first of the ``leaders``. The ``sprawlctl`` of 0.7.0 requires
    ``subscriptions_lsn`` and ``can_compare``, which are constant.
    """

    origin: Origin
    time_ns: int
    is_replica: bool
    has_cloud: bool
    estimated_bytes: int
    leaders: list[str] = []
    subscriptions_lsn: int = 0
    can_compare: bool = True
    can_hold: bool = False


class LedSlots(Struct, frozen=True):
    """A leader's response to ``begin``: its slots, and its node time as a state record."""

    slots: list[int]
    clock: dict[bytes, bytes]


class BatchPage(Struct, frozen=True, omit_defaults=True):
    """A leader's next log entries, and the batches among them that no replica could read.

    Each element of ``entries`` has any number of whole entries.

    A node without peers sets ``watermarks`` after it uploaded and deleted unread windows. The bucket
    then has the live entries of all earlier pages, and the last state records have the manifests.

    ``has_more`` marks an empty page that is not the last. Only an incremental backup gets one.
    """

    entries: list[bytes]
    missing: list[Batch]
    watermarks: dict[int, int] = {}
    has_more: bool = False


def old_cluster_error() -> Conflict:
    """Return the error for a backup of a cluster below feature level 12."""
    return Conflict(
        "the cluster runs a version before 0.6.0, or its upgrade to 0.6.0 is not finalized; "
        "back it up with the sprawlctl of its own version",
        code="older_version",
    )
