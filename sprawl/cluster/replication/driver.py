"""What carries a replicator: links, the agreement, the log, time.

In: words of links and of the agreement, progress of the log. Out: messages, commands, reads. Invariants:
until three nodes can hold the slots, nothing is copied and nothing costs; a node says that it holds slots
only once its log has noted it. Source: docs/design/replication.md.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

from sprawl._native import Replicas, SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import (
    FEATURE_HOLDERS,
    FEATURE_PAIRS,
    FEATURE_PARTS,
    FEATURE_QUORUM,
    FEATURE_SHEDDING,
    FEATURE_SUBSCRIPTIONS,
    Command,
    Join,
    SetFeatureLevel,
)
from sprawl.cluster.control.state_machine import Outcome
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.links.hello import VERSION_PARTS, VERSION_SLOTS
from sprawl.cluster.replication.effects import ReadRange
from sprawl.cluster.replication.replicator import Replicator
from sprawl.cluster.replication.snapshot_rpc import Copy, Lent, answer, fill
from sprawl.cluster.subscription_rpc import SubscriptionRpc
from sprawl.errors import (
    InvalidRequest,
    LinkBroken,
    LogDamaged,
    NotAvailable,
    SprawlError,
    Unavailable,
)
from sprawl.limits import (
    COPY_ANSWER_S,
    COPY_MEND_S,
    REPLICA_RUNS_BYTES,
    REPLICA_TICK_S,
    REPLICAS_WANTED_COUNT,
)
from sprawl.model import short_id, start_of

_log: Final = logging.getLogger("sprawl.cluster")
# Requests on the channel of acks, each with the claim of the home's log on its bucket behind it, and
# answered by text: why not, or nothing.
_CAN_HOLD: Final = b"\1\6\0\0"
_HOLD: Final = b"\1\7\0\0"
_PREPARE: Final = b"\1\x08\0\0"
_RENEW: Final = b"\1\x09\0\0"
# To the home: something is to be done for which one node has to lead all slots.
_JOIN: Final = b"\1\x0b\0\0"
_ASK_TIMEOUT_S: Final = 2.0
_INVITE_S: Final = 1.0
# Seconds within which a node that has got its copy is back, as a rule: no other one goes away meanwhile.
_BACK_S: Final = 10.0
# Three of the answers.
_COPIES: Final = "it gets a copy of the log"
_REFUSED: Final = "it could not get a copy of the log yet, and tries again soon"
_FAILED: Final = "it could not get a copy of the log, and tries again later"
# Seconds after which a copy that failed may be begun again, for the first time; then twice as many each time.
_COPY_AGAIN_S: Final = 5.0
# After each read for a node that is far behind, so many times as long as it took, and seconds at most; after a large
# message from memory, that long.
_REST_SHARE: Final = 4
_REST_S_MAX: Final = 0.01
# The same after which who fails to get one is asked to again: all slots have one leader for that.
_RENEW_AGAIN_S: Final = 300.0


class Succession(Protocol):
    """Who has which subscriptions; ``sprawl.node.succession.Succession``."""

    older: Callable[[], Sequence[str]]
    """Gives the members that cannot serve them in their slots."""
    older_than_parts: Callable[[], Sequence[str]]
    """The same in parts."""

    def reach(self, leaders: SubscriptionRpc) -> Callable[[bytes], Awaitable[bytes]]:
        """Names the other nodes; gives what answers them."""

    @property
    def in_parts(self) -> bool:
        """Whether they have their progress with their partitions."""

    @property
    def in_slots(self) -> bool:
        """Whether they lie there."""

    @property
    def holds_retention(self) -> bool:
        """Whether a subscription of this node does."""

    def lead(self, slots: frozenset[int]) -> None:
        """This node is to have those of these slots, and no others."""

    def write_down(self) -> None:
        """Appends what subscriptions have in flight."""

    def doubt(self) -> None:
        """Retention takes nothing until ``look`` finds that it is known who holds it; so it is after a start."""

    def look(self) -> None:
        """Looks for that."""

    async def run(self) -> None:
        """Loads subscriptions until it is cancelled."""


class HeldLog(Protocol):
    """The log of this node, and what its leader needs of it."""

    @property
    def succession(self) -> Succession:
        """Its subscriptions and groups."""

    @property
    def replicas(self) -> Replicas:
        """The same log as its replicator has it."""

    @property
    def is_replica(self) -> bool:
        """Whether other nodes held slots of it before this start, or do now."""

    @property
    def is_lost(self) -> bool:
        """Whether it was damaged, and is empty until it is a copy of another one."""

    @property
    def is_shared(self) -> bool:
        """Whether it is noted that others have all that was answered."""

    async def note_shared(self, *, is_shared: bool) -> None:
        """Notes whether they do: only then may a start that finds it damaged set it aside."""

    @property
    def is_volatile(self) -> bool:
        """Whether it is written and never synced."""

    @property
    def has_forgotten(self) -> bool:
        """Whether it lacks what others counted on, since it was volatile."""

    @property
    def is_doubted(self) -> bool:
        """Whether it may lack what others counted on, for that reason or since it was killed."""

    async def note_recalled(self) -> None:
        """Notes that it has that again."""

    @property
    def is_damaged(self) -> bool:
        """Whether a part of it cannot be read any more, as far as anybody has found out."""

    @property
    def lent(self) -> Lent:
        """The same for nodes that make a copy of it."""

    @property
    def head_lsn(self) -> int:
        """The position behind all that was appended, in bytes."""

    @property
    def is_empty(self) -> bool:
        """Whether nothing was ever in it."""

    async def is_whole(self) -> bool:
        """Whether its envelopes alone tell all of it."""

    async def inherit(self) -> None:
        """Goes on without the nodes that held it, too."""

    def new_copy(self, *, is_strict: bool) -> Copy:
        """Begins a copy that takes the place of this log at the next start; a strict one only when it is sound."""

    def start_again(self, why: str) -> None:
        """Ends this node in order, and starts it again."""

    async def refusal(self) -> str:
        """Why others cannot hold it; empty when they can."""

    @property
    def claim(self) -> bytes:
        """What of the cloud others have to see that hold it, too; empty without a cloud tier."""

    async def objection(self, claim: bytes) -> str:
        """Why this node cannot hold the log of another one, whose claim this is; empty when it can."""

    async def become_replica(self, changed: Callable[[], None]) -> None:
        """Notes that they do, and calls ``changed`` at all progress from now on."""

    async def read_stream(
        self, slot: int, first: int, end: int, bytes_max: int
    ) -> tuple[bytes, int] | None:
        """Envelopes of a slot from disk; None when they are gone."""

    def heard(self, woken: list[int]) -> None:
        """There may be more to read, to commit and to answer."""

    @property
    def is_stuck(self) -> bool:
        """Whether its disk takes nothing."""

    @property
    def relievers(self) -> frozenset[str]:
        """Who had better lead, since they can move it to the cloud and this node cannot."""

    async def let_go(self) -> None:
        """Lets memory go of everything that it has now."""

    def turn_away(self) -> None:
        """Whoever waits for an answer is told that its outcome is unknown."""

    def take_over(self) -> None:
        """This node is the home."""

    def give_up(self) -> None:
        """Another one is."""


class Replication:
    """This node's part in slots that several nodes hold; made on the loop."""

    def __init__(
        self,
        node_id: str,
        log: HeldLog,
        links: Links,
        *,
        now_ns: Callable[[], int],
        route: Callable[[SlotTable], None],
        agree: Callable[[Command], Coroutine[Any, Any, Outcome]],
        spawn: Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"],
        hand_over: Callable[[str], None],
        tell_apart: Callable[[frozenset[str]], None],
        sole_slots: Callable[[], Awaitable[int]] | None = None,
    ) -> None:
        self._held: Final = log
        # Counts the slots of which no other node has all that this one has.
        self._sole_slots: Final = sole_slots
        self._links: Final = links
        self._agree: Final = agree
        self._spawn: Final = spawn
        self.route: Final = route
        self.transfer_raft_leadership: Final = hand_over
        self.report_unreachable: Final = tell_apart
        self._replicator: Final = Replicator(
            node_id,
            log.replicas,
            self,
            now_ns=now_ns,
            is_rejoining=log.is_replica,
            is_suspended=log.is_lost,
        )
        self._loop: Final = asyncio.get_running_loop()
        self._is_flushing = False
        self._leaders: Final = SubscriptionRpc(node_id, links, spawn)
        self._succeeding: asyncio.Task[None] | None = None
        self._copying: asyncio.Task[None] | None = None
        self._head_lsn = 0
        # Of the log in the last tenth of a second.
        self._grown_bytes = 0
        # Spare nodes that have just got much, and get no envelopes for a moment.
        self._resting: set[str] = set()
        # How often each has since the last look.
        self._rests = Counter[str]()
        # Copies that failed, one after the other, and what is said of the one that is under way, or waits for that.
        self._failed_count = 0
        self._copy_answer = _COPIES
        self._inviting: asyncio.Task[None] | None = None
        self._invited_s = 0.0
        self._state = ClusterState(node_id)
        # Nodes that have a log with which they can go on as a holder, as far as is known.
        self._ready: set[str] = set()
        # Nodes that readiness does not wait for: they cannot store this log, or need a snapshot first.
        self.deferred_node_ids: Final[set[str]] = set()
        # Who got a copy last, and until when it is waited for.
        self._copied_by, self._back_s = "", 0.0
        self._noting: asyncio.Task[None] | None = None
        # Nodes that need what the log here has no more, in the order in which that was found.
        self._outrun: dict[str, None] = {}
        self._mend_at_s = 0.0
        # The log of who leads was found damaged: it takes the place of no sound one until then.
        self._renew_at_s = 0.0
        # Why who cannot hold slots, as it was last said.
        self._told: dict[str, str] = {}
        log.succession.older = partial(self._older, FEATURE_SUBSCRIPTIONS, VERSION_SLOTS)
        log.succession.older_than_parts = partial(self._older, FEATURE_PARTS, VERSION_PARTS)
        self._leaders.serve(log.succession.reach(self._leaders))
        links.on_message(Channel.REPLICATION, self._receive)
        links.on_message(Channel.ACKS, self._receive)
        links.on_request(Channel.ACKS, self._answer)
        links.on_request(Channel.REPLICATION, self._lend)

    async def run(self) -> None:
        """Says again what may be lost, and looks for nodes that can hold what this one leads."""
        if self._held.is_replica:
            await self._held.become_replica(self._changed)
        while True:
            if self._held.succession.in_slots:
                # As the home an older node would serve them a second time.
                self._links.require(
                    VERSION_PARTS if self._held.succession.in_parts else VERSION_SLOTS
                )
            await asyncio.sleep(REPLICA_TICK_S if self._replicator.context.is_active else _INVITE_S)
            if self._replicator.context.is_active:
                before, self._head_lsn = self._head_lsn, self._held.head_lsn
                self._grown_bytes = self._head_lsn - before
                rests, self._rests = self._rests, Counter()
                self._replicator.prefer_leaders(self._held.relievers)
                # What a calm log grows by makes one rest at most.
                self._replicator.tick([name for name, count in rests.items() if count > 1])
                self._held.succession.look()
                self._changed()
            else:
                self._replicator.leadership.check_connectivity()
            if self._loop.time() - self._invited_s >= _INVITE_S:
                self._invited_s = self._loop.time()
                self._note()
                # Questions may take seconds, and what is above has to go on.
                if self._inviting is None or self._inviting.done():
                    self._inviting = self._spawn("replication.invite", self._look_after())

    async def _look_after(self) -> None:
        """Has this node get a sound log, and others hold the slots."""
        if self._held.is_doubted and self._replicator.has_recovered:
            has_forgotten = self._held.has_forgotten
            await self._held.note_recalled()
            if has_forgotten:
                _log.info(
                    "This node has again what went with its memory, as far as any other one had it"
                )
        await self._mend()
        await self._invite()
        self._begin_quorum()
        await self._check_coordinator_replicates()

    async def _check_coordinator_replicates(self) -> None:
        """Stop delaying readiness if the coordinator will never make this node a replica.

        A diskless node that accepted messages while it was alone runs without replication.
        """
        node_id, table = self._state.node_id, self._state.table
        if self._held.is_replica or node_id in self.deferred_node_ids or table is None:
            return
        coordinator = table.leader_id(0)
        if coordinator is None or coordinator == node_id or len(self._state.holders) > 1:
            return
        try:
            await self._links.call(coordinator, Channel.ACKS, _CAN_HOLD, _ASK_TIMEOUT_S)
        except SprawlError as error:
            if error.code == NotAvailable.default_code:
                self.deferred_node_ids.add(node_id)

    def learn(
        self,
        state: ClusterState,
        dead: Collection[str],
        words: Mapping[str, frozenset[str] | None] | None = None,
        stuck: Collection[str] = (),
    ) -> None:
        """The newest of what was agreed on, who is believed to be gone, to whom living nodes say that they have no link, and whose disks are stuck."""
        before, self._state = self._state.table, state
        self._held.replicas.takes_quorum = state.feature_level >= FEATURE_QUORUM
        if state.table is not None:
            is_new = before is None or state.table.table_epoch != before.table_epoch
            if is_new and self._leaders.learn(state.table):
                self._doubt()
            self._replicator.update(
                state.table, state.leader_id, dead, self._draining(), state.voters, words, stuck
            )
            if not self._replicator.roles.stores_all_slots:
                self._doubt()
            self._note()
            self._changed()

    def _older(self, level: int, version: int) -> list[str]:
        """Members below a feature level, which came with a version of links; of one that has just gone back only its link tells that."""
        members = self._state.members.values()
        agreed = {one.node_id for one in members if one.feature_level < level}
        return sorted(agreed | self._links.older(version))

    def _doubt(self) -> None:
        """It may not hear what subscriptions hold that were made last: retention waits until it does again."""
        if self._succeeding is not None:
            self._held.succession.doubt()

    def begin(self) -> None:
        """All that was agreed on before this start is known."""
        self._replicator.metadata_caught_up()

    def leave(self) -> bool:
        """Gives up what this node leads; whether others have it."""
        self._held.succession.write_down()
        gives = self._replicator.leadership.step_down()
        self._changed()
        return gives

    @property
    def is_stuck(self) -> bool:
        """Whether this node can lead nothing now: its disk takes nothing, or its log is about to be another one."""
        return self._held.is_stuck or self._replicator.context.is_suspended

    @property
    def is_sound(self) -> bool:
        """Whether this node takes part with a log that stays, and of which no damage is known."""
        is_going = self._replicator.context.is_suspended or self._copying is not None
        return not (is_going or self._held.is_damaged or self._held.is_volatile)

    @property
    def has_partner(self) -> bool:
        """Whether one other node has everything, too, or is about to have it."""
        return self._replicator.has_partner

    def withdraw(self) -> None:
        """Leaves its places to the other one of two holders; to be called again and again while there is one."""
        self._replicator.leadership.withdraw()
        self._changed()

    def _draining(self) -> frozenset[str]:
        members = self._state.members.values()
        return frozenset(member.node_id for member in members if member.state == "draining")

    @property
    def may_spread(self) -> bool:
        """Whether this node is the home, and slots may have leaders of their own now."""
        return self._replicator.leadership.may_spread

    def move(self, slots: Collection[int], to: str) -> None:
        """As the home: has slots led by another holder; it is seen in the table when that is so."""
        self._replicator.leadership.move(slots, to)
        self._changed()

    def up(self, node_id: str) -> None:
        """There is a link to a node, which may be able to hold slots."""
        self._invited_s = 0.0
        self._replicator.peer_connected(node_id)
        self._changed()

    def down(self, node_id: str) -> None:
        """There is none any more."""
        if node_id in self._leaders.led():
            self._doubt()
        self._replicator.peer_disconnected(node_id)

    # --- What the replicator has done for it. ---

    def credit(self, node_id: str, channel: Channel) -> int:
        """Bytes that may be sent now."""
        if self._resting and channel == Channel.REPLICATION and node_id in self._resting:
            return 0
        return self._links.credit(node_id, channel)

    def send(self, node_id: str, channel: Channel, body: bytes) -> bool:
        """Sends a message; False: it is lost."""
        if 2 * len(body) >= REPLICA_RUNS_BYTES and channel == Channel.REPLICATION:
            self._pace(node_id)
        return self._links.send(node_id, channel, body)

    def propose(self, command: Command) -> None:
        """Has a command agreed on; what is refused is seen by the table."""
        self._spawn("replication.propose", self._propose(command))

    def read(self, node_id: str, wanted: ReadRange) -> None:
        """Reads for a peer what memory has no more."""
        self._spawn("replication.read", self._read(node_id, wanted))

    def require_snapshot(self, node_id: str) -> None:
        """A node needs what the log here has no more: it is told, once in a while."""
        if node_id not in self._outrun:
            self._outrun[node_id] = None
            self._spawn("replication.renew", self._renew(node_id))

    def notify_progress(self, woken: list[int]) -> None:
        """There may be more to read, to commit and to answer."""
        self._held.heard(woken)

    def fail_pending(self) -> None:
        """Whoever waits for an answer is told that its outcome is unknown."""
        self._held.turn_away()

    def become_coordinator(self) -> None:
        """This node is the home."""
        self._held.take_over()

    def resign_coordinator(self) -> None:
        """Another one is."""
        self._held.give_up()

    def serve_slots(self, slots: frozenset[int]) -> None:
        """This node has the subscriptions of these slots, or loads them."""
        self._held.succession.lead(slots)
        if self._succeeding is None:
            self._succeeding = self._spawn("replication.subscriptions", self._held.succession.run())

    # --- Work. ---

    def _changed(self) -> None:
        """Something may have to be said: once a turn of the loop."""
        if self._replicator.context.is_active and not self._is_flushing:
            self._is_flushing = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flushing = False
        # Replicas have to know of one that holds before they know of messages that came after it.
        if self._replicator.flush(send_commits=self._held.succession.holds_retention):
            self._changed()

    def _receive(self, node_id: str, body: bytes) -> None:
        try:
            self._replicator.receive(node_id, body)
        except (ValueError, InvalidRequest) as error:
            raise LinkBroken(f"message between replicas: {error}") from error
        self._changed()

    async def _propose(self, command: Command) -> None:
        try:
            outcome = await self._agree(command)
        except SprawlError as error:
            _log.debug("%s was not agreed on: %s", type(command).__name__, error.detail)
        else:
            if not outcome.is_ok:
                _log.debug("%s: %s", type(command).__name__, outcome.detail)
        finally:
            self._replicator.proposals.finished()

    async def _read(self, node_id: str, wanted: ReadRange) -> None:
        began_s = self._loop.time()
        try:
            found = await self._held.read_stream(*wanted, REPLICA_RUNS_BYTES)
        except LogDamaged as error:
            _log.error(
                "slot %d cannot be read for node %s: %s", wanted[0], short_id(node_id), error
            )
            found = None
        except Unavailable as error:
            _log.warning(
                "slot %d is read later for node %s: %s", wanted[0], short_id(node_id), error
            )
            self._replicator.streams.read_failed(node_id, wanted)
            return
        if self._is_calm:
            await asyncio.sleep(min(_REST_SHARE * (self._loop.time() - began_s), _REST_S_MAX))
        self._replicator.streams.read_completed(node_id, wanted, found)
        # It has had its rest.
        self._end_rest(node_id)

    @property
    def _is_calm(self) -> bool:
        """Whether clients publish a little, and go first: they would wait for a node that has much to catch up on.

        Where they publish more it has to hurry, or it would never get there.
        """
        return 0 < self._grown_bytes < REPLICA_RUNS_BYTES

    def _pace(self, node_id: str) -> None:
        """Has a node that nobody waits for rest after a large message: else it gets all that memory has at once."""
        # A volatile log drops what the node is about to need.
        may_rest = self._is_calm and not self._held.is_volatile and node_id not in self._resting
        if may_rest and self._replicator.is_spare(node_id):
            self._resting.add(node_id)
            self._rests[node_id] += 1
            self._loop.call_later(_REST_S_MAX, self._end_rest, node_id)

    def _end_rest(self, node_id: str) -> None:
        self._resting.discard(node_id)
        self._changed()

    def _note(self) -> None:
        """Has the log know whether others have it, too."""
        if self._is_to_note() and (self._noting is None or self._noting.done()):
            self._noting = self._spawn("replication.note", self._note_shared())

    def _is_to_note(self) -> bool:
        is_shared = self._replicator.is_redundant
        is_ours = self._held.is_replica and not self._held.is_lost
        return is_ours and is_shared is not None and is_shared != self._held.is_shared

    async def _note_shared(self) -> None:
        while self._is_to_note():
            is_shared = self._replicator.is_redundant is True
            try:
                await self._held.note_shared(is_shared=is_shared)
            except SprawlError as error:
                # It is tried again in a second.
                _log.warning("Who has this log cannot be noted: %s", error)
                return
            _log.info("%s has all of this log", "Another node" if is_shared else "Nobody else")

    async def _invite(self) -> None:
        """Has other nodes hold what this one leads, once there are enough that can."""
        for node_id in self._replicator.candidates:
            await self._ask(node_id, _HOLD)
        room = self._room()
        holders = self._replicator.storage_nodes
        self._ready |= holders
        peers = [name for name in self._links.node_ids if name not in holders | self._draining()]
        if not room or len(peers) < room[0]:
            return
        if why := await self._held.refusal():
            self._tell("", "All slots stay on this node alone", why)
            return
        able = []
        for node_id in peers:
            answer = await self._ask(node_id, _CAN_HOLD)
            if answer == "":
                able.append(node_id)
            elif answer:
                self.deferred_node_ids.add(node_id)
                self._tell(node_id, f"Node {short_id(node_id)} cannot hold slots", answer)
        is_fourth = len(holders) + room[0] > REPLICAS_WANTED_COUNT
        if able and is_fourth and self._state.feature_level < (level := self._level_for(able)):
            # For good: a node of an older version is not taken in from then on.
            self._replicator.proposals.submit_if_idle(SetFeatureLevel(level))
            return
        # Those first that need no copy, then the same ones each time.
        able.sort(key=lambda node_id: (node_id not in self._ready, node_id))
        chosen = await self._prepared(able, room[-1]) if self._may_begin(able) else []
        if self._may_begin(chosen) and self._room() == room:
            await self._held.become_replica(self._changed)
            self._replicator.add_candidates(chosen)
            for node_id in chosen:
                await self._ask(node_id, _HOLD)

    def _level_for(self, able: Sequence[str]) -> int:
        """The feature level at which these hold the slots beside three others.

        One that is back does not end the way to an earlier version: it may have been away to get this one.
        """
        state = self._state
        known = [state.members[node_id] for node_id in able if node_id in state.members]
        is_new = any(start_of(member.boot_count) == 1 for member in known)
        can_shed = all(one.feature_level >= FEATURE_SHEDDING for one in state.members.values())
        may_shed = (is_new or state.feature_level < FEATURE_HOLDERS) and not self._held.is_volatile
        return FEATURE_SHEDDING if can_shed and may_shed else FEATURE_HOLDERS

    def _may_begin(self, chosen: list[str]) -> bool:
        """Whether these may hold the slots from now on. One of two has to give its places up when it stops: older versions do not."""
        if len(self._replicator.storage_nodes) + len(chosen) != 2:
            return bool(chosen)
        member = self._state.members.get(chosen[0]) if chosen else None
        return member is not None and member.feature_level >= FEATURE_PAIRS

    def _begin_quorum(self) -> None:
        """Has the cluster take `quorum` once somebody has asked for it here, and all members know what that asks of them."""
        state = self._state
        if state.feature_level < FEATURE_QUORUM and self._held.replicas.misses_quorum:
            levels = [member.feature_level for member in state.members.values()]
            if min(levels, default=0) >= FEATURE_QUORUM:
                # For good, as above: clusters that never use it keep their way back to an older version.
                why = (
                    "somebody asked for it; no older version is taken in once all have agreed on it"
                )
                self._tell("quorum", "level quorum", why)
                self._replicator.proposals.submit_if_idle(SetFeatureLevel(FEATURE_QUORUM))

    def _tell(self, node_id: str, what: str, why: str) -> None:
        """One line, until there is another reason."""
        if self._told.get(node_id) != why:
            self._told[node_id] = why
            _log.warning("%s: %s", what, why)

    def _room(self) -> range:
        """How many more nodes may begin to hold the slots; beyond three only where every member can do with more."""
        room, state = self._replicator.admissible_counts, self._state
        if not room or state.feature_level >= FEATURE_HOLDERS:
            return room
        few = range(room.start, REPLICAS_WANTED_COUNT + 1 - len(self._replicator.storage_nodes))
        levels = (member.feature_level for member in state.members.values())
        return few if few or min(levels, default=0) < FEATURE_HOLDERS else room

    async def _prepared(self, node_ids: list[str], count_max: int) -> list[str]:
        """The first of some nodes that have a log with which envelopes of this one can go on.

        Others get it one after another: each is away for a moment. Nobody waits for one that fails.
        """
        if await self._held.is_whole():
            return node_ids[:count_max]
        now_s = asyncio.get_running_loop().time()
        if now_s < self._back_s and self._copied_by not in self._links.node_ids:
            return []
        prepared: list[str] = []
        for node_id in node_ids:
            if len(prepared) == count_max:
                break
            answer = await self._ask(node_id, _PREPARE)
            if answer == _COPIES:
                # It starts again then.
                self._copied_by, self._back_s = node_id, now_s + _BACK_S
                break
            if answer == "":
                self._ready.add(node_id)
                prepared.append(node_id)
        return prepared

    async def _ask(self, node_id: str, question: bytes) -> str | None:
        """What a node says; None when it says nothing, or no text."""
        try:
            question += self._held.claim
            answer = await self._links.call(node_id, Channel.ACKS, question, _ASK_TIMEOUT_S)
            return answer.decode()
        except SprawlError as error:
            _log.debug("node %s: %s", short_id(node_id), error.detail)
        except UnicodeDecodeError as error:
            _log.warning("node %s gave an answer that is no text: %s", short_id(node_id), error)
        return None

    async def _answer(self, node_id: str, body: bytes) -> bytes:
        question, claim = body[: len(_HOLD)], body[len(_HOLD) :]
        if question not in (_CAN_HOLD, _HOLD, _PREPARE, _RENEW, _JOIN):
            raise LinkBroken("a question that no version knows")
        if question == _JOIN:
            self._replicator.leadership.consolidate()
            return b""
        why = await self._held.objection(claim)
        if not why and not self._held.is_replica and not self._held.is_empty:
            why = "its log holds something from before it joined"
        if why or question == _PREPARE:
            self.deferred_node_ids.add(self._state.node_id)
        if why:
            return why.encode()
        if question == _RENEW:
            self._begin_renewal(node_id)
        elif question == _PREPARE and self._held.is_empty:
            self._begin_copy(node_id)
        if question != _CAN_HOLD and self._copying is not None:
            # What it took until then would be lost with the log that goes.
            return self._copy_answer.encode()
        if question == _HOLD:
            if not self._replicator.roles.stores_all_slots:
                self._doubt()
            await self._held.become_replica(self._changed)
            self._replicator.follow(node_id)
            self._changed()
        return b""

    async def _renew(self, node_id: str) -> None:
        again_s = _COPY_AGAIN_S
        if node_id == self._replicator.context.remote_coordinator:
            _log.warning(
                "Node %s needs what only a copy has, and is the home: another one takes its place",
                short_id(node_id),
            )
            self._replicator.leadership.replace_coordinator()
        elif not (self._is_free(node_id) or self._can_spare(node_id)):
            what = f"Node {short_id(node_id)} needs a copy of the log"
            self._tell(f"copy {node_id}", what, "it waits until another one has got its own")
        elif self._is_free(node_id) or await self._have_joined():
            _log.warning(
                "Node %s needs what the log here has no more: it is to get all anew",
                short_id(node_id),
            )
            if await self._ask(node_id, _RENEW) == _FAILED:
                again_s = _RENEW_AGAIN_S
        await asyncio.sleep(again_s)
        del self._outrun[node_id]

    def _can_spare(self, node_id: str) -> bool:
        """Whether a node may get a copy, and count for nothing meanwhile: not while another one does that lacks something, too.

        Where no other one is there, nothing is committed before this one has its copy.
        """
        others = self._replicator.storage_nodes & set(self._links.node_ids) - {node_id}
        lacking = [name for name in self._outrun if name in others or name == node_id]
        return len(lacking) <= len(others) or lacking[0] == node_id

    async def _have_joined(self) -> bool:
        """Whether this node leads all slots; else the home is asked to, which finds the same then."""
        home = self._replicator.context.remote_coordinator
        if home is None:
            self._replicator.leadership.consolidate()
        else:
            await self._ask(home, _JOIN)
        return home is None and self._replicator.context.assignments.has_single_leader

    async def _mend(self) -> None:
        """Gets the log of who leads, where this one was lost or is damaged and another node leads."""
        if self._held.is_lost and self._replicator.has_partner:
            # The other one of two waits for nobody then, however long a copy takes.
            self._replicator.leadership.withdraw()
            return
        home = self._replicator.context.remote_coordinator
        is_whole = not (self._held.is_lost or (self._held.is_replica and self._held.is_damaged))
        # What a copy could not mend is tried again much later.
        is_due = self._held.is_lost or self._loop.time() >= self._mend_at_s
        if home is None or home not in self._links.node_ids or is_whole or not is_due:
            return
        if not self._held.is_lost and self._is_needed(home):
            why = "nothing could be answered meanwhile, until a third node is there"
            self._tell("mend", "This log is damaged, and is not copied anew yet", why)
            return
        if (
            not self._is_free(self._state.node_id)
            and not self._replicator.context.assignments.has_single_leader
        ):
            await self._ask(home, _JOIN)
        elif self._held.is_lost:
            self._begin_copy(home)
        elif self._copying is None:
            self._mend_at_s = self._loop.time() + COPY_MEND_S
            self._begin_copy(home, is_strict=True)

    def _is_needed(self, home: str) -> bool:
        """Whether the home has no majority without this node, and may have one later."""
        others = self._replicator.storage_nodes - {home, self._state.node_id}
        is_alone = bool(others) and others.isdisjoint(self._links.node_ids)
        return is_alone and not self._is_free(self._state.node_id)

    def _is_free(self, node_id: str) -> bool:
        """Whether a node may have any holder's log: it counts for no slot, and can have nothing count that it said before."""
        is_fenced = self._state.feature_level >= FEATURE_HOLDERS
        return is_fenced and not self._replicator.is_assigned(node_id)

    async def _stand_aside(self) -> bool:
        """Takes no part from now on where this node is free, and has all forget what it said of its log."""
        me = self._state.members.get(self._state.node_id)
        if me is None or not self._held.is_replica or not self._is_free(me.node_id):
            return False
        if not self._replicator.suspend_if_unassigned() or not (await self._agree(Join(me))).count:
            raise Unavailable("this node counts for some slots by now", retry_after_s=1)
        return True

    def _begin_renewal(self, asker: str) -> None:
        """Gets the home's log, which goes on; a replica gives up its own only for a sound one."""
        node_id = self._replicator.context.remote_coordinator or asker
        if self._held.is_lost or self._replicator.is_redundant is None:
            self._begin_copy(node_id)
        elif self._loop.time() >= self._renew_at_s:
            self._begin_copy(node_id, is_strict=True)

    def _begin_copy(self, node_id: str, *, is_strict: bool = False) -> None:
        if self._copying is None:
            work = self._copy(node_id, is_strict=is_strict)
            self._copying = self._spawn("replication.copy", work)

    def _lend(self, node_id: str, body: bytes) -> bytes | Awaitable[bytes]:
        """Answers who copies the log, which is that of all slots meanwhile where that node counts for some."""
        if self._replicator.is_assigned(node_id):
            self._replicator.leadership.consolidate()
        return answer(
            self._held.lent, node_id, body, partial(self._replicator.reappend_uncommitted, node_id)
        )

    async def _require_spare(self) -> None:
        """Raises Unavailable while this log has messages that would be on no other node: a copy lacks what its node has shed."""
        is_kept = self._held.is_replica and not self._held.is_lost
        if is_kept and self._sole_slots is not None and (count := await self._sole_slots()):
            detail = f"no other holder that answers has all of {count} slots yet"
            raise Unavailable(detail, retry_after_s=1)

    async def _copy(self, node_id: str, *, is_strict: bool) -> None:
        """Gets the log of who leads all slots, and has this node start again with it."""

        async def ask(question: bytes) -> bytes:
            return await self._links.call(node_id, Channel.REPLICATION, question, COPY_ANSWER_S)

        def step_back() -> None:
            is_known = self._held.is_replica and not is_aside
            if is_known and not self._replicator.suspend_for_snapshot(node_id):
                raise Unavailable("another node leads now", retry_after_s=1)

        _log.info("Getting a copy of the log of node %s", short_id(node_id))
        is_aside = False
        try:
            await self._require_spare()
            is_aside = await self._stand_aside()
            copy = await asyncio.to_thread(partial(self._held.new_copy, is_strict=is_strict))
            try:
                size = await fill(copy, ask, asyncio.to_thread, step_back)
            except (SprawlError, OSError):
                # No thread is at it any more.
                await asyncio.to_thread(copy.remove)
                raise
            finally:
                # Where this is cancelled, a thread may be, and is waited for.
                await asyncio.to_thread(copy.close)
        except (SprawlError, OSError) as error:
            _log.warning("No copy of the log of node %s: %s", short_id(node_id), error)
            if isinstance(error, LogDamaged):
                self._renew_at_s = self._loop.time() + COPY_MEND_S
                if len(self._replicator.storage_nodes) == 2:
                    # Neither log can mend the other one, and publishes wait for each try: not again before the next start.
                    self._mend_at_s = math.inf
            if self._held.is_replica and not self._held.is_lost:
                self._replicator.resume()
            if isinstance(error, Unavailable):
                # The log changed, or another node copied it: neither lasts, and publishes may wait for this node.
                self._copy_answer = _REFUSED
                await asyncio.sleep(_COPY_AGAIN_S)
            else:
                self._copy_answer = _FAILED
                # Where logs are volatile, they are short, and each try may be too late for what is dropped.
                pause_s = _COPY_AGAIN_S * (1 if self._held.is_volatile else 2**self._failed_count)
                await asyncio.sleep(min(pause_s, COPY_MEND_S))
                self._failed_count += 1
            self._copy_answer, self._copying = _COPIES, None
        else:
            self._held.start_again(f"the log of node {short_id(node_id)} is here, {size} bytes")
