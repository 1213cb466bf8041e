"""One node's part in the agreement, driven step by step.

In: frames of peers, commands with their keys, the time. Out: by ``take``, frames, outcomes and a
new ``ClusterState``. Invariants: what ``take`` gives is synced; without new input and time nothing
happens; the same input, times and randomness give the same output. It has files and no thread, so
one loop can drive a whole cluster under a virtual clock. Raises StartError (opening) and
DiskFailed. Source: docs/design/control.md.
"""

import dataclasses
import logging
from collections.abc import Sequence
from pathlib import Path
from random import Random
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from msgspec import Struct

from sprawl._native import SlotTable
from sprawl.clock import SECOND_NS
from sprawl.cluster.control.engine import Engine, Timing
from sprawl.cluster.control.journal import Journal
from sprawl.cluster.control.snapshot import load_snapshot
from sprawl.cluster.control.state import ClusterState
from sprawl.cluster.control.state_machine import Machine, Outcome, decode_state
from sprawl.cluster.control.wire import Propose, decode_frame, encode_frame
from sprawl.errors import DiskFull, StartError
from sprawl.limits import (
    CONTROL_JOURNAL_BYTES_COMPACT,
    CONTROL_JOURNAL_BYTES_MAX,
)

_log: Final = logging.getLogger("sprawl.cluster")
FOLDER_NAME: Final = "raft"
# A command that was not applied by then may have been lost on the way to the leader.
_RESEND_NS: Final = SECOND_NS // 2
_FULL_RETRY_NS: Final = SECOND_NS
_REPORT_NS: Final = 60 * SECOND_NS


class Output(NamedTuple):
    """What a step gave out: frames by node id, outcomes by key, and the state when it is another.

    ``is_more``: something was synced that another tick may act upon at once.
    """

    frames: tuple[tuple[str, bytes], ...] = ()
    outcomes: tuple[tuple[bytes, Outcome], ...] = ()
    state: ClusterState | None = None
    is_more: bool = False


class _Open(Struct):
    """A command without an outcome; ``sent_term`` is -1 until it was sent."""

    body: bytes
    sent_term: int = -1
    sent_ns: int = 0


