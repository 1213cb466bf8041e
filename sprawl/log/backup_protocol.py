"""Define the messages of ``POST /v1/node/backup``: JSON requests and MessagePack responses.

A backup runs these steps in order: ``begin``, ``entries`` of the states, ``seal``, ``pruned``,
``entries`` of the index, the log and the states again, and ``end``. ``abort`` ends a session early.
``list_objects`` and ``read_object`` need no session because cloud objects are immutable.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from sprawl.log.pruning.state import Batch
from sprawl.log.store import Database

BACKUP_PATH: Final = "/v1/node/backup"
MEDIA_TYPE: Final = "application/vnd.msgpack"

Step = Literal["begin", "entries", "seal", "pruned", "end", "abort", "list_objects", "read_object"]


class BackupRequest(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One step of a backup. The caller chooses the session id.

    ``after`` is the last database key received. ``key`` is the last object listed, or the object to
    read. ``position`` is a log position for ``pruned`` and a byte offset for ``read_object``.
    """

    step: Step
    session: Annotated[str, Meta(max_length=64)] = ""
    database: Database = "state"
    after: Annotated[bytes, Meta(max_length=510)] = b""
    key: Annotated[str, Meta(max_length=256)] = ""
    position: Annotated[int, Meta(ge=0, le=2**62)] = 0


class Origin(Struct, frozen=True):
    """The node that a backup is taken from."""

    cluster_id: str
    node_id: str
    version: str


class Started(Struct, frozen=True):
    """The response to ``begin``. The backup includes all writes committed before ``time_ns``."""

    origin: Origin
    time_ns: int
    is_replica: bool
    has_cloud: bool
    subscriptions_lsn: int
    estimated_bytes: int


class PrunedRange(Struct, frozen=True):
    """The batches that the node has pruned from one range of a log window.

    ``found`` holds those that peers returned, by log position. The others were removed by retention
    (``expired``), moved to the cloud tier (``moved``), or exist on no node (``lost``).
    """

    window_lsn: int
    positions: tuple[int, int]
    found: list[tuple[int, bytes]]
    expired: list[Batch]
    moved: list[Batch]
    lost: list[Batch]
