"""The commands that change what all nodes agree on, as values and as bytes.

In: msgpack. Out: frozen values. Invariants: a command's first item is its number, which never
changes its meaning; sizes are bounded before anything is kept; secrets have no ``repr``. Source:
docs/design/control.md.
"""

from collections.abc import Iterable, Sequence
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from sprawl.errors import TooLarge
from sprawl.limits import (
    CONTROL_COMMAND_BYTES_MAX,
    MEMBERS_COUNT_MAX,
    NODE_ID_BYTES_MAX,
    REPLICAS_COUNT_MAX,
    SLOTS_COUNT,
)

VERSION: Final = 1
KEY_BYTES: Final = 16
SECRET_BYTES: Final = 32

NodeId = Annotated[str, Meta(min_length=1, max_length=NODE_ID_BYTES_MAX)]
Host = Annotated[str, Meta(min_length=1, max_length=255)]
Port = Annotated[int, Meta(ge=0, le=65_535)]
Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Epoch = Annotated[int, Meta(ge=0, le=2**32 - 1)]
SlotNumber = Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
Place = Annotated[int, Meta(ge=0, lt=MEMBERS_COUNT_MAX)]
Bits = Annotated[int, Meta(ge=0, lt=1 << REPLICAS_COUNT_MAX)]
Places = Annotated[tuple[Place, ...], Meta(min_length=1, max_length=REPLICAS_COUNT_MAX)]

MemberState = Literal["active", "draining"]
"""``draining`` gets no more leaderships."""


# What all members can do from these levels on: follow slots for which they do not count; keep what was
# answered at `quorum`; leave their places to the other one of two holders when they stop; upload the slots that they
# lead; serve subscriptions in their slots; read what they have shed, and serve subscriptions in parts. The last one is the highest of this version, and the cluster's own level
# is never one of the three before it.
FEATURE_HOLDERS: Final = 2
FEATURE_QUORUM: Final = 3
FEATURE_PAIRS: Final = 4
FEATURE_UPLOADS: Final = 5
FEATURE_SUBSCRIPTIONS: Final = 6
FEATURE_SHEDDING: Final = 7
FEATURE_PARTS: Final = 7


class Member(Struct, frozen=True, array_like=True):
    """One node of the cluster; ``feature_level`` is the highest that its version can do."""

    node_id: NodeId
    host: Host
    port: Port
    http_port: Port
    boot_count: Count
    feature_level: Count = 1
    state: MemberState = "active"


class SigningKey(Struct, frozen=True, array_like=True):
    """A key that signs ack ids; the newest signs, all of them verify."""

    key_id: Count
    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]

    def __repr__(self) -> str:
        return f"SigningKey(key_id={self.key_id})"


class Found(Struct, frozen=True, array_like=True, tag=1):
    """Makes a cluster of one member, which leads every slot at ``epoch``."""

    cluster_id: Annotated[str, Meta(min_length=1, max_length=64)]
    member: Member
    key: SigningKey
    # Half of what 32 bits hold: no slot lives to see the other half used up.
    epoch: Annotated[int, Meta(ge=1, lt=2**31)] = 1


class Join(Struct, frozen=True, array_like=True, tag=2):
    """Takes a node in, which may come again without its log as long as it holds no slot.

    With the feature level of holders the next epoch of all slots begins for it: the outcome counts them.
    """

    member: Member


class Boot(Struct, frozen=True, array_like=True, tag=3):
    """A member has started, with the boot counter of its directory."""

    member: Member


class Leave(Struct, frozen=True, array_like=True, tag=4):
    """Removes a member, and its replicas of slots, for good."""

    node_id: NodeId


class SlotChange(Struct, frozen=True, array_like=True):
    """What a slot becomes at ``epoch`` + 1; members are places in ``ChangeSlots.nodes``."""

    slot: SlotNumber
    epoch: Epoch
    leader: Place | None
    replicas: Places
    in_sync: Bits


