"""A member knocks at a seed where no member lives, so that nobody founds a second cluster there.

In: a seed, the links of a member. Out: a question a second while somebody else is there, or nobody.
Invariants: two knocks are less far apart than a node that is its own seed waits before it founds a
cluster; one look-up of a name is open at a time. Source: docs/design/cluster.md, ADR 0047.
"""

import asyncio
import socket
from collections.abc import Callable
from typing import Final

from sprawl.cluster.control.commands import Member
from sprawl.cluster.links import Links
from sprawl.cluster.membership.introduction import VERSION, Question, answer_of, encode
from sprawl.errors import SprawlError

_PAUSE_S: Final = 1.0
_TIMEOUT_S: Final = 2.0


class Knocking:
    """That of the member ``me``; it knocks only while ``is_due()``."""

    def __init__(self, me: Member, links: Links, is_due: Callable[[], bool]) -> None:
        self._me: Final = me
        self._links: Final = links
        self._is_due: Final = is_due
        self._question: Final = encode(Question(VERSION, me, is_knock=True))

    async def run(self, seed: tuple[str, int]) -> None:
        """Knocks at one seed until it is cancelled; not while there is a link to who answered there."""
        there: set[str] = set()
        while True:
            if self._is_due() and there.isdisjoint((self._me.node_id, *self._links.node_ids)):
                found = await asyncio.gather(*map(self._knock, await _addresses(seed)))
                there = set(filter(None, found))
            await asyncio.sleep(_PAUSE_S)

    async def _knock(self, address: tuple[str, int]) -> str | None:
        """The id of the node of this cluster that is there; None for another one, or none."""
        try:
            answer = answer_of(await self._links.ask(address, self._question, _TIMEOUT_S))
        except SprawlError as error:
            return self._me.node_id if error.members.get("reason") == "self" else None
        is_ours = answer.cluster_id == self._links.identity().cluster_id
        # An older version names all members, not itself.
        return answer.members[0].node_id if is_ours and len(answer.members) == 1 else None


async def _addresses(seed: tuple[str, int]) -> set[tuple[str, int]]:
    """Those that its name has now. Without a deadline: a look-up that is given up keeps its thread."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(*seed, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        # A container that does not run has none; gossip tells of it.
        return set()
    return {(str(address[0]), seed[1]) for *_, address in found}
