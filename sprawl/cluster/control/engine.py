"""PySyncObj as the engine of Raft, with journal, codec, clock and randomness of our own.

In: frames of peers, commands, the time. Out: frames, and entries to apply in order. Invariants: of
the library only its module ``syncobj`` runs, as a copy of this engine's own: no socket, thread,
fork, file or pickle of it is ever used; what it leaves open is closed here and nowhere else, each
with a test. Nothing here waits. Source: docs/design/control.md,
docs/adr/0022-pysyncobj-contained.md; Ongaro 2014, chapters 3, 4 and 9.6.
"""

from collections.abc import Callable, Iterable
from functools import cache, lru_cache
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol

from msgspec import Struct, structs

from sprawl.clock import SECOND_NS
from sprawl.cluster.control.journal import Entry, Journal
from sprawl.cluster.control.pysyncobj_adapters import Guards, Poller, Snapshots, Transport, own_copy
from sprawl.cluster.control.snapshot import Snapshot
from sprawl.cluster.control.wire import (
    MEMBERSHIP,
    NO_OP,
    REGULAR,
    Append,
    Appended,
    Canvass,
    ChangeCodec,
    Frame,
    Install,
    Propose,
    Support,
    Vote,
    VoteRequest,
    to_engine,
)
from sprawl.limits import (
    CONTROL_BATCH_BYTES_MAX,
    CONTROL_INBOX_MAX,
    CONTROL_PROPOSALS_MAX,
    MEMBERS_COUNT_MAX,
)

# The library's number for this role.
_FOLLOWER: Final = 0
_COMPACT_ENTRIES: Final = 2_000
_COMPACT_S: Final = 3_600
# The longest time without a tick of the library: so much later is what it does by time alone, as a snapshot after an hour.
_TICK_S: Final = 10.0
# A voter that has answered none of so many signs of life may be dead.
_SILENT_HEARTBEATS: Final = 3


class Timing(Struct, frozen=True):
    """Seconds of the elections; a leader without a majority for ``fallback_s`` leads no more."""

    election_min_s: float = 0.5
    election_max_s: float = 1.0
    heartbeat_s: float = 0.1
    fallback_s: float = 1.0


class Applied(Protocol):
    """What the agreed commands make; only ``check`` raises, and then ValueError."""

    def apply(self, command: bytes) -> None:
        """The next agreed command."""

    def capture(self) -> bytes:
        """All that the commands so far have made."""

    def check(self, state: bytes) -> None:
        """Whether these bytes are such a state."""

    def restore(self, state: bytes) -> None:
        """Becomes what ``capture`` gave, which was checked."""


