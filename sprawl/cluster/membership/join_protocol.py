"""What a node asks another one before it is a member, and what it hears.

In: msgpack of the channel ``join``. Out: ``Question`` and ``Answer``. Invariants: sizes are bounded
before anything is kept; whoever asks has proved a secret of the cluster. Source:
docs/design/cluster.md.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from sprawl.cluster.control.commands import Count, Member, NodeId
from sprawl.errors import LinkBroken
from sprawl.limits import GOSSIP_SEEDS_MAX, MEMBERS_COUNT_MAX, SETTING_BYTES_MAX

VERSION: Final = 1

_Version = Annotated[int, Meta(ge=VERSION, le=VERSION)]
_Seed = Annotated[str, Meta(max_length=SETTING_BYTES_MAX)]


class Question(Struct, frozen=True, array_like=True):
    """Who asks; with ``joins`` it wants to be taken in, else to know what there is.

    ``is_volatile``: it has no disk tier, so whatever it held may be gone. ``is_member``: it has been one, and only what is agreed on
    by now says whether it still is; older versions answer by what they knew when they stopped. ``replaces``: the cluster knows it by this
    start, which was with another disk; it asks whether it may be removed and taken in anew or, with ``joins``, to be.
    ``is_knock``: it is in a cluster, and has who is asked as a seed; the answer names that one alone, with its cluster. ``has_met``: it has
    once met a node of its own cluster at that seed, which is no slip of whoever named it.
    """

    version: _Version
    member: Member
    joins: bool = False
    is_volatile: bool = False
    is_member: bool = False
    replaces: Count = 0
    is_knock: bool = False
    has_met: bool = False


class Answer(Struct, frozen=True, array_like=True):
    """The cluster of who answers, empty while it serves none; then ``seeds`` are those it asks itself.

    Then it is the only one of ``members``, too, and ``voters`` are ``Forming.named``: older versions say neither.
    ``has_records``: it serves in a moment, alone if nobody has a cluster for it. ``may_resync``: the others can do without the
    start that who asked replaces; older versions never say so.
    """

    version: _Version
    cluster_id: Annotated[str, Meta(max_length=64)] = ""
    seeds: Annotated[tuple[_Seed, ...], Meta(max_length=GOSSIP_SEEDS_MAX)] = ()
    has_records: bool = False
    members: Annotated[tuple[Member, ...], Meta(max_length=MEMBERS_COUNT_MAX)] = ()
    voters: Annotated[tuple[NodeId, ...], Meta(max_length=MEMBERS_COUNT_MAX)] = ()
    may_resync: bool = False

    def known_start(self, node_id: str) -> int | None:
        """The boot counter by which a node is known; None when it is no member."""
        return next((known.boot_count for known in self.members if known.node_id == node_id), None)


_encoder: Final = msgspec.msgpack.Encoder()
_questions: Final = msgspec.msgpack.Decoder(Question)
_answers: Final = msgspec.msgpack.Decoder(Answer)


def encode(said: Question | Answer) -> bytes:
    """The bytes on the link."""
    return _encoder.encode(said)


def question_of(data: bytes) -> Question:
    """Raises LinkBroken for what is no question of this version."""
    try:
        return _questions.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise LinkBroken("a node asked something that this version does not know") from error


def answer_of(data: bytes) -> Answer:
    """Raises LinkBroken for what is no answer of this version."""
    try:
        return _answers.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise LinkBroken("a seed answered something that this version does not know") from error
