"""The Raft wire format, and its conversion to and from PySyncObj's message dicts.

Every message type is converted explicitly, and nothing is unpickled. A frame that is too large or
does not match the schema is rejected.
"""

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from sprawl.limits import CONTROL_CHUNK_BYTES, CONTROL_COMMAND_BYTES_MAX, CONTROL_FRAME_BYTES_MAX

VERSION: Final = 1
# The first byte of a PySyncObj log entry is its type.
REGULAR: Final = b"\x00"
NO_OP: Final = b"\x01"
MEMBERSHIP: Final = b"\x02"

_Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Command = Annotated[bytes, Meta(min_length=1, max_length=CONTROL_COMMAND_BYTES_MAX + 1)]


class VoteRequest(Struct, frozen=True, array_like=True, tag=1):
    """Raft's RequestVote request."""

    term: _Number
    last_index: _Number
    last_term: _Number


class Vote(Struct, frozen=True, array_like=True, tag=2):
    """Grants the sender's vote in ``term``."""

    term: _Number


class Append(Struct, frozen=True, array_like=True, tag=3):
    """Raft's AppendEntries request. Without entries it is a heartbeat."""

    term: _Number
    commit_index: _Number
    previous_index: _Number
    previous_term: _Number
    entries: tuple[tuple[_Command, _Number, _Number], ...]


class Install(Struct, frozen=True, array_like=True, tag=4):
    """One chunk of Raft's InstallSnapshot request."""

    term: _Number
    commit_index: _Number
    chunk: Annotated[bytes, Meta(max_length=CONTROL_CHUNK_BYTES)]
    is_first: bool
    is_last: bool


class Appended(Struct, frozen=True, array_like=True, tag=5):
    """A follower's response to ``Append`` or ``Install``, with the next index that it expects."""

    term: _Number
    next_index: _Number
    is_reset: bool
    is_success: bool


class Propose(Struct, frozen=True, array_like=True, tag=6):
    """A command that a follower forwards to the leader."""

    command: Annotated[bytes, Meta(min_length=1, max_length=CONTROL_COMMAND_BYTES_MAX)]


class TakeOver(Struct, frozen=True, array_like=True, tag=7):
    """Transfers leadership by telling the receiver to start an election immediately."""

    term: _Number


class PreVoteRequest(Struct, frozen=True, array_like=True, tag=8):
    """Asks whether the receiver would vote for the sender in ``term`` + 1, without side effects."""

    term: _Number
    last_index: _Number
    last_term: _Number


class PreVoteResponse(Struct, frozen=True, array_like=True, tag=9):
    """The response to a pre-vote request. ``term`` is the responder's current term."""

    asked_term: _Number
    term: _Number
    is_granted: bool


class Quiesced(Struct, frozen=True, array_like=True, tag=10):
    """Replaces a successful ``Appended`` if the follower needs no regular heartbeats.

    Its log matches and is committed up to ``index``, and it monitors the leader through their link.
    """

    term: _Number
    index: _Number


class Stalled(Struct, frozen=True, array_like=True, tag=11):
    """Sent by the event loop while Raft cannot run. The sender is not live until another frame."""


Frame = (
    VoteRequest
    | Vote
    | Append
    | Install
    | Appended
    | Propose
    | TakeOver
    | PreVoteRequest
    | PreVoteResponse
    | Quiesced
    | Stalled
)

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Frame)
_VERSION_PREFIX: Final = bytes([VERSION])


def encode_frame(frame: Frame) -> bytes:
    """Encode a frame as a version byte followed by MessagePack."""
    return _VERSION_PREFIX + _encoder.encode(frame)


def decode_frame(data: bytes) -> Frame | None:
    """Decode a frame, or return None if it is malformed, too large or of another version."""
    if len(data) > CONTROL_FRAME_BYTES_MAX or data[:1] != _VERSION_PREFIX:
        return None
    try:
        frame: Frame = _decoder.decode(memoryview(data)[1:])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None
    if isinstance(frame, Append) and not _is_contiguous(frame):
        return None
    return frame