class ChangeSlots(Struct, frozen=True, array_like=True, tag=5):
    """Changes all of these slots or, when one has another epoch than stated, none."""

    nodes: Annotated[tuple[NodeId, ...], Meta(max_length=MEMBERS_COUNT_MAX)]
    changes: Annotated[tuple[SlotChange, ...], Meta(max_length=SLOTS_COUNT)]


class BeginFailover(Struct, frozen=True, array_like=True, tag=6):
    """Ends the leaderships of a node: each of its slots has the next epoch, and no leader."""

    node_id: NodeId


class TakeLeadership(Struct, frozen=True, array_like=True, tag=7):
    """A replica becomes leader of slots that have none, all of (slot, epoch) or nothing."""

    node_id: NodeId
    slots: Annotated[tuple[tuple[SlotNumber, Epoch], ...], Meta(max_length=SLOTS_COUNT)]


class SetInSync(Struct, frozen=True, array_like=True, tag=8):
    """Says which replicas have what was answered, as (slot, epoch, bits); no leadership changes."""

    slots: Annotated[tuple[tuple[SlotNumber, Epoch, Bits], ...], Meta(max_length=SLOTS_COUNT)]


class PutKey(Struct, frozen=True, array_like=True, tag=9):
    """Adds a key that signs from now on; the oldest goes when there are too many."""

    key: SigningKey


class SetFeatureLevel(Struct, frozen=True, array_like=True, tag=10):
    """Allows what all members can do by now; never goes back."""

    level: Count


class Mark(Struct, frozen=True, array_like=True, tag=11):
    """Says that a member drains, or no longer does."""

    node_id: NodeId
    state: Literal["active", "draining"]


class Look(Struct, frozen=True, array_like=True, tag=12):
    """Changes nothing: once it is applied, the snapshot has all that was agreed before it."""


Command = (
    Found
    | Join
    | Boot
    | Leave
    | ChangeSlots
    | BeginFailover
    | TakeLeadership
    | SetInSync
    | PutKey
    | SetFeatureLevel
    | Mark
    | Look
)


class Request(Struct, frozen=True, array_like=True):
    """A command under the key by which its repetitions are known."""

    version: Annotated[int, Meta(ge=VERSION, le=VERSION)]
    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    command: Command


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Request)


def encode_request(key: bytes, command: Command) -> bytes:
    """The bytes that the journal and the frames hold. Raises TooLarge."""
    data = _encoder.encode(Request(VERSION, key, command))
    if len(data) > CONTROL_COMMAND_BYTES_MAX:
        raise TooLarge(
            f"a command of {len(data)} bytes exceeds {CONTROL_COMMAND_BYTES_MAX}: send it in parts"
        )
    return data


def decode_request(data: bytes) -> Request | None:
    """None for bytes that are no command of this version."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


class SlotPlan(Struct, frozen=True):
    """What a slot shall become, with members by name; ``in_sync`` are some of ``replicas``."""

    slot: int
    epoch: int
    leader: str | None
    replicas: Sequence[str]
    in_sync: Sequence[str] = ()


def change_slots(plans: Iterable[SlotPlan]) -> ChangeSlots:
    """One command for all of ``plans``. Raises KeyError for a leader that is no replica."""
    places: dict[str, int] = {}
    changes = []
    last = shape = None
    for plan in plans:
        # Of a thousand slots most become what the one before does.
        if (named := (plan.leader, plan.replicas, plan.in_sync)) != last or shape is None:
            replicas = tuple(places.setdefault(name, len(places)) for name in plan.replicas)
            leader = None if plan.leader is None else places[plan.leader]
            in_sync = sum(1 << i for i, name in enumerate(plan.replicas) if name in plan.in_sync)
            last, shape = named, (leader, replicas, in_sync)
        changes.append(SlotChange(plan.slot, plan.epoch, *shape))
    return ChangeSlots(tuple(places), tuple(changes))
