"""A member knocks at a seed where no member lives, so that nobody founds a second cluster there.

In: a seed, the links of a member. Out: a question a second while somebody else is there, or nobody.
Invariants: two knocks are less far apart than a node that is its own seed waits before it founds a
cluster; a seed that was never of this cluster is not disturbed; one look-up of a name is open at a
time. Source: docs/design/cluster.md, ADR 0047.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Final

from sprawl import portable
from sprawl.cluster.control.commands import Member
from sprawl.cluster.links import Links
from sprawl.cluster.membership.join_protocol import VERSION, Question, answer_of, encode
from sprawl.errors import SprawlError
from sprawl.log.place import sync_folder

_log: Final = logging.getLogger("sprawl.cluster")

_PAUSE_S: Final = 1.0
_TIMEOUT_S: Final = 2.0


class Knocking:
    """That of the member ``me``; it knocks only while ``is_due()``.

    The file ``notes`` has the seeds at which it has met another node of its cluster, one a line.
    """

    def __init__(self, me: Member, links: Links, notes: Path, is_due: Callable[[], bool]) -> None:
        self._me: Final = me
        self._links: Final = links
        self._notes: Final = notes
        self._is_due: Final = is_due
        self._met: Final = set(notes.read_text(errors="replace").split() if notes.exists() else ())

    async def run(self, seed: str, address: tuple[str, int]) -> None:
        """Knocks at one seed until it is cancelled; not while there is a link to who answered there."""
        there: set[str] = set()
        while True:
            if self._is_due() and there.isdisjoint((self._me.node_id, *self._links.node_ids)):
                knocks = [self._knock(seed, each) for each in await _addresses(address)]
                there = set(filter(None, await asyncio.gather(*knocks)))
            await asyncio.sleep(_PAUSE_S)

    async def _knock(self, seed: str, address: tuple[str, int]) -> str | None:
        """The id of the node of this cluster that is there; None for another one, or none."""
        question = Question(VERSION, self._me, is_knock=True, has_met=seed in self._met)
        try:
            answer = answer_of(await self._links.ask(address, encode(question), _TIMEOUT_S))
        except SprawlError as error:
            return self._me.node_id if error.members.get("reason") == "self" else None
        if answer.cluster_id != self._links.identity().cluster_id:
            return None
        if seed not in self._met:
            self._met.add(seed)
            await asyncio.to_thread(self._note, seed)
        # An older version names all members, not itself.
        return answer.members[0].node_id if len(answer.members) == 1 else None

    def _note(self, seed: str) -> None:
        try:
            with self._notes.open("a") as file:
                file.write(f"{seed}\n")
                file.flush()
                portable.fsync(file.fileno())
            sync_folder(self._notes.parent)
        except OSError as error:
            # A full disk ends no node; the next start tries again.
            _log.warning("Cannot note that seed %s is of this cluster: %s", seed, error)


async def _addresses(seed: tuple[str, int]) -> set[tuple[str, int]]:
    """Those that its name has now. Without a deadline: a look-up that is given up keeps its thread."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(*seed, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        # A container that does not run has none; gossip tells of it.
        return set()
    return {(str(address[0]), seed[1]) for *_, address in found}
