"""Who has no link to whom, where gossip hears them all: datagrams find a way around a cut, and links do not.

In: who is alive, who is linked, what the others say of themselves. Out: who has not been reached for some looks, who reaches more, and
through whom the others are reached. No clock: looks are counted. Source: docs/design/leaders.md.
"""

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Annotated, Final

import msgspec

from sprawl.cluster.gossip.member import NodeId
from sprawl.limits import (
    GOSSIP_META_BYTES_MAX,
    MEMBERS_COUNT_MAX,
    REPLICA_APART_TICKS,
    REPLICA_LOST_TICKS,
)


class _Word(msgspec.Struct, frozen=True, array_like=True):
    """What a node says of itself by gossip; later versions add members at the end."""

    apart: Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=GOSSIP_META_BYTES_MAX)]


_decoder: Final = msgspec.msgpack.Decoder(_Word)


def encode_apart(
    apart: Collection[str], voters: Collection[str] = (), holders: Collection[str] = ()
) -> bytes:
    """As many of them as there is room for: voters first, then holders."""
    names = sorted(apart, key=lambda name: (name not in voters, name not in holders, name))
    while len(told := msgspec.msgpack.encode(_Word(tuple(names)))) > GOSSIP_META_BYTES_MAX:
        names.pop()
    return told


@lru_cache(MEMBERS_COUNT_MAX)
def decode_apart(told: bytes) -> frozenset[str] | None:
    """None where a node does not say: it is of an older version, or holds nothing. Nor does what is no such word."""
    try:
        return frozenset(_decoder.decode(told).apart)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


def relays(
    apart: Collection[str], words: Mapping[str, frozenset[str] | None], linked: Collection[str]
) -> dict[str, str]:
    """For each node to which there is no link one of the ``linked`` that says that it has links to all of these, or else to that one."""
    ways = {}
    told = {name: word for name in linked if (word := words.get(name)) is not None}
    for name in apart:
        between = [(len(word), other) for other, word in told.items() if name not in word]
        if between:
            ways[name] = min(between)[1]
    return ways


class Apart:
    """What one node knows of its own links."""

    def __init__(self) -> None:
        self._looks: dict[str, int] = {}
        # Who has a link, and was heard of since it has.
        self._linked: frozenset[str] = frozenset()

    def look(
        self, living: Collection[str], linked: Collection[str], there: Collection[str]
    ) -> None:
        """So it is now. Who was missed while it lived, or had a link until now, is missed as long as it may be ``there``.

        It may be suspected now and then, and a suspicion can last longer than publishes should wait.
        """
        known = self._linked.union(self._looks).intersection(there)
        missing = known.union(living).difference(linked)
        self._linked = self._linked.union(living).intersection(linked)
        self._looks = {name: self._looks.get(name, 0) + 1 for name in missing}

    @property
    def known(self) -> frozenset[str]:
        """Who could not be reached for longer than a new connection takes."""
        return self._missed(REPLICA_APART_TICKS)

    @property
    def lost(self) -> frozenset[str]:
        """Who could not be reached for so long that others do its work."""
        return self._missed(REPLICA_LOST_TICKS)

    def better(
        self,
        words: Mapping[str, frozenset[str] | None],
        able: Collection[str],
        needed: Collection[str | None],
    ) -> str | None:
        """Who of those that are ``able`` says that it has links to more of the ``needed`` than this node."""
        counts = [
            (len(word.intersection(needed)), name)
            for name in able
            if (word := words.get(name)) is not None
        ]
        count, name = min(counts, default=(len(self.known), ""))
        return name if count < len(self.known.intersection(needed)) else None

    def linked_to_all(
        self, words: Mapping[str, frozenset[str] | None], able: Collection[str]
    ) -> str | None:
        """Who of those that are ``able`` says that it misses nobody, where this node has lost one that lives.

        Only that is certain of nodes that do not vote: a word may have had no room for them.
        """
        if self.lost.isdisjoint(words):
            return None
        return min((name for name in able if words.get(name) == frozenset()), default=None)

    def _missed(self, looks_min: int) -> frozenset[str]:
        return frozenset(name for name, looks in self._looks.items() if looks >= looks_min)