def from_engine(message: dict[str, Any], term: int) -> Frame | None:
    """Convert a PySyncObj message to a frame, or return None if it must not be sent.

    ``term`` is the sender's current term. Raises KeyError for an unknown message type.
    """
    match message["type"]:
        case "request_vote":
            return VoteRequest(message["term"], message["last_log_index"], message["last_log_term"])
        case "response_vote":
            return Vote(message["term"])
        case "append_entries" if "serialized" in message:
            if not message["serialized"]:
                return None
            chunk, is_first, is_last = message["serialized"]
            return Install(message["term"], message["commit_index"], chunk, is_first, is_last)
        case "append_entries" if "entries" in message:
            return Append(
                message["term"],
                message["commit_index"],
                message["prevLogIdx"],
                message["prevLogTerm"],
                tuple(message["entries"]),
            )
        case "next_node_idx":
            return Appended(term, message["next_node_idx"], message["reset"], message["success"])
        case "apply_command" if "request_id" not in message:
            # A deposed leader must drop its pending voter changes instead of forwarding them.
            kind, command = message["command"][:1], message["command"][1:]
            return Propose(command) if kind == REGULAR else None
        case "timeout_now":
            return TakeOver(message["term"])
    raise KeyError(f"a message {message['type']} with {sorted(message)} has no frame")


def to_engine(frame: Frame) -> dict[str, Any]:
    """Convert a frame to a PySyncObj message. Raise KeyError if it has no equivalent."""
    match frame:
        case VoteRequest(term, last_index, last_term):
            return {
                "type": "request_vote",
                "term": term,
                "last_log_index": last_index,
                "last_log_term": last_term,
            }
        case Vote(term):
            return {"type": "response_vote", "term": term}
        case Append(term, commit_index, previous_index, previous_term, entries):
            return {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "prevLogIdx": previous_index,
                "prevLogTerm": previous_term,
                "entries": list(entries),
            }
        case Install(term, commit_index, chunk, is_first, is_last):
            return {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "serialized": (chunk, is_first, is_last),
            }
        case Appended(_, next_index, is_reset, is_success):
            return {
                "type": "next_node_idx",
                "next_node_idx": next_index,
                "reset": is_reset,
                "success": is_success,
            }
        case Propose(command):
            return {"type": "apply_command", "command": REGULAR + command}
        case TakeOver(term):
            return {"type": "timeout_now", "term": term}
    raise KeyError(f"{type(frame).__name__} is not for the engine")


class Change(Struct, frozen=True, array_like=True):
    """A configuration change that adds (``add``) or removes (``rem``) one voter."""

    kind: str
    node_id: str


_change_decoder: Final = msgspec.msgpack.Decoder(Change)


class ChangeCodec:
    """Replaces ``pickle`` inside PySyncObj. It supports only voter changes."""

    @staticmethod
    def dumps(request: list[Any]) -> bytes:
        """Encode the first two items of ``[kind, node id, node]``."""
        return _encoder.encode(Change(request[0], request[1]))

    @staticmethod
    def loads(data: bytes) -> tuple[str, str]:
        """Decode (kind, node id). Invalid input yields a kind that the library ignores."""
        try:
            change = _change_decoder.decode(data)
        except msgspec.MsgspecError, UnicodeDecodeError:
            return "none", ""
        return change.kind, change.node_id


def _is_contiguous(frame: Append) -> bool:
    """Return whether the entries have consecutive indexes and valid, non-decreasing terms."""
    term = frame.previous_term
    for expected_index, (_, entry_index, entry_term) in enumerate(
        frame.entries, frame.previous_index + 1
    ):
        if entry_index != expected_index or not term <= entry_term <= frame.term:
            return False
        term = entry_term
    return True