class Engine:
    """One member's part of Raft. The time is what the last ``receive`` or ``tick`` was given."""

    def __init__(
        self,
        node_id: str,
        folder: Path,
        journal: Journal,
        snapshot: Snapshot | None,
        applied: Applied,
        *,
        timing: Timing,
        rng: Random,
        now_ns: int,
    ) -> None:
        self.node_id: Final = node_id
        self.frames: list[tuple[str, Frame]] = []
        self._journal = journal
        self._applied = applied
        self._timing = timing
        self._rng = rng
        self._now_s = now_ns / SECOND_NS
        self._leader_heard_s = -1e9
        self._canvass_at_s = 0.0
        self._supporters: set[str] = set()
        self._votes: set[str] = set()
        self._votes_term = -1
        self._is_agreed = False
        # Where the logs of followers are known to differ from this leader's, by the term in which they said so.
        self._differ: dict[str, tuple[int, int]] = {}
        self._known_voters: frozenset[str] | None = None
        # When a tick is due at the latest; whether something was proposed that the library has not sent.
        self._tick_at_s = 0.0
        self._is_asked = True
        # The voters as of the last applied entry; whether this node is one as of the last entry.
        self._voters = set(journal.voters)
        if snapshot is not None:
            self._voters = set(snapshot.voters)
        journal.align(None if snapshot is None else _newest(snapshot))
        voters = self._voters_at_the_end(snapshot.index if snapshot else 0)
        self._is_voter = node_id in voters
        library = own_copy()
        self._snapshots = Snapshots(self, folder, snapshot)
        library.createJournal = lambda _: journal
        library.Serializer = lambda *_: self._snapshots
        library.createPoller = lambda _: Poller()
        library.PIPE_NOTIFIER_ENABLED = False
        library.monotonicTime = lambda: self._now_s
        library.random = rng
        library.pickle = ChangeCodec
        self._node: Callable[[str], Any] = lru_cache(MEMBERS_COUNT_MAX)(_named(library.Node))
        self._transport = Transport(self)
        self._raft: Any = type("Raft", (Guards, library.SyncObj), {"engine": self})(
            self._node(node_id),
            [self._node(name) for name in sorted(voters - {node_id})],
            conf=self._conf(library),
            nodeClass=self._node,
            transport=self._transport,
        )
        for node in self._raft.otherNodes:
            self._transport.addNode(node)
        if snapshot is not None:
            self._raft._SyncObj__raftLastApplied = snapshot.index  # noqa: SLF001
            applied.restore(snapshot.state)
        if voters == {node_id}:
            # Nobody else could lead.
            self._raft._SyncObj__raftElectionDeadline = -1  # noqa: SLF001

    def _conf(self, library: Any) -> Any:
        timing = self._timing
        return library.SyncObjConf(
            autoTick=False,
            raftMinTimeout=timing.election_min_s,
            raftMaxTimeout=timing.election_max_s,
            appendEntriesPeriod=timing.heartbeat_s,
            leaderFallbackTimeout=timing.fallback_s,
            connectionTimeout=2 * timing.election_max_s,
            appendEntriesUseBatch=False,
            appendEntriesBatchSizeBytes=CONTROL_BATCH_BYTES_MAX,
            # Emptied by each tick: all that can come between two.
            commandsQueueSize=CONTROL_PROPOSALS_MAX + CONTROL_INBOX_MAX,
            commandsWaitLeader=True,
            dynamicMembershipChange=True,
            useFork=False,
            logCompactionMinEntries=_COMPACT_ENTRIES,
            logCompactionMinTime=_COMPACT_S,
        )

    @property
    def term(self) -> int:
        """The newest term that this node knows."""
        return int(self._raft._SyncObj__raftCurrentTerm)  # noqa: SLF001

    @property
    def applied_index(self) -> int:
        """The last entry that was applied."""
        return int(self._raft._SyncObj__raftLastApplied)  # noqa: SLF001

    @property
    def leader_id(self) -> str | None:
        """Who leads, as far as this node knows."""
        leader = self._raft._getLeader()  # noqa: SLF001
        return None if leader is None else str(leader.id)

    @property
    def is_leader(self) -> bool:
        """Whether this node leads and has applied all that was agreed on before it did."""
        first_own_index = self._raft._SyncObj__noopIDx or 0  # noqa: SLF001
        return self._leads() and self.applied_index >= first_own_index

    @property
    def voters(self) -> frozenset[str]:
        """Who votes as of the last entry, agreed on or not."""
        if self._known_voters is None:
            names = {str(node.id) for node in self._raft.otherNodes}
            self._known_voters = frozenset(names | {self.node_id} if self._is_voter else names)
        return self._known_voters

    def tick(self, now_ns: int) -> None:
        """Elections, signs of life, commits, and whatever was proposed."""
        self._now_s = now_ns / SECOND_NS
        if self._is_due():
            self._tick_at_s = self._now_s + _TICK_S
            self._raft.doTick(0.0)
            # What was proposed waits until somebody leads.
            self._is_asked = self._raft._getLeader() is None  # noqa: SLF001

    def _is_due(self) -> bool:
        """Whether a tick of the library would do anything: of most it makes much work and nothing else."""
        raft, now_s = self._raft, self._now_s
        is_asked = self._is_asked or raft._SyncObj__forceLogCompaction  # noqa: SLF001
        if is_asked or self._snapshots.is_made or now_s >= self._tick_at_s:
            return True
        committed = raft._SyncObj__raftCommitIndex  # noqa: SLF001
        if committed > raft._SyncObj__raftLastApplied:  # noqa: SLF001
            return True
        if not self._leads():
            return bool(raft._SyncObj__raftElectionDeadline < now_s)  # noqa: SLF001
        if now_s > raft._SyncObj__newAppendEntriesTime:  # noqa: SLF001
            return True
        if self._journal[-1][1] > committed and self._has_majority(committed + 1):
            return True
        # Without a majority it leads no more.
        heard_s = raft._SyncObj__lastResponseTime  # noqa: SLF001
        silent_s = now_s - self._timing.fallback_s
        return any(heard_s[node] <= silent_s for node in raft._SyncObj__otherNodes)  # noqa: SLF001

    def _has_majority(self, index: int) -> bool:
        """Whether enough others have an entry of this leader to commit it."""
        raft = self._raft
        others, matched = raft._SyncObj__otherNodes, raft._SyncObj__raftMatchIndex  # noqa: SLF001
        having = [node for node in others if matched[node] >= index]
        return 2 * len(having) >= len(others)

    def compact(self) -> None:
        """Has the next tick make a snapshot."""
        self._raft.forceLogCompaction()

    def propose(self, command: bytes) -> None:
        """Hands a command to the leader, which may be this node; it may be lost on the way."""
        self._is_asked = True
        self._raft._applyCommand(REGULAR + command, None)  # noqa: SLF001

    def close(self) -> None:
        """Gives the journal back."""
        self._raft.destroy()

    def hand_over(self, node_id: str | None) -> None:
        """Asks a voter that has caught up, or the one named, to be elected now."""
        self._raft.transferLeadership(None if node_id is None else self._node(node_id))

    def match_voters(self, wanted: frozenset[str], members: frozenset[str]) -> None:
        """The leader's next step towards the voters of the state, when the last is agreed on.

        ``members`` that do not vote are sent the log all the same.
        """
        raft, voters = self._raft, self.voters
        if wanted == voters == members and not raft._SyncObj__readonlyNodes:  # noqa: SLF001
            return
        self._set_learners(members - voters - {self.node_id})
        if not self.is_leader or not wanted or self._is_changing():
            return
        for name in sorted(wanted - voters - {self.node_id}):
            matched_index = raft._SyncObj__raftMatchIndex.get(self._node(name), 0)  # noqa: SLF001
            if matched_index >= raft.raftCommitIndex:
                self._set_learners(members - voters - {self.node_id, name})
                self._change("add", name)
                return
        answering = self._answering()
        # Who is silent goes first. Nobody goes without whom those that answer are no majority: that would never be agreed on.
        for name in sorted(voters - wanted, key=lambda name: (name in answering, name)):
            if name == self.node_id:
                self.hand_over(None)
                return
            left = voters - {name}
            if 2 * len(left & answering) > len(left):
                self._change("rem", name)
                return

    def _answering(self) -> frozenset[str]:
        """This node, which leads, and the voters that have answered it lately."""
        raft = self._raft
        heard_s = raft._SyncObj__lastResponseTime  # noqa: SLF001
        # The library counts an election as an answer of all; whoever has answered since has a part of the log.
        matched = raft._SyncObj__raftMatchIndex  # noqa: SLF001
        silent_s = self._now_s - _SILENT_HEARTBEATS * self._timing.heartbeat_s
        others = {
            str(node.id)
            for node in raft.otherNodes
            if heard_s[node] > silent_s and matched[node] > 0
        }
        return frozenset(others | {self.node_id})

    def go_on_alone(self, gone: str) -> None:
        """Takes the vote of the only other voter out of this log, without its consent, and leads in the next tick.

        No other log has an entry of this term. As all that a step does, it has an effect once it is synced.
        """
        raft = self._raft
        self._adopt(self.term + 1)
        raft._SyncObj__setCurrentTerm(self.term, self.node_id)  # noqa: SLF001
        change = ["rem", gone]
        self._journal.add(
            MEMBERSHIP + ChangeCodec.dumps(change), self._journal[-1][1] + 1, self.term
        )
        raft._SyncObj__doChangeCluster(change)  # noqa: SLF001
        raft._SyncObj__raftElectionDeadline = -1  # noqa: SLF001

    @property
    def open_commands(self) -> list[bytes]:
        """Commands of the log that were not applied: whether they are agreed on is not known here."""
        behind = self._journal[self.applied_index + 1 - self._journal[0][1] :]
        return [command[1:] for command, _, _ in behind if command[:1] == REGULAR]

    def receive(self, node_id: str, frame: Frame, now_ns: int) -> None:
        """Takes a frame of a peer that the link has authenticated."""
        self._now_s = now_ns / SECOND_NS
        match frame:
            case Append() | Install():
                if frame.term < self.term:
                    # The library says nothing, and a replaced leader would not learn of it.
                    self.send(node_id, Appended(self.term, 2, is_reset=False, is_success=False))
                    return
                self._leader_heard_s = self._now_s
                self._supporters.clear()
                if isinstance(frame, Append):
                    frame = self._without_known(frame)
                else:
                    # Until the snapshot is in, the log ends with what nobody may have agreed on; the library would apply that.
                    frame = structs.replace(frame, commit_index=0)
            case Appended():
                answer = self._sound(node_id, frame)
                if answer is None:
                    return
                frame = answer
            case Canvass():
                self._answer_canvass(node_id, frame)
                return
            case Support():
                self._count_support(node_id, frame)
                return
            case VoteRequest():
                # It may vote in a log that is ahead of ours, or no longer.
                if node_id not in self.voters and self._is_led():
                    return
            case Vote():
                if not self._is_first_vote(node_id, frame):
                    return
            case Propose():
                if not self._leads():
                    return
                self._is_asked = True
        self._transport.deliver(self._node(node_id), to_engine(frame))
        self._is_agreed = False

    def send(self, node_id: str, frame: Frame) -> None:
        """Puts a frame among those that leave once the journal is synced."""
        self.frames.append((node_id, frame))

    # What the library calls through `Guards`.

    def may_campaign(self) -> bool:
        """Whether a majority would vote for this node; asks them when it has not (Ongaro, 9.6).

        The library asks once nothing was heard of a leader for a while.
        """
        self._raft._SyncObj__raftLeader = None  # noqa: SLF001
        others = {str(node.id) for node in self._raft.otherNodes}
        if not self._is_voter:
            return False
        if not others or self._raft._SyncObj__transferInProgress:  # noqa: SLF001
            return True
        if len(self._supporters & others) + 1 > (len(others) + 1) / 2:
            self._supporters.clear()
            return True
        if self._now_s >= self._canvass_at_s:
            self._canvass_at_s = self._now_s + self._rng.uniform(
                self._timing.heartbeat_s, self._timing.election_min_s
            )
            self._supporters.clear()
            _, last_index, last_term = self._journal[-1]
            # Those without a vote, too: whoever followed this node learns by it that nobody leads.
            learners = {str(node.id) for node in self._raft._SyncObj__readonlyNodes}  # noqa: SLF001
            for name in sorted(others | learners):
                self.send(name, Canvass(self.term, last_index, last_term))
        return False

    def apply_entry(self, command: bytes) -> None:
        """An agreed entry; the voters of the log were changed when it was appended."""
        kind, body = command[:1], command[1:]
        if kind == REGULAR:
            self._applied.apply(body)
        elif kind == MEMBERSHIP:
            _change_names(self._voters, body)

    def note_own_vote(self, kind: str, *, is_undone: bool) -> None:
        """This node votes from now on, or no longer."""
        if kind in ("add", "rem"):
            self._is_voter = (kind == "add") != is_undone

    def forget_voters(self) -> None:
        """They are others now."""
        self._known_voters = None

    def entries_kept(self, found: list[Entry]) -> list[Entry]:
        """What a follower may cut, behind the entry in front: nothing when all entries agreed."""
        return found[:1] if self._is_agreed else found

    def capture(self, last: Entry, previous: Entry) -> Snapshot:
        """The state as of ``last``, the newest applied entry."""
        assert last[1] == self.applied_index, "a snapshot ends with what was applied"
        command, index, term = last
        voters = tuple(sorted(self._voters))
        return Snapshot(index, term, command, previous[2], voters, self._applied.capture())

    def check(self, snapshot: Snapshot) -> None:
        """Raises ValueError when its state is none."""
        self._applied.check(snapshot.state)

    def install(self) -> None:
        """Becomes what the snapshot says that a leader has sent, and that is durable by now."""
        snapshot = self._snapshots.taken()
        self._journal.restart(*_newest(snapshot))
        self._applied.restore(snapshot.state)
        self._voters = set(snapshot.voters)
        self._is_voter = self.node_id in self._voters
        raft = self._raft
        raft._SyncObj__raftLastApplied = snapshot.index  # noqa: SLF001
        raft._SyncObj__updateClusterConfiguration(  # noqa: SLF001
            [self._node(name) for name in sorted(self._voters - {self.node_id})]
        )
        self.forget_voters()

    def _leads(self) -> bool:
        return bool(self._raft._isLeader())  # noqa: SLF001

    def _is_led(self) -> bool:
        """Whether a leader was heard of so lately that nobody needs another."""
        silent_s = self._now_s - self._leader_heard_s
        return self._leads() or silent_s < self._timing.election_min_s

    def _adopt(self, term: int) -> None:
        """Somebody knows a later term: whoever led or stood for this one does not any more."""
        raft = self._raft
        raft._SyncObj__setCurrentTerm(term, None)  # noqa: SLF001
        raft._SyncObj__setState(_FOLLOWER)  # noqa: SLF001
        raft._SyncObj__raftLeader = None  # noqa: SLF001

    def _answer_canvass(self, node_id: str, frame: Canvass) -> None:
        if frame.term >= self.term and self._raft._SyncObj__raftLeader == self._node(node_id):  # noqa: SLF001
            # It has stepped down. In a minority with it, this node would take publishes for a timeout more.
            self._raft._SyncObj__raftLeader = None  # noqa: SLF001
        _, last_index, last_term = self._journal[-1]
        is_behind = (frame.last_term, frame.last_index) < (last_term, last_index)
        is_granted = not self._is_led() and not is_behind and frame.term >= self.term
        self.send(node_id, Support(frame.term, self.term, is_granted))

    def _count_support(self, node_id: str, frame: Support) -> None:
        if frame.term > self.term and not self._leads():
            self._adopt(frame.term)
        elif frame.is_granted and frame.asked_term == self.term:
            self._supporters.add(node_id)

    def _is_first_vote(self, node_id: str, frame: Vote) -> bool:
        """The library counts votes; this counts voters."""
        if self._votes_term != self.term:
            self._votes_term = self.term
            self._votes.clear()
        if frame.term != self.term or node_id in self._votes or node_id not in self.voters:
            return False
        self._votes.add(node_id)
        return True

    def _sound(self, node_id: str, frame: Appended) -> Appended | None:
        """What a follower says, when it speaks of this term and of entries that there are."""
        if frame.term > self.term:
            self._adopt(frame.term)
            return None
        first, end = self._journal[0][1], self._journal[-1][1] + 1
        lowest = 2 if self._snapshots.is_there else first + 1
        is_known = self._node(node_id) in self._raft._SyncObj__raftMatchIndex  # noqa: SLF001
        if frame.term < self.term or not is_known or frame.next_index < lowest:
            return None
        if frame.is_success:
            self._differ.pop(node_id, None)
            return frame if frame.next_index <= end else None
        # Where its log is longer than ours, what it has there was never agreed on.
        begins = min(frame.next_index, end)
        if frame.is_reset:
            term, differs = self._differ.get(node_id, (-1, begins))
            # What was sent before its last answer came is refused with the end of its log: the library would begin there again, for ever.
            begins = min(begins, differs) if term == self.term else begins
            self._differ[node_id] = self.term, begins
        return structs.replace(frame, next_index=begins)

    def _without_known(self, frame: Append) -> Append:
        """The same without the entries that are here; the library would cut all behind them.

        What is behind the last entry that agreed may be of another leader, so it is not committed
        by this.
        """
        first = self._journal[0][1]
        at = frame.previous_index - first
        if at < 0:
            # What lies before this journal is in a snapshot: it was agreed on.
            rest, first_term = frame.entries[-at:], self._journal[0][2]
            frame, at = Append(frame.term, frame.commit_index, first, first_term, rest), 0
        if not 0 <= at < len(self._journal) or self._journal[at][2] != frame.previous_term:
            return frame
        known = 0
        for _, _, term in frame.entries:
            at += 1
            if at >= len(self._journal) or self._journal[at][2] != term:
                break
            known += 1
        rest = frame.entries[known:]
        index = frame.previous_index + known
        previous_term = frame.entries[known - 1][2] if known else frame.previous_term
        self._is_agreed = not rest
        commit_index = frame.commit_index if rest else min(frame.commit_index, index)
        return Append(frame.term, commit_index, index, previous_term, rest)

    def _voters_at_the_end(self, applied_index: int) -> set[str]:
        """Who votes as of the last entry: Raft goes by the log, agreed on or not."""
        names = set(self._voters)
        for command, index, _ in self._journal[:]:
            if index > applied_index and command[:1] == MEMBERSHIP:
                _change_names(names, command[1:])
        return names

    def _is_changing(self) -> bool:
        """Whether a change of the voters is not agreed on yet; the library would begin the next."""
        first = self._journal[0][1]
        behind = self._journal[self.applied_index + 1 - first :]
        return any(command[:1] == MEMBERSHIP for command, _, _ in behind)

    def _change(self, kind: str, node_id: str) -> None:
        self._is_asked = True
        change = MEMBERSHIP + ChangeCodec.dumps([kind, node_id])
        self._raft._applyCommand(change, None)  # noqa: SLF001

    def _set_learners(self, names: Iterable[str]) -> None:
        """Who follows without a vote; the library calls them read-only."""
        raft, wanted = self._raft, {self._node(name) for name in names}
        there = raft._SyncObj__readonlyNodes  # noqa: SLF001
        # Whose vote was taken back follows still, and the library would send it nothing.
        dropped = there - raft._SyncObj__connectedNodes  # noqa: SLF001
        if there == wanted and not dropped:
            return
        for node in sorted(there - wanted, key=str):
            if node in raft.otherNodes:
                there.discard(node)
            else:
                raft._SyncObj__onReadonlyNodeDisconnected(node)  # noqa: SLF001
        for node in sorted(wanted & dropped | wanted - there, key=str):
            raft._SyncObj__onReadonlyNodeConnected(node)  # noqa: SLF001


@cache
def _named(node: type) -> type:
    """The library's nodes as strings: it keeps them in sets, and asks these again and again."""
    return type("Named", (str, node), {})


def _newest(snapshot: Snapshot) -> tuple[Entry, Entry]:
    """The two entries with which a journal behind a snapshot begins."""
    return (
        (NO_OP, snapshot.index - 1, snapshot.previous_term),
        (snapshot.command, snapshot.index, snapshot.term),
    )


def _change_names(names: set[str], body: bytes) -> None:
    kind, node_id = ChangeCodec.loads(body)
    if kind == "add":
        names.add(node_id)
    elif kind == "rem":
        names.discard(node_id)
