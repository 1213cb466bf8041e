"""The cloud tier's requests that several components send. ``peer_handlers`` serves them."""

from typing import Annotated

from msgspec import Meta, Struct

from sprawl.cloud.connection.binding_plan import BucketStatus
from sprawl.limits import CLOUD_RPC_TIMEOUT_S
from sprawl.log.wire_types import Epoch, Slot
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import PeerRequest, Wire

_Number = Annotated[int, Meta(ge=0)]


class _CloudRequest[Result](PeerRequest[Result], frozen=True):
    wire = Wire(Channel.CLOUD, CLOUD_RPC_TIMEOUT_S)


class GetWatermarks(_CloudRequest[dict[int, int]], tag=2, frozen=True):
    """Return the upload watermarks that a node has applied, which may be behind."""


class ReadEntry(_CloudRequest[bytes], tag=3, frozen=True):
    """Return the batch that starts at ``offset``, or b"" if it is deleted or corrupt."""

    topic_id: _Number
    # Internal topics have one partition per slot.
    partition: Slot
    offset: _Number


class GrantedPermit(Struct, array_like=True):
    """An upload permit, and the last uploaded sequence of each of its slots that has one."""

    number: int
    watermarks: dict[int, int]


class RequestPermit(_CloudRequest[GrantedPermit], tag=4, frozen=True):
    """Request the coordinator's permit to upload each (slot, leader epoch, last sequence)."""

    slots: list[tuple[Slot, Epoch, _Number]]


class AnnounceObjects(_CloudRequest[bool], tag=5, frozen=True):
    """Protect the objects of a permit from cleanup. Return False if the permit was revoked."""

    number: _Number
    keys: list[str]


class CommitObjects(_CloudRequest[bool], tag=6, frozen=True):
    """Commit the objects of a permit. After False, the outcome is unknown."""

    number: _Number


class UploadNow(_CloudRequest[str], tag=7, frozen=True):
    """Upload the led slots up to these sequences now. Return why uploads fail, or ""."""

    lasts: dict[Slot, _Number]


class GetBucketStatus(_CloudRequest[list[BucketStatus]], tag=8, frozen=True):
    """Return a node's status, or [] without a disk tier. It binds to ``identity`` if it finds it."""

    identity: Annotated[str, Meta(pattern=r"\A([0-9a-f]{64})?\Z")]


class FlushLog(_CloudRequest[None], tag=11, frozen=True):
    """Schedule everything in a node's log for immediate upload."""


class FlushMetadata(_CloudRequest[None], tag=12, frozen=True):
    """Wait until the coordinator has brought the metadata object up to date."""


class PollFlush(_CloudRequest[str], tag=15, frozen=True):
    """Start uploading a node's log for a new id. Return why it is not uploaded yet, or ""."""

    flush_id: Annotated[str, Meta(max_length=64)]
