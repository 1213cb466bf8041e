"""What the head of a subscription asks the leaders of its partitions, and what these say.

In and out: msgpack, drawn in docs/design/subscription-parts.md. Invariants: a question names the revision and the slots that it is
for; numbers are bounded before anything is done; what no version knows ends the link.
"""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from sprawl.delivery.standings import Standings
from sprawl.errors import LinkBroken
from sprawl.limits import (
    LEASE_S_MAX,
    PART_POSITIONS_MAX,
    PULL_MESSAGES_MAX,
    REASON_LENGTH_MAX,
    SLOTS_COUNT,
)

Verb = Literal["ack", "nack", "defer", "extend", "term"]
"""``defer``: a nack of a message that nobody has tried, so that the attempt does not count."""

Form = Literal["json", "ndjson", "sse", "ws-json"]
"""How messages are written: elements of a JSON array, lines, events, frames of a WebSocket."""

_U64 = Annotated[int, Meta(ge=0)]
_U32 = Annotated[int, Meta(ge=0, lt=2**32)]
_I63 = Annotated[int, Meta(ge=0, le=2**63 - 1)]

Position = tuple[tuple[_U64, Annotated[int, Meta(ge=0, lt=2**16)]], _I63, _I63]
"""Topic id and partition, the next offset, and the append time from which on where that is not found yet."""


KeyReport = tuple[_U64, list[Annotated[int, Meta(ge=0, lt=2**16)]], _I63, list[tuple[_I63, _U64]]]
"""Topic id, partitions, the time up to which it is complete, and (append time, hash) of unsettled keys."""


class Directive(Struct, frozen=True, array_like=True):
    """What a partition leader needs to know about the other leaders; see ``coordination.py``."""

    allows_suspects: bool = True
    wanted_topics: list[_U64] = []
    reports: list[KeyReport] = []


class Withheld(Struct, frozen=True, array_like=True):
    """What a partition leader is withholding, and the key reports that it was asked for."""

    has_suspects: bool = False
    fenced_topics: list[_U64] = []
    reports: list[KeyReport] = []


class Address(Struct, frozen=True, array_like=True):
    """Which part is asked: that with these slots, a bit each. With ``wants_shares`` it tells what each consumer has."""

    number: _U64
    revision: _U32
    slots: Annotated[bytes, Meta(max_length=SLOTS_COUNT // 8)]
    wants_shares: bool = False
    directive: Directive | None = None


class _Question(Struct, array_like=True, forbid_unknown_fields=True):
    pass


class Take(_Question, tag=1):
    """Messages that are there now."""

    consumer: _U32
    form: Form
    messages_max: Annotated[int, Meta(ge=1, le=PULL_MESSAGES_MAX)]
    bytes_max: _U32
    lease_ns: _I63


class Judge(_Question, tag=2):
    """What a consumer says of messages."""

    verb: Verb
    ack_ids: Annotated[list[str], Meta(max_length=PULL_MESSAGES_MAX)]
    seconds: Annotated[float, Meta(ge=0, le=2 * LEASE_S_MAX)] | None
    reason: Annotated[str, Meta(max_length=REASON_LENGTH_MAX)]

    def __post_init__(self) -> None:
        is_timed = self.seconds is not None
        if self.verb != "nack" and is_timed != (self.verb in {"defer", "extend"}):
            raise ValueError(f"{self.verb} with {self.seconds} seconds is no verdict")


class Sent(_Question, tag=3):
    """What a consumer was given has left, and that is its ack."""

    consumer: _U32


class Look(_Question, tag=4):
    """Nothing but what every answer says."""


class Show(_Question, tag=5):
    """How it stands."""


class Bury(_Question, tag=6):
    """It is to store all its dead letters."""


class Seek(_Question, tag=7):
    """It is to go on elsewhere."""

    positions: Annotated[list[Position], Meta(max_length=PART_POSITIONS_MAX)]


class Rest(_Question, tag=8):
    """More of messages that were too many bytes for one answer."""

    number: _U64


Question = Take | Judge | Sent | Look | Show | Bury | Seek | Rest


class Answer(Struct, array_like=True):
    """How a part is now, then what it was asked for.

    ``due_in_ns``: until a lease or a wait is over there, None: never. ``shares``: consumers with their messages and bytes.
    ``rest``: the number by which more of ``data`` is asked for, 0: it is whole.
    ``leased_for_ns``: time until the last lease ends, in response to ``Show``.
    """

    due_in_ns: int | None = None
    has_more: bool = False
    shares: list[tuple[int, int, int]] = []
    stalled: list[int] = []
    data: bytes = b""
    messages: int = 0
    gaps: tuple[dict[str, object], ...] = ()
    rest: int = 0
    outcome: list[str] = []
    standings: Standings | None = None
    withheld: Withheld | None = None
    leased_for_ns: int = 0


encode: Final = msgspec.msgpack.Encoder().encode
_questions: Final = msgspec.msgpack.Decoder(tuple[Address, Question])
_answers: Final = msgspec.msgpack.Decoder(Answer)
_MALFORMED: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


def question_of(body: bytes) -> tuple[Address, Question]:
    """Who is asked what. Raises LinkBroken for what is no question."""
    try:
        return _questions.decode(body)
    except _MALFORMED as error:
        raise LinkBroken(f"a question about a subscription: {error}") from error


def answer_of(body: bytes) -> Answer:
    """What a part says. Raises LinkBroken for what is no answer."""
    try:
        return _answers.decode(body)
    except _MALFORMED as error:
        raise LinkBroken(f"an answer about a subscription: {error}") from error
