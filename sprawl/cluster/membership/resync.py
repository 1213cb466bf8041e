"""A member with an old disk: how it finds that out before it votes, and whether the others can do without it.

In: what members know of its starts; what was agreed on, and who answers. Out: whose frames of the agreement it
takes; sentences. Invariant: it is removed only while others lead and hold all that it was counted for, and have a
majority without it. Source: docs/design/cluster.md, An old disk.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Iterator
from typing import Any, Final

from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Member
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.membership.join_protocol import VERSION, Answer, Question, answer_of, encode
from sprawl.errors import SprawlError
from sprawl.model import short_id

_log: Final = logging.getLogger("sprawl.cluster")

_ASK_TIMEOUT_S: Final = 2.0


class Witnesses:
    """Members that were asked which start of this node they know, while its journal may be an old one.

    ``has_missed(start)`` says whether that was with another disk; then ``found`` gets it, and the answer.
    """

    def __init__(
        self,
        me: Member,
        links: Links,
        *,
        spawn: Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"],
        has_missed: Callable[[int], bool],
        found: Callable[[int, Answer], None],
    ) -> None:
        self._me: Final = me
        self._links: Final = links
        self._spawn: Final = spawn
        self._has_missed: Final = has_missed
        self._found: Final = found
        self._asked: Final[set[str]] = set()
        self._content: Final[set[str]] = set()

    def ask(self, node_id: str) -> bool:
        """Whether a member knows of nothing that this directory has missed; it is asked when it has not said so."""
        if node_id in self._content:
            return True
        if node_id not in self._asked:
            self._asked.add(node_id)
            self._spawn("cluster.witness", self._hear(node_id))
        return False

    def forget(self, node_id: str) -> None:
        """What a member said holds as long as its link."""
        self._content.discard(node_id)

    async def _hear(self, node_id: str) -> None:
        question = encode(Question(VERSION, self._me))
        try:
            data = await self._links.call(node_id, Channel.JOIN, question, _ASK_TIMEOUT_S)
            answer = answer_of(data)
        except SprawlError as error:
            # Its next frame has it asked again.
            _log.debug("node %s: %s", short_id(node_id), error.detail)
            return
        finally:
            self._asked.remove(node_id)
        start = answer.known_start(self._me.node_id)
        if start is not None and self._has_missed(start):
            self._found(start, answer)
        else:
            self._content.add(node_id)


def refusal(state: ClusterState, old: str) -> str:
    """Why the others cannot do without a member, however long it waits, and what can be done; empty when they may."""
    if old in state.voters and len(state.voters) == 2:
        (other,) = state.voters - {old}
        return (
            f"node {short_id(other)} has no majority without it. When that disk is lost, say on the host of that node: "
            f"sprawlctl cluster remove {old} --force, and start this one with an empty directory"
        )
    if state.voters == {old} or any(not others for _, others in _held(state, old)):
        return "no other node holds its messages"
    return ""


def obstacle(state: ClusterState, old: str, sound: Collection[str]) -> str:
    """Why they cannot do without it now; ``sound`` are those that answer, and have a log that takes part."""
    held = list(_held(state, old))
    # Of the two that are left of a slot both are needed.
    if missing := {name for _, others in held for name in others}.difference(sound):
        named = ", ".join(f"node {short_id(name)}" for name in sorted(missing))
        return f"{named} must answer, with a sound log"
    if any(leader in (None, old) for leader, _ in held):
        return "others do not lead all of its slots yet"
    return ""


def _held(state: ClusterState, node_id: str) -> Iterator[tuple[str | None, set[str]]]:
    """The leader and the other replicas of each kind of slot of which a member is a replica."""
    if state.table is None:
        return
    names = state.table.members
    for (leader, _, places, _), _ in state.table.groups():
        replicas = {names[at] for at in places}
        if node_id in replicas:
            yield None if leader is None else names[leader], replicas - {node_id}
