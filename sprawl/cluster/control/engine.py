"""Wraps PySyncObj as a non-blocking Raft engine with our journal, codec, clock and randomness.

Each engine runs a private copy of the library's ``syncobj`` module, and never uses its sockets,
threads, forks, files or pickling. This module adds pre-vote and works around the library's
deviations from Raft; each workaround has a test. See Ongaro 2014, chapters 3, 4 and 9.6.

PySyncObj supplies elections and log replication, so that Sprawl does not implement Raft again. Its
own transport evaluates what it receives, and its journal does not fsync. If its decision logic ever
needs editing, replace the library.
"""

from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from functools import cache, lru_cache
from math import inf
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol

from msgspec import Struct, structs

from sprawl.cluster.control.journal import Entry, Journal
from sprawl.cluster.control.pysyncobj_adapters import Guards, Poller, Snapshots, Transport, own_copy
from sprawl.cluster.control.quiescence import Quiescence
from sprawl.cluster.control.snapshot import Snapshot
from sprawl.cluster.control.wire import (
    MEMBERSHIP,
    NO_OP,
    REGULAR,
    Append,
    Appended,
    ChangeCodec,
    Frame,
    Install,
    PreVoteRequest,
    PreVoteResponse,
    Propose,
    Quiesced,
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
from sprawl.system.clock import SECOND_NS

# PySyncObj's constant for the follower state.
_FOLLOWER_STATE: Final = 0
_COMPACT_ENTRIES: Final = 2_000
_COMPACT_S: Final = 3_600
# The longest gap between library ticks. It bounds the delay of timers such as the hourly snapshot.
_TICK_S: Final = 10.0
# A voter that misses this many heartbeats is considered unresponsive.
_SILENT_HEARTBEATS: Final = 3
# The election timeout doubles up to this many times while elections fail.
_DOUBLINGS_MAX: Final = 2
# When a peer stops being live, at least this part of a timeout remains for it to reconnect.
_RECONNECT_FRACTIONS: Final = (0.2, 0.7)
_STEP_DOWN_FRACTION: Final = 0.4


class Timing(Struct, frozen=True):
    """Raft timeouts. A leader steps down after ``fallback_s`` without hearing from a majority."""

    election_min_s: float = 0.5
    election_max_s: float = 1.0
    heartbeat_s: float = 0.1
    fallback_s: float = 1.0


class ReplicatedState(Protocol):
    """The state machine that Raft replicates. Only ``check`` may raise."""

    def apply(self, command: bytes) -> None:
        """Apply the next committed command."""

    def capture(self) -> bytes:
        """Serialize the current state for a snapshot."""

    def check(self, state: bytes) -> None:
        """Raise ValueError unless the bytes are a valid serialized state."""

    def restore(self, state: bytes) -> None:
        """Replace the current state with one that has passed ``check``."""

    def predates_join(self) -> bool:
        """Return whether the state lists an earlier node with this node's id."""


class Engine:
    """The Raft protocol for one member. Its clock advances only in ``receive`` and ``tick``."""

    def __init__(
        self,
        node_id: str,
        folder: Path,
        journal: Journal,
        snapshot: Snapshot | None,
        applied: ReplicatedState,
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
        self._last_led_term = journal.getCurrentTerm()
        self._live_peers: frozenset[str] = frozenset()
        self._quiescence = Quiescence(timing.heartbeat_s)
        # The leader whose liveness has extended the election deadline, and the regular deadline.
        self._monitored_leader: str | None = None
        self._regular_deadline_s = 0.0
        self._responded_s: dict[str, float] = {}
        self._pre_vote_at_s = 0.0
        self._pre_votes: set[str] = set()
        self._votes: set[str] = set()
        self._votes_term = -1
        self._is_duplicate_append = False
        # For each follower, a term and the lowest index at which its log diverged in that term.
        self._divergence_by_follower: dict[str, tuple[int, int]] = {}
        self._known_voters: frozenset[str] | None = None
        # Deadline of the next library tick, and whether the library has proposals to send.
        self._tick_at_s = 0.0
        self._has_proposals = True
        # The voters as of the last applied entry. `_is_voter` also reflects unapplied entries.
        self._voters = set(journal.voters)
        if snapshot is not None:
            self._voters = set(snapshot.voters)
        journal.align(None if snapshot is None else _last_entries(snapshot))
        voters = self._latest_voters(snapshot.index if snapshot else 0)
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
        self._node: Callable[[str], Any] = lru_cache(MEMBERS_COUNT_MAX)(
            _str_node_class(library.Node)
        )
        self._transport = Transport(self)
        self._raft: Any = type("Raft", (Guards, library.SyncObj), {"engine": self})(
            self._node(node_id),
            [self._node(name) for name in sorted(voters - {node_id})],
            conf=self._build_library_config(library),
            nodeClass=self._node,
            transport=self._transport,
        )
        for node in self._raft.otherNodes:
            self._transport.addNode(node)
        if snapshot is not None:
            self._raft._SyncObj__raftLastApplied = snapshot.index  # noqa: SLF001
            applied.restore(snapshot.state)
        if voters == {node_id}:
            # The only voter need not wait for the election timeout.
            self._raft._SyncObj__raftElectionDeadline = -1  # noqa: SLF001

    def _build_library_config(self, library: Any) -> Any:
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
            # Each tick drains the queue, so it must hold all that can arrive between two ticks.
            commandsQueueSize=CONTROL_PROPOSALS_MAX + CONTROL_INBOX_MAX,
            commandsWaitLeader=True,
            dynamicMembershipChange=True,
            useFork=False,
            logCompactionMinEntries=_COMPACT_ENTRIES,
            logCompactionMinTime=_COMPACT_S,
        )

    @property
    def term(self) -> int:
        """The current Raft term."""
        return int(self._raft._SyncObj__raftCurrentTerm)  # noqa: SLF001

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return int(self._raft._SyncObj__raftLastApplied)  # noqa: SLF001

    @property
    def leader_id(self) -> str | None:
        """The Raft leader, or None if this node knows of none."""
        leader = self._raft._getLeader()  # noqa: SLF001
        return None if leader is None else str(leader.id)

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader and has applied all entries of earlier terms."""
        first_own_index = self._raft._SyncObj__noopIDx or 0  # noqa: SLF001
        return self._is_raft_leader() and self.applied_index >= first_own_index

    @property
    def voters(self) -> frozenset[str]:
        """The voters as of the last log entry, whether or not it is committed."""
        if self._known_voters is None:
            names = {str(node.id) for node in self._raft.otherNodes}
            self._known_voters = frozenset(names | {self.node_id} if self._is_voter else names)
        return self._known_voters

    def set_live_peers(self, node_ids: frozenset[str], now_ns: int) -> None:
        """Set the peers that a failure detector reports as live, whose timeouts are longer."""
        self._now_s = now_ns / SECOND_NS
        lost, self._live_peers = self._live_peers - node_ids, node_ids
        heard_s = self._raft._SyncObj__lastResponseTime  # noqa: SLF001
        earliest_s = self._now_s - (1 - _STEP_DOWN_FRACTION) * self._timing.fallback_s
        for name in lost:
            self._quiescence.wake(name)
            if name in heard_s:
                regular_s = max(self._responded_s.get(name, self._now_s), earliest_s)
                heard_s[name] = min(heard_s[name], regular_s)
        self._check_monitored_leader()

    def tick(self, now_ns: int) -> None:
        """Run elections and heartbeats, send proposals and apply committed entries."""
        self._now_s = now_ns / SECOND_NS
        if self._is_due():
            self._tick_at_s = self._now_s + _TICK_S
            self._raft.doTick(0.0)
            self._check_monitored_leader()
            # Proposals stay queued until there is a leader.
            self._has_proposals = self._raft._getLeader() is None  # noqa: SLF001

    @property
    def idle_s(self) -> float:
        """The time until the next heartbeat or election timeout, or 0 if there is work now."""
        if self._is_due():
            return 0.0
        if self._is_raft_leader():
            return self._leader_deadline_s() - self._now_s
        return float(self._raft._SyncObj__raftElectionDeadline - self._now_s)  # noqa: SLF001

    def _is_due(self) -> bool:
        """Return whether a PySyncObj tick has work to do. Idle ticks are expensive and skipped."""
        raft, now_s = self._raft, self._now_s
        has_work = self._has_proposals or raft._SyncObj__forceLogCompaction  # noqa: SLF001
        if has_work or self._snapshots.has_result or now_s >= self._tick_at_s:
            return True
        committed = raft._SyncObj__raftCommitIndex  # noqa: SLF001
        if committed > raft._SyncObj__raftLastApplied:  # noqa: SLF001
            return True
        if not self._is_raft_leader():
            return bool(raft._SyncObj__raftElectionDeadline < now_s)  # noqa: SLF001
        if now_s >= self._leader_deadline_s():
            return True
        return self._journal[-1][1] > committed and self._has_majority(committed + 1)

    def _leader_deadline_s(self) -> float:
        """Return when this leader must next send heartbeats, or step down without a majority."""
        raft = self._raft
        idle_until_s = self._quiescence.idle_until_s(raft._SyncObj__connectedNodes)  # noqa: SLF001
        heartbeat_s = max(raft._SyncObj__newAppendEntriesTime, idle_until_s)  # noqa: SLF001
        heard_s = sorted(map(raft._SyncObj__lastResponseTime.get, raft._SyncObj__otherNodes))  # noqa: SLF001
        majority_heard_s = heard_s[len(heard_s) // 2] if heard_s else inf
        return float(min(heartbeat_s, majority_heard_s + self._timing.fallback_s))

    def _has_majority(self, index: int) -> bool:
        """Return whether a majority, counting this leader, has the entry at ``index``."""
        raft = self._raft
        others, matched = raft._SyncObj__otherNodes, raft._SyncObj__raftMatchIndex  # noqa: SLF001
        having = [node for node in others if matched[node] >= index]
        return 2 * len(having) >= len(others)

    def compact(self) -> None:
        """Make the next tick write a snapshot and compact the journal."""
        self._raft.forceLogCompaction()

    def propose(self, command: bytes) -> None:
        """Submit a command to the leader, which may be this node. Delivery is not guaranteed."""
        self._has_proposals = True
        self._raft._applyCommand(REGULAR + command, None)  # noqa: SLF001

    def close(self) -> None:
        """Shut down PySyncObj and close the journal."""
        self._raft.destroy()

    def request_transfer(self, node_id: str | None) -> None:
        """Ask ``node_id``, or any caught-up voter, to start an election immediately."""
        self._raft.transferLeadership(None if node_id is None else self._node(node_id))

    def match_voters(self, wanted: frozenset[str], members: frozenset[str]) -> None:
        """On the leader, add or remove one voter to approach ``wanted``, one change at a time.

        The ``members`` that are not voters receive the log as learners.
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
                self._propose_voter_change("add", name)
                return
        responsive = self._responsive_voters()
        # Remove unresponsive voters first. Skip a removal that would leave no responsive majority,
        # because it could never be committed.
        for name in sorted(voters - wanted, key=lambda name: (name in responsive, name)):
            if name == self.node_id:
                self.request_transfer(None)
                return
            left = voters - {name}
            if 2 * len(left & responsive) > len(left):
                self._propose_voter_change("rem", name)
                return

    def _responsive_voters(self) -> frozenset[str]:
        """Return this leader and the voters that have responded to it recently."""
        raft = self._raft
        # Only a response in this term sets a match index.
        matched = raft._SyncObj__raftMatchIndex  # noqa: SLF001
        silent_s = self._now_s - _SILENT_HEARTBEATS * self._timing.heartbeat_s
        others = {
            str(node.id)
            for node in raft.otherNodes
            if matched[node] > 0 and self._responded_s[node] > silent_s
        }
        return frozenset(others | {self.node_id})

    def force_sole_voter(self) -> None:
        """Remove all other voters without a quorum, and become leader on the next tick.

        The changes are written in a new term, in which no other log has entries. They take effect
        once the journal is synced.
        """
        raft = self._raft
        self._adopt_term(self.term + 1)
        raft._SyncObj__setCurrentTerm(self.term, self.node_id)  # noqa: SLF001
        changes = [] if self._is_voter else [["add", self.node_id]]
        changes += [["rem", name] for name in sorted(self.voters - {self.node_id})]
        for change in changes:
            index = self._journal[-1][1] + 1
            self._journal.add(MEMBERSHIP + ChangeCodec.dumps(change), index, self.term)
            raft._SyncObj__doChangeCluster(change)  # noqa: SLF001
        raft._SyncObj__raftElectionDeadline = -1  # noqa: SLF001

    @property
    def unapplied_commands(self) -> list[bytes]:
        """The commands in the log after the last applied entry, which may be uncommitted."""
        unapplied = self._journal[self.applied_index + 1 - self._journal[0][1] :]
        return [command[1:] for command, _, _ in unapplied if command[:1] == REGULAR]

    def receive(self, node_id: str, frame: Frame, now_ns: int) -> None:
        """Validate a Raft frame from an authenticated peer and pass it to PySyncObj."""
        self._now_s = now_ns / SECOND_NS
        match frame:
            case Append() | Install():
                self._handle_append(node_id, frame)
            case Appended():
                self._handle_response(node_id, frame)
            case Quiesced(term, index):
                response = Appended(term, index + 1, is_reset=False, is_success=True)
                self._handle_response(node_id, response)
                if node_id in self._live_peers:
                    self._quiescence.quiesce(node_id, (term, index))
            case PreVoteRequest():
                self._handle_pre_vote(node_id, frame)
            case PreVoteResponse():
                self._count_pre_vote(node_id, frame)
            case VoteRequest():
                # The sender may have been removed, or added by an entry that has not arrived yet.
                if node_id in self.voters or not self._has_live_leader():
                    self._deliver(node_id, frame)
            case Vote():
                if self._is_first_vote(node_id, frame):
                    self._deliver(node_id, frame)
            case Propose():
                if self._is_raft_leader():
                    self._has_proposals = True
                    self._deliver(node_id, frame)
            case _:
                self._deliver(node_id, frame)
        self._check_monitored_leader()

    def _deliver(self, node_id: str, frame: Frame) -> None:
        self._transport.deliver(self._node(node_id), to_engine(frame))

    def _handle_append(self, node_id: str, frame: Append | Install) -> None:
        if frame.term < self.term:
            # The library would not respond, so a deposed leader would miss the new term.
            self.send(node_id, Appended(self.term, 2, is_reset=False, is_success=False))
            return
        self._leader_heard_s, self._last_led_term = self._now_s, frame.term
        self._monitored_leader = None
        self._pre_votes.clear()
        if isinstance(frame, Append):
            self._deliver(node_id, self._without_known(frame))
            self._is_duplicate_append = False
        else:
            # Until the snapshot is installed, the log may end in uncommitted entries that the
            # library would apply.
            self._deliver(node_id, structs.replace(frame, commit_index=0))
        if node_id in self._live_peers and not self._raft._SyncObj__transferInProgress:  # noqa: SLF001
            self._monitor_leader(node_id)

    def _monitor_leader(self, node_id: str) -> None:
        """Extend the election deadline, and offer to quiesce in the response that is queued."""
        raft = self._raft
        self._monitored_leader = node_id
        self._regular_deadline_s = raft._SyncObj__raftElectionDeadline  # noqa: SLF001
        raft._SyncObj__raftElectionDeadline += self._quiescence.grace_s(is_voter=self._is_voter)  # noqa: SLF001
        caught_up = Appended(self.term, raft.raftCommitIndex + 1, is_reset=False, is_success=True)
        if self.frames[-1:] == [(node_id, caught_up)]:
            self.frames[-1] = node_id, Quiesced(self.term, raft.raftCommitIndex)

    def _check_monitored_leader(self) -> None:
        """Return to the regular election timeout if the leader is not live or no longer leads."""
        raft, leader = self._raft, self._monitored_leader
        if leader is None or (leader in self._live_peers and leader == self.leader_id):
            return
        self._monitored_leader = None
        if leader == self.leader_id:
            # The leader may still consider this node live. Any other response ends quiescence.
            self.send(leader, Appended(self.term, 2, is_reset=False, is_success=False))
        if self.term == self._last_led_term:
            wait_s = self._rng.uniform(*_RECONNECT_FRACTIONS) * self._timing.election_min_s
        else:
            wait_s = self.election_timeout_s()
        deadline_s = max(self._regular_deadline_s, self._now_s + wait_s)
        raft._SyncObj__raftElectionDeadline = min(raft._SyncObj__raftElectionDeadline, deadline_s)  # noqa: SLF001

    def _handle_response(self, node_id: str, frame: Appended) -> None:
        self._quiescence.wake(node_id)
        response = self._checked_response(node_id, frame)
        if response is None or not self._is_raft_leader():
            return
        next_indexes = self._raft._SyncObj__raftNextIndex  # noqa: SLF001
        sent_until = next_indexes[node_id]
        self._deliver(node_id, response)
        if response.is_success:
            # The library rewinds to the acknowledged index, and would send a slow follower the
            # entries in flight again after each of its responses.
            next_indexes[node_id] = max(next_indexes[node_id], sent_until)
        self._responded_s[node_id] = self._now_s
        self._postpone_step_down([node_id])

    def _postpone_step_down(self, node_ids: Iterable[str]) -> None:
        """Count the live peers among ``node_ids`` as responding until their grace period ends."""
        until_s = self._now_s + self._quiescence.grace_s(is_voter=True)
        for name in self._live_peers.intersection(node_ids):
            self._raft._SyncObj__lastResponseTime[name] = until_s  # noqa: SLF001

    def send(self, node_id: str, frame: Frame) -> None:
        """Queue a frame, to be sent after the next journal sync."""
        self.frames.append((node_id, frame))

    # --- Called by the library through `Guards` ---

    def may_campaign(self) -> bool:
        """Run the pre-vote phase (Ongaro, 9.6), and return True once a majority has granted it.

        The library calls this on every tick after the election timeout has expired.
        """
        self._raft._SyncObj__raftLeader = None  # noqa: SLF001
        others = {str(node.id) for node in self._raft.otherNodes}
        if not self._is_voter:
            return False
        if not others and self._applied.predates_join():
            # The sole voter was an earlier node. No pre-vote would show that this log is behind.
            return False
        if not others or self._raft._SyncObj__transferInProgress:  # noqa: SLF001
            return True
        if len(self._pre_votes & others) + 1 > (len(others) + 1) / 2:
            self._pre_votes.clear()
            return True
        if self._now_s >= self._pre_vote_at_s:
            self._pre_vote_at_s = self._now_s + self._rng.uniform(
                self._timing.heartbeat_s, self._timing.election_min_s
            )
            self._pre_votes.clear()
            _, last_index, last_term = self._journal[-1]
            # Include learners, so that they notice when their leader has stepped down.
            learners = {str(node.id) for node in self._raft._SyncObj__readonlyNodes}  # noqa: SLF001
            for name in sorted(others | learners):
                self.send(name, PreVoteRequest(self.term, last_index, last_term))
        return False

    def start_append_round(self) -> AbstractSet[str]:
        """Return the quiesced followers to leave out of a round of AppendEntries requests."""
        if self._last_led_term != self.term:
            self._last_led_term = self.term
            self._postpone_step_down(self.voters)
        position = self.term, self._journal[-1][1]
        return self._quiescence.start_round(position, self.voters, self._now_s)

    def election_timeout_s(self) -> float:
        """Draw the next election timeout, which grows with each term that ends without a leader.

        Voters that take longer than the timeout to sync a vote would otherwise never finish.
        """
        failed_terms = max(self._journal.getCurrentTerm() - self._last_led_term - 1, 0)
        factor = 1 << min(failed_terms, _DOUBLINGS_MAX)
        return factor * self._rng.uniform(self._timing.election_min_s, self._timing.election_max_s)

    def apply_entry(self, command: bytes) -> None:
        """Apply a committed entry. Raft has already used a voter change since it was appended."""
        kind, body = command[:1], command[1:]
        if kind == REGULAR:
            self._applied.apply(body)
        elif kind == MEMBERSHIP:
            _apply_voter_change(self._voters, body)

    def update_own_voter_status(self, kind: str, *, is_undone: bool) -> None:
        """Track whether this node is a voter after a configuration entry that names it.

        ``kind`` is ``add`` or ``rem``. ``is_undone`` means that the entry is being rolled back.
        """
        if kind in ("add", "rem"):
            self._is_voter = (kind == "add") != is_undone

    def invalidate_voters(self) -> None:
        """Clear the cached set of voters after a configuration change."""
        self._known_voters = None

    def truncatable_entries(self, found: list[Entry]) -> list[Entry]:
        """Keep PySyncObj from truncating the Raft log on a duplicate AppendEntries request.

        ``found`` is the local log from the request's previous index on. PySyncObj truncates if it
        gets more than one entry back, so only the first is returned for a duplicate.
        """
        return found[:1] if self._is_duplicate_append else found

    def capture(self, last: Entry, previous: Entry) -> Snapshot:
        """Build a snapshot that ends at ``last``, the last applied entry.

        ``previous`` is the entry before it. The compacted journal starts with these two.
        """
        assert last[1] == self.applied_index, "a snapshot ends with what was applied"
        command, index, term = last
        voters = tuple(sorted(self._voters))
        return Snapshot(index, term, command, previous[2], voters, self._applied.capture())

    def check(self, snapshot: Snapshot) -> None:
        """Raise ValueError if the snapshot's state is invalid."""
        self._applied.check(snapshot.state)

    def install(self) -> None:
        """Replace the log and state with the leader's snapshot, which is already on disk."""
        snapshot = self._snapshots.take_received()
        self._journal.restart(*_last_entries(snapshot))
        self._applied.restore(snapshot.state)
        self._voters = set(snapshot.voters)
        self._is_voter = self.node_id in self._voters
        raft = self._raft
        raft._SyncObj__raftLastApplied = snapshot.index  # noqa: SLF001
        raft._SyncObj__updateClusterConfiguration(  # noqa: SLF001
            [self._node(name) for name in sorted(self._voters - {self.node_id})]
        )
        self.invalidate_voters()

    def _is_raft_leader(self) -> bool:
        return bool(self._raft._isLeader())  # noqa: SLF001

    def _has_live_leader(self) -> bool:
        """Return whether this node leads, or heard from a leader within the election timeout."""
        silent_s = self._now_s - self._leader_heard_s
        if self._monitored_leader is not None:
            silent_s -= self._quiescence.grace_s(is_voter=self._is_voter)
        return self._is_raft_leader() or silent_s < self._timing.election_min_s

    def _adopt_term(self, term: int) -> None:
        """Become a follower in a newer term."""
        raft = self._raft
        raft._SyncObj__setCurrentTerm(term, None)  # noqa: SLF001
        raft._SyncObj__setState(_FOLLOWER_STATE)  # noqa: SLF001
        raft._SyncObj__raftLeader = None  # noqa: SLF001

    def _handle_pre_vote(self, node_id: str, frame: PreVoteRequest) -> None:
        self._quiescence.wake(node_id)
        if frame.term >= self.term and self._raft._SyncObj__raftLeader == self._node(node_id):  # noqa: SLF001
            # The leader has stepped down. Without this, a node in the same minority would accept
            # publishes for another election timeout.
            self._raft._SyncObj__raftLeader = None  # noqa: SLF001
            self._check_monitored_leader()
        _, last_index, last_term = self._journal[-1]
        is_behind = (frame.last_term, frame.last_index) < (last_term, last_index)
        is_granted = not self._has_live_leader() and not is_behind and frame.term >= self.term
        self.send(node_id, PreVoteResponse(frame.term, self.term, is_granted))

    def _count_pre_vote(self, node_id: str, frame: PreVoteResponse) -> None:
        if frame.term > self.term and not self._is_raft_leader():
            self._adopt_term(frame.term)
        elif frame.is_granted and frame.asked_term == self.term:
            self._pre_votes.add(node_id)

    def _is_first_vote(self, node_id: str, frame: Vote) -> bool:
        """Record a vote; return whether it is new in this term. PySyncObj counts duplicates."""
        if self._votes_term != self.term:
            self._votes_term = self.term
            self._votes.clear()
        if frame.term != self.term or node_id in self._votes or node_id not in self.voters:
            return False
        self._votes.add(node_id)
        return True

    def _checked_response(self, node_id: str, frame: Appended) -> Appended | None:
        """Validate an AppendEntries response and clamp its next index. None if stale or invalid."""
        if frame.term > self.term:
            self._adopt_term(frame.term)
            return None
        first, end = self._journal[0][1], self._journal[-1][1] + 1
        lowest = 2 if self._snapshots.exists else first + 1
        is_known = self._node(node_id) in self._raft._SyncObj__raftMatchIndex  # noqa: SLF001
        if frame.term < self.term or not is_known or frame.next_index < lowest:
            return None
        if frame.is_success:
            self._divergence_by_follower.pop(node_id, None)
            return frame if frame.next_index <= end else None
        # Any entries of the follower beyond the end of our log are uncommitted.
        next_index = min(frame.next_index, end)
        if frame.is_reset:
            term, diverges_at = self._divergence_by_follower.get(node_id, (-1, next_index))
            # Appends that were already in flight are rejected with the follower's log end. The
            # library would restart from there forever, so keep the lowest index.
            next_index = min(next_index, diverges_at) if term == self.term else next_index
            self._divergence_by_follower[node_id] = self.term, next_index
        return structs.replace(frame, next_index=next_index)

    def _without_known(self, frame: Append) -> Append:
        """Strip entries that are already in the log, as the library would truncate after them.

        Local entries after the last match may come from another leader, so the commit index is
        capped to exclude them.
        """
        first = self._journal[0][1]
        at = frame.previous_index - first
        if at < 0:
            # Entries before the start of the journal are in a snapshot, and therefore committed.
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
        self._is_duplicate_append = not rest
        commit_index = frame.commit_index if rest else min(frame.commit_index, index)
        return Append(frame.term, commit_index, index, previous_term, rest)

    def _latest_voters(self, applied_index: int) -> set[str]:
        """Return the voters as of the last log entry. Raft uses uncommitted configurations too."""
        names = set(self._voters)
        for command, index, _ in self._journal[:]:
            if index > applied_index and command[:1] == MEMBERSHIP:
                _apply_voter_change(names, command[1:])
        return names

    def _is_changing(self) -> bool:
        """Return whether a voter change is pending. The library would allow overlapping changes."""
        first = self._journal[0][1]
        unapplied = self._journal[self.applied_index + 1 - first :]
        return any(command[:1] == MEMBERSHIP for command, _, _ in unapplied)

    def _propose_voter_change(self, kind: str, node_id: str) -> None:
        """Propose adding (``kind`` is ``add``) or removing (``rem``) one voter."""
        self._has_proposals = True
        change = MEMBERSHIP + ChangeCodec.dumps([kind, node_id])
        self._raft._applyCommand(change, None)  # noqa: SLF001

    def _set_learners(self, names: Iterable[str]) -> None:
        """Set the non-voting members, which PySyncObj calls read-only nodes."""
        raft, wanted = self._raft, {self._node(name) for name in names}
        current = raft._SyncObj__readonlyNodes  # noqa: SLF001
        # The library disconnects a removed voter, but it must keep receiving the log as a learner.
        dropped = current - raft._SyncObj__connectedNodes  # noqa: SLF001
        if current == wanted and not dropped:
            return
        for node in sorted(current - wanted, key=str):
            if node in raft.otherNodes:
                current.discard(node)
            else:
                raft._SyncObj__onReadonlyNodeDisconnected(node)  # noqa: SLF001
        for node in sorted(wanted & dropped | wanted - current, key=str):
            self._quiescence.wake(node)
            raft._SyncObj__onReadonlyNodeConnected(node)  # noqa: SLF001


@cache
def _str_node_class(node: type) -> type:
    """Return a node class that is also a ``str``, to speed up the library's many set lookups."""
    return type("Named", (str, node), {})


def _last_entries(snapshot: Snapshot) -> tuple[Entry, Entry]:
    """Return the snapshot's last two entries, with which the compacted journal starts."""
    return (
        (NO_OP, snapshot.index - 1, snapshot.previous_term),
        (snapshot.command, snapshot.index, snapshot.term),
    )


def _apply_voter_change(names: set[str], body: bytes) -> None:
    kind, node_id = ChangeCodec.loads(body)
    if kind == "add":
        names.add(node_id)
    elif kind == "rem":
        names.discard(node_id)