class Consensus:
    """Opens or makes the files under ``folder``; a new node starts with the ``voters`` it is given.

    ``(node_id,)`` founds a cluster of its own; those of a cluster wait for them to take this node
    in. What the files say comes first.
    """

    def __init__(
        self,
        folder: Path,
        node_id: str,
        voters: Sequence[str],
        *,
        rng: Random,
        now_ns: int,
        timing: Timing | None = None,
    ) -> None:
        self._node_id = node_id
        self._machine = Machine()
        self._open: dict[bytes, _Open] = {}
        self._outcomes: list[tuple[bytes, Outcome]] = []
        self._now_ns = now_ns
        self._full_until_ns: int | None = None
        self._refused_count = 0
        self._report_at_ns = now_ns
        self._revision = -1
        self._wanted_revision = -1
        self._wanted_names: tuple[frozenset[str], frozenset[str]] = frozenset(), frozenset()
        self._published = last = ClusterState(node_id)
        # What of it comes from the engine.
        self._shown = last.term, last.leader_id, last.applied_index, last.voters, last.is_writable
        folder.mkdir(mode=0o700, exist_ok=True)
        snapshot = load_snapshot(folder)
        if snapshot is not None:
            try:
                decode_state(snapshot.state)
            except ValueError as error:
                detail = f"{folder}: its snapshot is of another version: {error}"
                raise StartError(detail, code="directory_unreadable") from error
        self._journal = Journal(folder, voters, must_exist=snapshot is not None)
        try:
            self._engine = Engine(
                node_id,
                folder,
                self._journal,
                snapshot,
                self,
                timing=timing or Timing(),
                rng=rng,
                now_ns=now_ns,
            )
        except BaseException:
            self._journal.close()
            raise

    @property
    def is_alone(self) -> bool:
        """Whether nothing happens here by time alone: this node leads, and there is no other."""
        return self._engine.is_leader and len(self._engine.voters | self._wanted()[1]) == 1

    def receive(self, node_id: str, body: bytes, now_ns: int) -> None:
        """Takes what a peer has sent; anything that is no frame is dropped and counted."""
        self._now_ns = now_ns
        if self._full_until_ns is not None:
            return
        frame = decode_frame(body)
        if frame is None or node_id == self._node_id:
            self._refused_count += 1
            return
        if isinstance(frame, Propose) and self._is_crowded():
            return
        self._engine.receive(node_id, frame, now_ns)

    def propose(self, key: bytes, request: bytes) -> None:
        """Has the command of ``encode_request`` agreed on, under its ``key``.

        It is sent until ``take`` gives its outcome or ``forget`` ends it.
        """
        self._open[key] = _Open(request)

    def forget(self, key: bytes) -> bool:
        """Ends the wait for an outcome; whether the command may be agreed on all the same."""
        waiting = self._open.pop(key, None)
        return waiting is None or waiting.sent_term >= 0

    def hand_over(self, node_id: str | None = None) -> None:
        """Asks another voter, or the one named, to lead; in vain while none has caught up."""
        self._engine.hand_over(node_id)

    def go_on_alone(self, gone: str) -> str:
        """Has this node agree with itself from now on, where only the vote of ``gone`` is missing; else says why not.

        It has to have all that the two had, by whatever its log says, agreed on or not.
        """
        engine = self._engine
        if engine.leader_id is not None:
            return "a majority of the voters can be reached: remove it without force"
        named = ", ".join(sorted(engine.voters))
        if self._node_id not in engine.voters:
            return f"{named} went on without this node, and may have messages that are not here"
        if engine.voters != {self._node_id, gone}:
            return (
                f"this is for one of two voters whose other one is lost, and here {named} vote: start again "
                "as many as make a majority, and remove it without force"
            )
        later = Machine()
        later.restore(self._machine.encode())
        for command in engine.open_commands:
            later.apply(command)
        if why := later.objection(gone):
            return f"this node does not have everything: {why}"
        engine.go_on_alone(gone)
        return ""

    def tick(self, now_ns: int) -> None:
        """Does all that is due."""
        self._now_ns = now_ns
        if self._full_until_ns is not None and now_ns < self._full_until_ns:
            return
        if self._full_until_ns is None:
            self._send_open()
            self._engine.tick(now_ns)
            self._engine.match_voters(*self._wanted())
            if self._journal.file_bytes > CONTROL_JOURNAL_BYTES_COMPACT:
                self._engine.compact()
        self._report()

    def take(self) -> Output:
        """Syncs the journal, and then gives out everything since the last call.

        On a full disk all of it is held back, but for a state that says so.
        """
        if self._full_until_ns is not None and self._now_ns < self._full_until_ns:
            return Output()
        is_more = self._journal.is_behind
        try:
            self._journal.sync()
        except DiskFull as error:
            if self._full_until_ns is None:
                _log.error("%s; this node takes no part until there is room", error.detail)
            self._full_until_ns = self._now_ns + _FULL_RETRY_NS
            return Output(state=self._publish(is_writable=False))
        self._full_until_ns = None
        frames, self._engine.frames = self._engine.frames, []
        # By receiver, each in its order: the engine keeps its peers in sets.
        frames.sort(key=lambda sent: sent[0])
        outcomes, self._outcomes = self._outcomes, []
        return Output(
            tuple((node_id, encode_frame(frame)) for node_id, frame in frames),
            tuple(outcomes),
            self._publish(is_writable=True),
            is_more,
        )

    def close(self) -> None:
        """Gives the files back; what was not taken is not kept."""
        self._engine.close()

    # What the engine calls.

    def apply(self, command: bytes) -> None:
        """An agreed command."""
        key, outcome = self._machine.apply(command)
        self._settle(key, outcome)

    def capture(self) -> bytes:
        """The whole state."""
        return self._machine.encode()

    def check(self, state: bytes) -> None:
        """Raises ValueError for what is no state."""
        decode_state(state)

    def restore(self, state: bytes) -> None:
        """Becomes a state that was checked."""
        self._machine.restore(state)
        for key in list(self._open):
            outcome = self._machine.outcome(key)
            if outcome is not None:
                self._settle(key, outcome)

    def _settle(self, key: bytes, outcome: Outcome) -> None:
        if self._open.pop(key, None) is not None:
            self._outcomes.append((key, outcome))

    def _send_open(self) -> None:
        """Sends commands that the leader of this term has not had, or may not have had."""
        if not self._open:
            return
        engine = self._engine
        leader_id, term = engine.leader_id, engine.term
        if leader_id is None or self._is_crowded():
            return
        for waiting in self._open.values():
            is_late = self._now_ns - waiting.sent_ns >= _RESEND_NS
            if waiting.sent_term != term or (is_late and leader_id != self._node_id):
                waiting.sent_term, waiting.sent_ns = term, self._now_ns
                engine.propose(waiting.body)

    def _is_crowded(self) -> bool:
        """Whether the journal is at its bound: commands wait, here or where they come from."""
        return self._journal.file_bytes > CONTROL_JOURNAL_BYTES_MAX

    def _wanted(self) -> tuple[frozenset[str], frozenset[str]]:
        """Who shall vote, and all members, by the state."""
        if self._wanted_revision != self._machine.revision:
            self._wanted_revision = self._machine.revision
            members = frozenset(self._machine.state.members)
            self._wanted_names = frozenset(self._machine.voters()), members
        return self._wanted_names

    def _publish(self, *, is_writable: bool) -> ClusterState | None:
        """The state for the others, when it differs from the last one."""
        engine, agreed, last = self._engine, self._machine.state, self._published
        leader_id = engine.leader_id if is_writable else None
        if leader_id == self._node_id and not engine.is_leader:
            leader_id = None
        now = (engine.term, leader_id, engine.applied_index, engine.voters, is_writable)
        if now == self._shown and self._revision == self._machine.revision:
            return None
        self._shown = now
        changes: dict[str, Any] = {}
        if self._revision != self._machine.revision:
            self._revision = self._machine.revision
            table = last.table
            if agreed.table_epoch != last.table_epoch:
                nodes = [name or f"free place {at}" for at, name in enumerate(agreed.nodes)]
                table = SlotTable(nodes, agreed.slots, agreed.table_epoch)
            changes = {
                "cluster_id": agreed.cluster_id,
                "members": MappingProxyType(agreed.members),
                "table": table,
                "feature_level": agreed.feature_level,
                "keys": agreed.keys,
            }
        state = dataclasses.replace(
            last,
            term=engine.term,
            leader_id=leader_id,
            applied_index=engine.applied_index,
            voters=engine.voters,
            is_writable=is_writable,
            **changes,
        )
        self._published = state
        return state

    def _report(self) -> None:
        if self._refused_count and self._now_ns >= self._report_at_ns:
            _log.warning("%d frames of peers were no frames: dropped", self._refused_count)
            self._refused_count = 0
            self._report_at_ns = self._now_ns + _REPORT_NS
