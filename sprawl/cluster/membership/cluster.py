"""The cluster as one node has it: its links, gossip, agreement and forwarding.

In: the sockets of the cluster port, seeds, the engine and the listener of the edge. Out: the slot
table for the engine, streams for requests that others answer, ``ClusterView`` for answers.
Invariants: the engine routes by what was agreed on, and by nothing before this node has a cluster;
whatever asks to be a member has proved a secret. Source: docs/design/cluster.md.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol

import msgspec
from msgspec import structs

from sprawl import portable
from sprawl._native import SlotTable
from sprawl.clock import SECOND_NS, Clock
from sprawl.cluster.alone import ANSWER_NAME, is_alone, note_alone, note_company
from sprawl.cluster.balance import Balancing, Plan
from sprawl.cluster.control import ClusterState, Control, forget_cluster
from sprawl.cluster.control.commands import (
    FEATURE_SHEDDING,
    SECRET_BYTES,
    Boot,
    Command,
    Found,
    Join,
    Leave,
    Look,
    Mark,
    Member,
    SetFeatureLevel,
    SigningKey,
)
from sprawl.cluster.control.state_machine import Outcome, lost_disk
from sprawl.cluster.forward import Forwarding, Latencies
from sprawl.cluster.gossip import Gossip
from sprawl.cluster.gossip import Member as Heard
from sprawl.cluster.history_placement import HistoryPlacement, ShedLog, is_about_shares
from sprawl.cluster.links import Channel, Identity, Links
from sprawl.cluster.links.log_throttle import LogThrottle
from sprawl.cluster.load import QUESTION, Load
from sprawl.cluster.load import encode as encode_load
from sprawl.cluster.membership.bootstrap import Forming, JoinBy, Refuse, Serve
from sprawl.cluster.membership.cert_reload import renew
from sprawl.cluster.membership.join_errors import Obstacles
from sprawl.cluster.membership.join_protocol import (
    VERSION,
    Answer,
    Question,
    answer_of,
    encode,
    question_of,
)
from sprawl.cluster.membership.peer_monitor import Lookout
from sprawl.cluster.membership.quorum import (
    is_cut_off,
    left_without,
    missing_majority,
    missing_quorum,
    missing_voters,
    unreached,
)
from sprawl.cluster.membership.readiness import wait_for_replicas
from sprawl.cluster.membership.resync import Witnesses, obstacle, refusal
from sprawl.cluster.membership.seed_probe import Knocking
from sprawl.cluster.rates import Rates, encode_rates
from sprawl.cluster.replication import HeldLog, Replication
from sprawl.cluster.replication.connectivity import decode_apart, encode_apart, relays
from sprawl.cluster.tiering_rpc import Cloud, TieringRpc
from sprawl.cluster.view import ClusterView, Liveness, MemberView
from sprawl.errors import (
    Conflict,
    ConnectionFailed,
    LinkBroken,
    LinkRefused,
    NotAvailable,
    NotFound,
    SprawlError,
    StartError,
    Timeout,
    Unavailable,
)
from sprawl.limits import GOSSIP_SEEDS_MAX, REPLICAS_WANTED_COUNT, SLOTS_COUNT
from sprawl.log.place import sync_folder
from sprawl.model import is_of_one_directory, short_id, start_of
from sprawl.security import Certificates, KeyRing

_log: Final = logging.getLogger("sprawl.cluster")

_FOLDER_NAME: Final = "raft"
# This node ended since another cluster missed one at its address: so do its next starts.
_MISSED_NAME: Final = "missed"
# This node is its own seed, and ended since the member of another cluster that is named here looked for it: its next starts ask that one.
_CALLER_NAME: Final = "caller"
# The seeds at which this node has met its cluster.
_MET_NAME: Final = "met"
_ASK_TIMEOUT_S: Final = 2.0
# Has a member give up what it leads; an older version answers with its topics.
_DRAIN: Final = b"drain"
# Has memory let go of what it has now; an older version does not, and answers with its topics.
_LET_GO: Final = b"let go"
_LET_GO_TIMEOUT_S: Final = 30.0
# Between two looks at the clocks and the load of the others; so long a disk that hangs goes unnoticed beyond `DISK_STUCK_S`.
_LOOK_S: Final = 1.0
# A seed may have to load what a cluster needs first.
_SEED_TIMEOUT_S: Final = 5.0
_JOIN_TIMEOUT_S: Final = 10.0
_EXCHANGE_TIMEOUT_S: Final = 2.0
_GOSSIP_LEAVE_TIMEOUT_S: Final = 0.3
_LONELY_S: Final = 30.0
_AGAIN_S: Final = 1.0
# An election that begins when a leader was lost may take so long before publishes are refused.
_ELECTION_S: Final = 0.7
# Seconds that a node that stops waits until others lead what it led.
_HAND_OVER_S: Final = 1.0
# Seconds for which it tries that again: a move may have been under way, or nobody had all of it yet.
_HAND_OVER_AGAIN_S: Final = 3.0
# Seconds that one of two holders that stops waits until the other one needs it no more, and between two tries.
_WITHDRAW_S: Final = 5.0
_WITHDRAW_AGAIN_S: Final = 0.1
# Seconds after which a node that is drained says that it still leads.
_DRAIN_S: Final = 10
# Seconds for which others refuse a node whose id is in use before it ends: by then they have given up a process that is gone.
_RIVAL_S: Final = 3.0


class Routing(Protocol):
    """The engine, as far as it is told of the cluster."""

    no_quorum: str | None
    shows_committed: bool
    is_replaceable: bool

    def set_slots(self, table: SlotTable) -> None:
        """Routes by this table from now on."""

    def expect_answers(self, nodes: Sequence[tuple[str, int]]) -> None:
        """Asks these for reads that any replica answers, and the sooner ones rather."""


class Serving(Protocol):
    """The listener of the edge; ``sprawl.edge.interfaces.Listener``."""

    @property
    def factory(self) -> Callable[[], asyncio.BaseProtocol]:
        """Makes the protocol of one connection."""

    def use_forwarder(self, open_stream: Any) -> None:
        """Connects the other nodes."""


class Log(HeldLog, ShedLog, Protocol):
    """The log of this node; ``sprawl.node.held_log.HeldLog``."""

    async def shed(self, shares: HistoryPlacement) -> None:
        """Has it keep its share, and read the rest of others, until it is cancelled."""


class Starts(Protocol):
    """Of which starts of this node its directory knows; ``sprawl.node.directory.Directory``."""

    def may_have_told(self, start: int) -> bool:
        """Whether this directory was there when a cluster was told of that start."""

    @property
    def told_start(self) -> int:
        """The newest start of which a cluster may know."""

    def tell_start(self, known: int | None = None) -> None:
        """Notes that others are told of this start, before they are; ``known`` is the one that they know."""

    def has_missed(self, start: int) -> bool:
        """Whether that start was with another disk, and later than the last one that is known for certain."""

    @property
    def replaces(self) -> int:
        """The start that the cluster has to remove, since this directory took the place of an old one; else 0."""

    def note_old(self, start: int, seeds: Sequence[str]) -> Path:
        """Has the next start set all aside, and ask ``seeds`` to be taken in for ``start``; gives where it will lie."""

    def note_taken_in(self) -> None:
        """Notes that nothing is to be replaced any more."""


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """Who this node is, and whom it looks for.

    ``host`` is told to others, an address and no name; ``cluster_id`` is that of the cluster that it founds, if it does.
    """

    directory: Path
    node_id: str
    boot_count: int
    cluster_id: str
    host: str
    port: int
    http_port: int
    starts: Starts
    seeds: tuple[str, ...] = ()


class Cluster:
    """This node's part in its cluster; made on the loop, started once, stopped once.

    ``records()`` says in words which records of users lie here, or nothing; ``listed()`` counts the topics
    here, with names of them; ``load()`` is what this node has to do. ``show`` gets each new sight,
    ``failed`` the error after which the node cannot go on. ``log`` can be held by several nodes; without one ``begin_log`` starts
    the node again with one, ``start_again`` as it is. ``cloud`` is its cloud tier; ``now_ns`` is node time.
    """

    def __init__(
        self,
        place: Place,
        sockets: Sequence[socket.socket],
        ring: KeyRing,
        *,
        engine: Routing,
        listener: Serving,
        clock: Clock,
        spawn: Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"],
        records: Callable[[], str],
        listed: Callable[[], tuple[int, list[str]]],
        load: Callable[[], Load],
        show: Callable[[ClusterView], None],
        failed: Callable[[SprawlError], None],
        log: Log | None = None,
        begin_log: Callable[[str], None],
        start_again: Callable[[str], None],
        cloud: Cloud | None = None,
        now_ns: Callable[[], int],
        certificates: Certificates | None = None,
        is_insecure: bool = False,
    ) -> None:
        self._place: Final = place
        self._tcp: Final = [held for held in sockets if held.type == socket.SOCK_STREAM]
        self._udp: Final = [held for held in sockets if held.type == socket.SOCK_DGRAM]
        self._ring = ring
        self._certificates: Final = certificates
        self._engine: Final = engine
        self._listener: Final = listener
        self._clock: Final = clock
        self._spawn: Final = spawn
        self._records: Final = records
        self._listed: Final = listed
        self._show: Final = show
        self._failed: Final = failed
        self._log: Final = log
        self._begin_log: Final = begin_log
        self._start_again: Final = start_again
        self._cloud: Final = cloud
        self._now_ns: Final = now_ns
        self._is_insecure: Final = is_insecure
        self._rng: Final = Random(os.urandom(32))  # noqa: S311 # jitter, and names of commands
        self._me = Member(
            place.node_id,
            place.host,
            place.port,
            place.http_port,
            place.boot_count,
            feature_level=FEATURE_SHEDDING,
        )
        self._links: Links | None = None
        self._control: Control | None = None
        self._gossip: Gossip | None = None
        self._forwarding: Forwarding | None = None
        self._replication: Replication | None = None
        self._balancing: Balancing | None = None
        self._moves: TieringRpc | None = None
        self._shares: HistoryPlacement | None = None
        self._latencies: Final = Latencies(place.node_id)
        self._lookout: Final = Lookout(
            place.node_id,
            load=load,
            reports=lambda: self._gossip.reports() if self._gossip else {},
            is_log_stuck=lambda: self._replication is not None and self._replication.is_stuck,
            lacks_store=lambda: log is not None and bool(log.relievers),
            now_ns=now_ns,
        )
        self._obstacles: Final = Obstacles()
        self._throttle: Final = LogThrottle()
        self._is_serving = False
        self._has_served = asyncio.Event()
        self._is_founding = False
        self._table_epoch = 0
        # By which this node routes, and whose link has ended and is not back.
        self._table: SlotTable | None = None
        self._lost: Final[set[str]] = set()
        # Who does not hear this node, while it refuses publishes.
        self._unheard_by: frozenset[str] = frozenset()
        # To whom there is no link, though they live.
        self._apart: frozenset[str] = frozenset()
        self._leader_id: str | None = None
        # Whether this node has another one lead the agreement, which is no loss of the majority.
        self._hands_over = False
        self._members: frozenset[str] = frozenset()
        self._removed: set[str] = set()
        self._unheard: set[str] = set()
        self._refusing: asyncio.TimerHandle | None = None
        self._missing_quorum: str | None = None
        self._has_told_start = False
        # Whether its directory knew no cluster, and whether the cluster knows this start.
        self._is_new = True
        self._has_booted = False
        # Whether it has yet to learn what was agreed on before it came: that may name an earlier node of its id, which led.
        self._is_coming = False
        # While it looks for a cluster: what it does about a member of one that looks for it.
        self._called: Callable[[str, bool], None] | None = None
        self._forming: Forming | None = None
        # Nodes that must become replicas before this node first reports ready.
        self._pending_replicas: set[str] = set()
        # Where another process with this node's id lives, in words.
        self._rival = ""
        # Until it is known that its journal is no old one; and, in words, that it is.
        self._witnesses: Witnesses | None = None
        self._old = ""
        self._watching: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Finds the cluster of this node, however long that takes; on return the engine routes by it.

        Raises StartError when there is one that this node cannot join, or files that cannot be used.
        """
        self._forwarding = Forwarding(
            self._me.node_id,
            lambda node_id, body: self._send(node_id, Channel.FORWARD, body),
            self._listener.factory,
            hurry=self._hurry,
            table_epoch=lambda: self._table_epoch,
        )
        self._listener.use_forwarder(self._forwarding.open)
        self._links = self._new_links(self._forwarding)
        has_disk = self._log is not None and not self._log.is_volatile
        self._moves = TieringRpc(
            self._me.node_id,
            self._links,
            lambda: self._state,
            self._cloud,
            has_disk=has_disk,
            has_booted=lambda: self._has_booted,
        )
        self._shares = HistoryPlacement(
            self._me.node_id,
            self._links,
            lambda: self._state,
            self._log,
            has_booted=lambda: self._has_booted,
            is_sound=lambda: self._replication is not None and self._replication.is_sound,
        )
        if self._log is not None:
            self._replication = Replication(
                self._me.node_id,
                self._log,
                self._links,
                now_ns=self._now_ns,
                route=self._route,
                agree=self._propose,
                spawn=self._spawn,
                hand_over=self._have_lead,
                tell_apart=self._tell_apart,
                sole_slots=partial(self._shares.left_without, self._me.node_id),
            )
            self._balancing = Balancing(
                self._replication,
                loads=self._rates_of_active,
                table=lambda: self._state.table,
                clock=self._clock,
            )
        await self._links.start(self._tcp)
        if self._certificates is not None:
            self._spawn("cluster.certificates", renew(self._certificates, self._clock))
        has_journal = (self._place.directory / _FOLDER_NAME).exists()
        is_new = not has_journal or bool(self._place.starts.replaces)
        if is_new:
            # A cluster that it founds, or that takes it in, knows it by this start.
            self._place.starts.tell_start()
        else:
            await self._open()
            is_new = await self._is_renamed()
        if self._place.seeds and (is_new or self._is_alone()):
            is_new = await self._form(self._links) or is_new
        elif is_new:
            await self._open()
        assert self._control is not None, "whoever has a cluster takes part in its agreement"
        (self._place.directory / _FOLDER_NAME / _CALLER_NAME).unlink(missing_ok=True)
        self._is_new = is_new
        if not is_new:
            self._witnesses = Witnesses(
                self._me,
                self._links,
                spawn=self._spawn,
                has_missed=self._place.starts.has_missed,
                found=self._meet_witness,
            )
        is_replica = self._log is not None and self._log.is_replica
        self._is_coming = not is_replica and self._introduced() is not None
        self._serve(self._links, self._control)
        await self._until_member(self._control)

    async def stop(self, *, leaves: bool) -> None:
        """Ends all of it; with ``leaves`` the others are told, so that they go on without a pause."""
        self._is_serving = False
        if self._refusing is not None:
            self._refusing.cancel()
        if self._watching is not None:
            # It would propose to what ends next.
            self._watching.cancel()
            await asyncio.wait({self._watching})
        if self._control is not None:
            await self._control.stop()
        if self._gossip is not None:
            if leaves and len(self._gossip.members()) > 1:
                await self._gossip.leave(_GOSSIP_LEAVE_TIMEOUT_S)
            self._gossip.stop()
        if self._links is not None:
            await self._links.stop()

    async def leave(self) -> None:
        """Has others go on without this node, where they can; it goes on forwarding."""
        control, replication = self._control, self._replication
        if control is None or self._old:
            return
        if replication is not None and replication.has_partner:
            # Without the other one the process ends as if it was killed, and nothing is lost.
            with suppress(Unavailable, Timeout, TimeoutError):
                async with asyncio.timeout(_WITHDRAW_S):
                    await self._withdraw(control, replication)
        await self._hand_over(control)
        with suppress(TimeoutError):
            async with asyncio.timeout(_HAND_OVER_AGAIN_S):
                # What has no leader yet may come back to it, since it has most.
                while self._has_heir(control.state, {self._me.node_id, None}):
                    await self._hand_over(control)
                    await asyncio.sleep(_WITHDRAW_AGAIN_S)
        if self._has_heir(control.state, {self._me.node_id}):
            _log.warning("This node stops while it leads: others go on once they miss it")

    def _has_heir(self, state: ClusterState, leaders: set[str | None]) -> bool:
        """Whether one of these still leads something, and the holders that stay could do without this one."""
        me, linked = self._me.node_id, self._links.node_ids if self._links else ()
        active = {name for name, member in state.members.items() if member.state == "active"}
        staying = state.holders & active & {*linked}
        return me in state.holders and not leaders.isdisjoint(state.leaders) and len(staying) > 1

    async def _withdraw(self, control: Control, replication: Replication) -> None:
        """Leaves everything to the other one of two holders. Of two that stop at once one is left with it."""
        await control.propose(Mark(self._me.node_id, "draining"), _HAND_OVER_S)
        # First, so that nothing waits for an election later.
        self._hands_over = True
        await control.transfer_leadership(timeout_s=_HAND_OVER_S)
        while replication.has_partner:
            replication.withdraw()
            with suppress(Timeout):
                await control.wait(lambda _: not replication.has_partner, _WITHDRAW_AGAIN_S)
        # Who is left has to lead, and be the only one that votes, whichever of both it is.
        await control.wait(
            lambda state: (
                state.voters == state.holders
                and state.leaders <= state.holders - {self._me.node_id}
            ),
            _WITHDRAW_S,
        )

    async def _hand_over(self, control: Control) -> None:
        """Has others lead what this node leads, and the agreement, where somebody can."""
        if self._replication is not None and self._replication.leave():
            with suppress(Unavailable, Timeout):
                # Nobody gives it slots any more; its next start says that it is back.
                await control.propose(Mark(self._me.node_id, "draining"), _HAND_OVER_S)
                await control.wait(lambda state: state.leaders <= state.others, _HAND_OVER_S)
        if control.is_leader and len(control.state.voters) > 1:
            await control.transfer_leadership(timeout_s=_HAND_OVER_S)

    def use_ring(self, ring: KeyRing) -> None:
        """Seals and opens with these secrets from now on; links that are up stay."""
        self._ring = ring
        if self._links is not None:
            self._links.use_ring(ring)
        if self._gossip is not None:
            self._gossip.set_keys(ring)

    async def _propose(self, command: Command) -> Outcome:
        if self._control is None:
            raise Unavailable("this node is in no cluster yet", retry_after_s=1)
        return await self._control.propose(command)

    @property
    def traffic_bytes(self) -> int:
        """Bytes from and to the other nodes since the start."""
        return 0 if self._links is None else self._links.traffic_bytes

    @property
    def missing_quorum(self) -> str | None:
        """Why this node refuses publishes for want of others; None while it does not."""
        return self._missing_quorum

    @property
    def obstacle(self) -> str:
        """Why this node has no cluster yet, as far as its seeds tell, or whom its cluster misses; else empty."""
        if not self._has_served.is_set():
            return str(self._obstacles)
        if why := self._old or self._rival:
            return why
        missing = self._missing()
        refusals = self._links.refusals if missing and self._links else {}
        causes = [f"no link to node {short_id(name)}: {why}" for name, why in refusals.items()]
        return missing and "; ".join((f"missing: {missing}", *causes))

    def _missing(self) -> str:
        return missing_voters(self._state, self._links.node_ids if self._links else ())

    @property
    def moves(self) -> TieringRpc:
        """What the cloud tier needs of the other nodes; raises Unavailable before there is a cluster."""
        if self._moves is None or not self._has_served.is_set():
            raise Unavailable("this node is in no cluster yet", retry_after_s=1)
        return self._moves

    async def topics(self) -> tuple[int, Sequence[str]]:
        """How many topics the cluster has, and some names: its home knows, and a moment later who holds everything."""
        state = self._state
        home = state.table.leader_id(0) if state.table else None
        if home == self._me.node_id or self._links is None:
            return self._listed()
        if home not in self._links.node_ids and self._me.node_id in state.holders:
            return self._listed()
        if home is None:
            raise Unavailable("slot 0 has no leader", code="no_leader", retry_after_s=1)
        try:
            data = await self._links.call(home, Channel.TABLE, b"", _ASK_TIMEOUT_S)
        except (ConnectionFailed, Timeout, Unavailable) as error:
            # It has gone this moment, or stands still.
            if self._me.node_id in state.holders:
                return self._listed()
            detail = "the leader of slot 0 does not answer"
            raise Unavailable(detail, code="no_leader", retry_after_s=1) from error
        try:
            return msgspec.msgpack.decode(data, type=tuple[int, list[str]])
        except ValueError as error:
            raise LinkBroken("the home told something else than its topics") from error

    async def let_go(self) -> None:
        """Has memory of all others that hold the log let go of what it has now; raises Unavailable where one does not answer."""
        if self._links is None:
            return
        others = self._state.holders.intersection(self._links.node_ids)
        answers = await asyncio.gather(*map(self._have_let_go, others), return_exceptions=True)
        for error in filter(None, answers):
            if not isinstance(error, SprawlError):
                raise error
            detail = f"another node did not move its copy: {error.detail}"
            raise Unavailable(detail, retry_after_s=1) from error

    async def _have_let_go(self, node_id: str) -> None:
        assert self._links is not None, "who is asked has a link"
        await self._links.call(node_id, Channel.TABLE, _LET_GO, _LET_GO_TIMEOUT_S)

    async def _let_go(self) -> bytes:
        if self._log is not None:
            await self._log.let_go()
        return b""

    async def loads(self) -> Mapping[str, Load]:
        """What each member has to do now, as it says itself; without those that do not answer."""
        if self._links is None:
            return {self._me.node_id: self._lookout.own()}
        return await self._lookout.ask(self._links)

    def report(self, rates: Rates) -> None:
        """This node has measured what it has to do; if it holds slots, gossip tells the others."""
        self._lookout.own_rates = rates
        if self._gossip is not None and self._me.node_id in self._state.holders:
            self._gossip.report(encode_rates(rates))

    def _rates_of_active(self) -> Mapping[str, Rates]:
        """What those have to do that take slots: who stops gives them away."""
        members = self._state.members
        return {
            node_id: rates
            for node_id, rates in self._lookout.rates_of_able().items()
            if node_id in members and members[node_id].state == "active"
        }

    async def _watch_others(self) -> None:
        """Looks at what the others say of themselves, again and again."""
        while True:
            await asyncio.sleep(_LOOK_S)
            loads = await self.loads()
            if self._lookout.learn(loads):
                self._changed(self._state)
            if (table := self._state.table) is not None:
                self._latencies.learn(loads, table)
                self._route_reads()

    def _route(self, table: SlotTable) -> None:
        """Has the engine route by a table, but to nobody who was just lost.

        Requests wait then, and go to whoever leads next, or to the same node once its link is back.
        """
        self._table = table
        relayed = self._forwarding.relays if self._forwarding is not None else {}
        away = unreached(self._lost, self._unheard_by, relayed)
        lost = {at for at, node_id in enumerate(table.members) if node_id in away}
        if lost:
            groups = table.groups()
            slots = [slot for (leader, *_), led in groups if leader in lost for slot in led]
            table = table.without_leaders(slots)
        self._engine.set_slots(table)

    def _route_anew(self, node_id: str) -> None:
        """A node was lost, or is back: that matters where it leads."""
        table = self._table
        if table is not None and node_id in table.members:
            member = table.member(node_id)
            if any(leader == member for (leader, *_), _ in table.groups()):
                self._route(table)

    def _route_reads(self) -> None:
        """Has the engine know who may be asked for reads that any replica answers; a node that stops is not."""
        members = self._state.members
        linked = () if self._links is None else self._links.node_ids
        nodes = [
            (node_id, answer_ns)
            for node_id, answer_ns in self._latencies.expected.items()
            if node_id in linked and node_id in members and members[node_id].state == "active"
        ]
        self._engine.expect_answers(nodes)

    async def remove(self, node_id: str, *, is_forced: bool = False) -> None:
        """Takes a member out for good; raises NotFound, Conflict and what proposing raises.

        With ``is_forced`` the other one of two voters, without its consent: this node goes on alone. Or, of more, one
        that is lost with messages that no other node has.
        """
        sole_count = 0
        if self._shares is not None and node_id in self._state.members:
            sole_count = await self._shares.left_without(node_id)
        if is_forced and not (sole_count and self._state.leader_id is not None):
            await self._go_on_alone(node_id)
        else:
            state, reached = self._state, self._links.node_ids if self._links else ()
            # What nobody can agree to would be tried until the client gives up.
            why = missing_majority(state, reached) if self._me.node_id in state.voters else ""
            if why := why or left_without(state, node_id, reached):
                raise Conflict(why, code="no_majority")
            if sole_count and (not is_forced or node_id in (self._me.node_id, *reached)):
                raise Conflict(_last_copies(node_id, sole_count), code="last_replica")
        outcome = await self._propose(Leave(node_id))
        if outcome.code == "unknown_member":
            if is_forced:
                # It was removed, and lost before it had handed the agreement over.
                return
            raise NotFound(outcome.detail, code="member_not_found")
        if not outcome.is_ok:
            raise Conflict(outcome.detail, code="last_replica")

    async def _go_on_alone(self, gone: str) -> None:
        """Has this node agree with itself, where the only other voter is lost and this one has everything."""
        members = self._state.members
        if not members:
            raise Unavailable("this node is in no cluster yet", retry_after_s=1)
        member = members.get(gone)
        if member is None and gone not in self._state.voters:
            raise NotFound(f"{gone} is no member", code="member_not_found")
        if gone == self._me.node_id:
            raise Conflict(f"{gone} is this node: say that to the other one", code="cannot_force")
        control, links = self._control, self._links
        assert control is not None, "who knows members takes part in the agreement"
        assert links is not None, "and has links"
        if gone in links.node_ids or (member is not None and await self._is_there(links, member)):
            where = f" at {_shown(member.host)}:{member.port}" if member else ""
            raise Conflict(f"{gone} answers{where}: remove it without force", code="cannot_force")
        if self._log is not None and self._log.is_lost:
            detail = f"the log of this node was damaged, and only {gone} has everything: start that"
            raise Conflict(detail, code="cannot_force")
        if self._log is not None and self._log.has_forgotten:
            detail = f"this node lost its memory, and only {gone} has everything: start that"
            raise Conflict(detail, code="cannot_force")
        if why := await control.go_on_alone(gone):
            raise Conflict(why, code="cannot_force")
        _log.warning("Goes on without node %s, as it was told to", short_id(gone))

    async def _is_there(self, links: Links, member: Member) -> bool:
        """Whether a member runs, and still has its part in the cluster: it has none once its disk is gone."""
        question = encode(Question(VERSION, self._me))
        try:
            address = member.host, member.port
            answer = answer_of(await links.ask(address, question, _ASK_TIMEOUT_S))
        except SprawlError:
            return False
        return bool(answer.cluster_id)

    async def drain(self, node_id: str) -> None:
        """Has others lead what a member leads; it gets nothing for its work until it starts again.

        Raises NotFound, Conflict where nobody else has what it leads, and what proposing raises.
        """
        table = self._state.table
        if node_id not in self._state.members:
            raise NotFound(f"{node_id} is no member", code="member_not_found")
        if table is not None:
            place = table.member(node_id)
            if any(led == place and len(held) == 1 for (led, _, held, _), _ in table.groups()):
                raise Conflict(f"nobody else has what {node_id} leads", code="last_replica")
        if node_id == self._me.node_id:
            await self._drain()
            return
        assert self._links is not None, "who knows members has links"
        if await self._links.call(node_id, Channel.TABLE, _DRAIN, 2 * _DRAIN_S):
            raise NotAvailable(f"the version of {node_id} cannot do that: stop it instead")

    async def _drain(self) -> bytes:
        """Returns once others lead what this node led."""
        name, control = self._me.node_id, self._control
        assert control is not None, "who is asked by members is one"
        await self._propose(Mark(name, "draining"))
        for _ in range(_DRAIN_S):
            await self._hand_over(control)
            with suppress(Unavailable, Timeout):
                await control.wait(lambda state: name not in state.leaders, 1)
                return b""
        detail = f"{name} still leads: no other node has all of that yet"
        raise Unavailable(detail, retry_after_s=_DRAIN_S)

    async def finish_upgrade(self) -> bool:
        """Has more than three holders keep three copies from now on; whether it had to be done. Raises Conflict."""
        state = self._state
        is_many = len(state.holders) > REPLICAS_WANTED_COUNT
        has_disk = self._log is not None and not self._log.is_volatile
        if not (is_many and has_disk) or state.feature_level >= FEATURE_SHEDDING:
            return False
        outcome = await self._propose(SetFeatureLevel(FEATURE_SHEDDING))
        if not outcome.is_ok:
            detail = f"a node has an older version ({outcome.detail}): start it with this one first"
            raise Conflict(detail, code="older_version")
        return True

    def rebalance(self, *, is_dry: bool) -> Plan:
        """As the home: what would be moved, or is from now on."""
        if self._balancing is None:
            raise Unavailable("this node holds no slots", code="no_leader", retry_after_s=1)
        return self._balancing.rebalance(is_dry=is_dry)

    # --- Coming to a cluster. ---

    async def _open(self, voters: Sequence[str] = ()) -> None:
        """Takes part in what the directory knows; a node that knows nothing founds a cluster.

        With ``voters`` it waits for them to take it in.
        """
        if known := self._introduced():
            voters = known.voters
        control = self._control = Control(
            self._place.directory,
            self._place.node_id,
            clock=self._clock,
            rng=Random(self._rng.random()),  # noqa: S311
            send=lambda node_id, body: self._send(node_id, Channel.RAFT, body),
            on_change=self._changed,
            on_failed=self._failed,
            founding=None if voters else self._found,
            voters=voters,
        )
        try:
            await control.start()
        except BaseException:
            self._control = None
            if self._is_founding:
                # There is no cluster: the next start looks for one again.
                forget_cluster(self._place.directory)
            raise
        self._is_founding = False

    async def _found(self) -> Found:
        """What makes a cluster of this node.

        Its log may be what is left of another cluster, and is this node's alone from now on. The epochs of the slots begin
        above those that are in it.
        """
        self._is_founding = True
        key = SigningKey(1, os.urandom(SECRET_BYTES))
        # A start that ended before it had founded one left the folder: the next one founds in its name, and says then that it follows.
        founder = structs.replace(self._me, boot_count=self._place.starts.told_start)
        return Found(self._place.cluster_id, founder, key, await self._first_epoch())

    async def _first_epoch(self) -> int:
        if self._log is None or not self._log.is_replica:
            return 1
        replicas = self._log.replicas
        replicas.rest([(slot, 0) for slot in range(SLOTS_COUNT)], self._now_ns())
        await self._log.inherit()
        return 1 + max(last_epoch for _, _, last_epoch, *_ in replicas.stands())

    async def _form(self, links: Links) -> bool:
        """Asks the seeds until there is a cluster; whether it is one of theirs."""
        records = self._records()
        now_ns = self._clock.monotonic_ns()
        was_member = bool(self._place.starts.replaces)
        forming = Forming(self._me.node_id, self._place.seeds, bool(records), now_ns, was_member)
        told = asyncio.Event()

        def called(address: str, is_awaited: bool) -> None:
            forming.called(address, is_awaited=is_awaited)
            told.set()

        noted = self._place.directory / _FOLDER_NAME / _CALLER_NAME
        if noted.exists() and (caller := noted.read_text()):
            forming.called(caller, is_awaited=True)
            _log.warning(
                "This node waits for the cluster of %s, which looked for it; when that is gone for good, remove %s",
                caller,
                noted,
            )
        self._called, self._forming = called, forming
        lonely = asyncio.get_running_loop().call_later(_LONELY_S, _tell_lonely)
        try:
            while True:
                forming.tick(self._clock.monotonic_ns())
                seeds, decision = forming.take()
                if isinstance(decision, Serve):
                    if self._control is None:
                        await self._open()
                    self._pending_replicas = forming.waiting_node_ids
                    return False
                if isinstance(decision, Refuse):
                    raise StartError(_refusal(records, decision.seed), code="cannot_join")
                if decision is not None:
                    if await self._join(links, decision):
                        self._pending_replicas = {self._me.node_id}
                        return True
                    forming.refused(decision.seed)
                    continue
                for seed in seeds:
                    self._spawn("cluster.ask", self._ask(links, forming, seed, told))
                told.clear()
                wait_ns = forming.deadline_ns - self._clock.monotonic_ns()
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(0, wait_ns) / SECOND_NS):
                        await told.wait()
        finally:
            self._called = self._forming = None
            lonely.cancel()
            self._obstacles.clear()

    async def _ask(self, links: Links, forming: Forming, seed: str, told: asyncio.Event) -> None:
        question = encode(Question(VERSION, self._me))
        now_s = asyncio.get_running_loop().time()
        try:
            answer = answer_of(await links.ask(_address(seed), question, _SEED_TIMEOUT_S))
        except LinkRefused as error:
            if error.members.get("reason") == "self":
                forming.tick(self._clock.monotonic_ns())
                forming.is_self(seed)
            else:
                self._obstacles.met(seed, error.detail, now_s)
                forming.failed(seed)
        except SprawlError as error:
            self._obstacles.met(seed, error.detail, now_s)
            forming.failed(seed)
        else:
            if not answer.cluster_id and not answer.has_records:
                self._obstacles.met(seed, self._looking(forming, answer.seeds), now_s)
            forming.tick(self._clock.monotonic_ns())
            forming.answered(seed, answer)
        told.set()

    def _looking(self, forming: Forming, seeds: Sequence[str]) -> str:
        """What a node waits for that has these seeds, and no cluster either."""
        if set(seeds) != set(self._place.seeds):
            return f"it looks for one itself, by its seeds {', '.join(seeds)}: give all nodes the same list"
        if forming.is_there(founder := min(seeds)):
            return "it looks for one itself, and most nodes of this list have to be there"
        return f"it looks for one itself; of all with this list {founder} founds it: start that one"

    async def _join(self, links: Links, to: JoinBy) -> bool:
        """Becomes a member of the seed's cluster; False when it was not taken in.

        Members have no link to it before it serves, so it holds no slot when it has to ask again.
        """
        if self._control is not None:
            # Of a cluster that was this node alone, without a record.
            await self._control.stop()
            self._control = None
        self._place.starts.tell_start()
        try:
            is_volatile = self._log is not None and self._log.is_volatile
            replaces = self._place.starts.replaces
            question = encode(
                Question(VERSION, self._me, joins=True, is_volatile=is_volatile, replaces=replaces)
            )
            answer = answer_of(await links.ask(_address(to.seed), question, _JOIN_TIMEOUT_S))
            if not answer.cluster_id:
                raise Unavailable("it is stopping")
        except SprawlError as error:
            self._obstacles.met(to.seed, error.detail, asyncio.get_running_loop().time())
            return False
        await asyncio.to_thread(self._begin_anew, answer)
        self._place.starts.note_taken_in()
        await self._open()
        _log.info("Taken into cluster %s by %s", answer.cluster_id, to.seed)
        return True

    async def _is_renamed(self) -> bool:
        """Whether it was alone under another id: then it founds a cluster anew, as nobody knows it."""
        control = self._control
        voters = control.state.voters if control else frozenset()
        if control is None or not voters or self._me.node_id in voters:
            return False
        if not is_alone(self._place.directory):
            return False
        await control.stop()
        self._control = None
        await asyncio.to_thread(forget_cluster, self._place.directory)
        self._place.starts.tell_start()
        return True

    async def _until_member(self, control: Control) -> None:
        while True:
            try:
                await control.wait(self._is_in, _LONELY_S)
            except Timeout:
                _log.warning(
                    "The cluster took this node in, but its leader does not speak to it yet"
                )
            else:
                return

    def _is_in(self, state: ClusterState) -> bool:
        """Whether this node is a member, and not an earlier one of its id."""
        known = state.members.get(self._me.node_id)
        return known is not None and (
            not self._is_coming or is_of_one_directory(known.boot_count, self._me.boot_count)
        )

    def _begin_anew(self, answer: Answer) -> None:
        """Forgets a cluster that was this node alone, and notes the one that took it in."""
        forget_cluster(self._place.directory)
        folder = self._place.directory / _FOLDER_NAME
        folder.mkdir(mode=0o700)
        fresh = folder / f"{ANSWER_NAME}.new"
        with fresh.open("wb") as file:
            file.write(encode(answer))
            file.flush()
            portable.fsync(file.fileno())
        fresh.replace(folder / ANSWER_NAME)
        sync_folder(folder)
        sync_folder(self._place.directory)

    def _introduced(self) -> Answer | None:
        try:
            return answer_of((self._place.directory / _FOLDER_NAME / ANSWER_NAME).read_bytes())
        except FileNotFoundError:
            return None

    def _is_alone(self) -> bool:
        state = self._state
        return state.members.keys() == {self._place.node_id}

    # --- Being in it. ---

    @property
    def _state(self) -> ClusterState:
        return self._control.state if self._control else ClusterState(self._place.node_id)

    def _serve(self, links: Links, control: Control) -> None:
        state, known = control.state, self._introduced()
        cluster_id = state.cluster_id or (known.cluster_id if known else "")
        assert cluster_id, "a node that serves has a cluster"
        if self._is_alone():
            note_alone(self._place.directory)
        links.join(cluster_id)
        members = [*state.members.values(), *(known.members if known and not state.members else ())]
        others = [f"{_shown(m.host)}:{m.port}" for m in members if m.node_id != self._me.node_id]
        gossip = self._gossip = Gossip(
            self._udp,
            node_id=self._me.node_id,
            advertise=(self._me.host, self._me.port),
            boot_counter=self._me.boot_count,
            keys=self._ring,
            clock=self._clock,
            rng=Random(self._rng.random()),  # noqa: S311
            spawn=self._spawn,
            on_change=self._heard,
            seeds=tuple(dict.fromkeys((*self._place.seeds, *others)))[:GOSSIP_SEEDS_MAX],
            cluster_id=cluster_id,
            is_insecure=self._is_insecure,
            call=self._exchange,
            linked_boot=links.boot,
        )
        links.on_request(Channel.PUSH_PULL, gossip.answer_state)
        for member in members:
            self._connect(links, member)
        self._is_serving = True
        self._has_served.set()
        gossip.start()
        self._changed(state)
        self._watching = self._spawn("cluster.watch", self._watch(links, control))
        self._spawn("cluster.look", self._watch_others())
        met = self._place.directory / _FOLDER_NAME / _MET_NAME
        knocking = Knocking(
            self._me, links, met, lambda: self._is_serving and not self._is_founder()
        )
        for seed in self._place.seeds:
            self._spawn("cluster.knock", knocking.run(seed, _address(seed)))
        if self._replication is not None:
            self._spawn("cluster.replicate", self._replication.run())
        if self._log is not None and self._shares is not None:
            self._spawn("cluster.shed", self._log.shed(self._shares))
        if self._balancing is not None:
            self._spawn("cluster.balance", self._balancing.run())
        if self._pending_replicas:
            self._spawn("cluster.readiness", self._wait_for_replicas())

    async def _wait_for_replicas(self) -> None:
        if (replication := self._replication) is not None:
            await wait_for_replicas(
                self._pending_replicas, lambda: self._state, lambda: replication.deferred_node_ids
            )
        self._pending_replicas = set()
        self._changed(self._state)

    async def _watch(self, links: Links, control: Control) -> None:
        """Tells the others that this node is there; ends it when it is no member any more."""
        while True:
            if not self._has_booted:
                try:
                    self._has_booted = await self._boot(control)
                except StartError as error:
                    # Nobody is told how its log stands: others would lead by that.
                    self._failed(error)
                    return
                if self._old:
                    return
                if self._has_booted:
                    self._spawn("cluster.silent", self._suspect_silent())
                    if self._replication is not None:
                        self._replication.begin()
            if control.state.leader_id is None and await self._is_removed(links):
                self._failed(StartError(_removed(self._place.directory), code="cannot_join"))
                return
            await asyncio.sleep(_AGAIN_S)
            now_s = asyncio.get_running_loop().time()
            if (missing := self._missing()) and self._throttle.should_log(
                "missing", missing, now_s
            ):
                _log.warning("Nobody leads the cluster: waiting for %s", missing)

    async def _suspect_silent(self) -> None:
        """Has gossip suspect members that it has not heard since this start: it does not know them, and others may not, either."""
        await asyncio.sleep(_AGAIN_S)
        assert self._gossip is not None, "who serves has gossip"
        members = self._state.members.values()
        self._gossip.suspect((member.node_id, (member.host, member.port)) for member in members)

    async def _boot(self, control: Control) -> bool:
        """Whether the others have agreed to this start.

        The last one that they know is one of which the directory knows, too. Else it is a copy from before that, and lacks what was
        answered since. Raises StartError when this node cannot take part.
        """
        try:
            if not self._has_told_start:
                await control.propose(Look())
                known = control.state.members.get(self._me.node_id)
                if known is not None:
                    if not self._place.starts.may_have_told(known.boot_count):
                        if self._is_new:
                            raise StartError(_taken(known), code="cannot_join")
                        self._step_out(known.boot_count, ())
                        return False
                    self._place.starts.tell_start(known.boot_count)
                self._has_told_start, self._witnesses = True, None
            outcome = await control.propose(Boot(self._me))
            if outcome.is_ok:
                # A journal notes what is agreed on with its next entry: so a majority knows this start after a crash, too.
                await control.propose(Look())
        except (Unavailable, Timeout):
            return False
        if outcome.code == "unknown_member":
            raise StartError(_removed(self._place.directory), code="cannot_join")
        if not outcome.is_ok:
            known = control.state.members.get(self._me.node_id)
            why = _taken(known) if known and self._is_new and self._is_twin(known) else ""
            raise StartError(why or outcome.detail, code="cannot_join")
        return True

    def _is_twin(self, known: Member) -> bool:
        """Whether a member with this node's id has another directory: those that were made in one millisecond count their starts alike."""
        me = self._me
        if known.boot_count == me.boot_count:
            return (known.host, known.port) != (me.host, me.port)
        return not is_of_one_directory(known.boot_count, me.boot_count)

    async def _is_removed(self, links: Links) -> bool:
        """Whether a member says so: a node that was removed is not told."""
        question = encode(Question(VERSION, self._me, is_member=True))
        for member in self._state.members.values():
            if member.node_id == self._me.node_id:
                continue
            try:
                data = await links.ask(self._address(member), question, _ASK_TIMEOUT_S)
                answer = answer_of(data)
            except SprawlError:
                # Not there either; the next one may be.
                continue
            if answer.cluster_id == self._state.cluster_id:
                return all(known.node_id != self._me.node_id for known in answer.members)
        return False

    def _meet_witness(self, start: int, answer: Answer) -> None:
        """A member knows a start that was with another disk."""
        if self._witnesses is not None:
            self._step_out(start, answer.members)

    def _step_out(self, start: int, members: Sequence[Member]) -> None:
        """Takes no part any more, since this disk is older than that start: the others go on as if the node was gone."""
        links, gossip, watching = self._links, self._gossip, self._watching
        if not self._is_serving or links is None or gossip is None or watching is None:
            return
        self._old = _old_copy(self._place, start)
        _log.warning("%s", self._old)
        known = (*members, *self._state.members.values())
        addresses = [self._address(m) for m in known if m.node_id != self._me.node_id]
        self._show(self._sight(replace(self._state, leader_id=None), links))
        self._is_serving, self._gossip = False, None
        gossip.stop()
        links.join("")
        for node_id in self._members:
            links.forget(node_id)
        watching.cancel()
        seeds = [*map(_seed, addresses), *self._place.seeds]
        self._watching = self._spawn("cluster.resync", self._resync(links, start, seeds))

    async def _resync(self, links: Links, start: int, seeds: Sequence[str]) -> None:
        """Asks until the others can do without this node, which starts again as a new one then; or ends it."""
        try:
            while True:
                reasons = []
                for seed in dict.fromkeys(seeds):
                    why, start = await self._ask_to_resync(links, seed, start)
                    if not why:
                        return
                    reasons.append(f"{seed}: {why}")
                self._old = (
                    f"{_old_copy(self._place, start)}. Start it with that, or it gets the log anew once the others "
                    f"can do without it; {'; '.join(reasons)}"
                )
                if self._throttle.should_log("old", self._old, asyncio.get_running_loop().time()):
                    # It ends with what is missing, so the log gets an error: text would be cut.
                    _log.warning("waiting: %s", Unavailable(self._old))
                await asyncio.sleep(_AGAIN_S)
        except StartError as error:
            self._failed(error)

    async def _ask_to_resync(self, links: Links, seed: str, start: int) -> tuple[str, int]:
        """Why not yet, or nothing once this node starts again; and the start by which it is known. Raises StartError."""
        question = encode(Question(VERSION, self._me, is_member=True, replaces=start))
        try:
            answer = answer_of(await links.ask(_address(seed), question, _JOIN_TIMEOUT_S))
        except SprawlError as error:
            if error.code != "cannot_join":
                return error.detail, start
            what = f"{_old_copy(self._place, start)}, and only that one can be used: {error.detail}"
            raise StartError(what, code="cannot_join") from error
        if not answer.cluster_id or answer.cluster_id != self._state.cluster_id:
            return "it takes no part in this cluster now", start
        known = answer.known_start(self._me.node_id)
        if known is None:
            raise StartError(_removed(self._place.directory), code="cannot_join")
        if known != start and self._place.starts.may_have_told(known):
            self._start_again("who took its disk for an old one did not know all that was agreed")
        elif known != start:
            return "it knows a later start", known
        elif answer.may_resync:
            voters = set(answer.voters) - {self._me.node_id}
            others = [_seed((m.host, m.port)) for m in answer.members if m.node_id in voters]
            aside = self._place.starts.note_old(start, (seed, *others))
            self._start_again(f"to get the log anew; the old one goes to {aside}")
        else:
            return "its version cannot do that", start
        return "", start

    def _have_lead(self, node_id: str) -> None:
        """Asks a node to lead the agreement instead of this one, which goes on taking publishes meanwhile."""
        if self._control is not None:
            self._hands_over = True
            self._control.hand_over(node_id)

    def _tell_apart(self, apart: frozenset[str]) -> None:
        """There is no link to these, though they live."""
        self._apart = apart
        if self._gossip is not None:
            self._gossip.set_meta(encode_apart(apart, self._state.voters, self._state.holders))
        self._find_relays()

    def _words(self) -> dict[str, frozenset[str] | None]:
        """Nodes that are alive, and to whom they say that they have no link, if they do."""
        heard = self._gossip.members() if self._gossip else ()
        return {m.node_id: decode_apart(m.meta) for m in heard if m.state == "alive"}

    def _find_relays(self) -> None:
        """Has requests for nodes to which there is no link go through others that have one."""
        if self._forwarding is None or self._links is None:
            return
        before = self._forwarding.relays
        # Others know no topics.
        able = self._state.holders.intersection(self._links.node_ids) if self._apart else ()
        # Of two in a minority each believes that the other one still reaches the rest, and requests would wait there for a link.
        found = relays(self._apart, self._words(), able) if able and not self._is_cut_off() else {}
        self._forwarding.relays = found
        # Through whom matters, too, where some do not hear this node.
        changed = before.items() ^ found.items()
        for node_id in {node_id for node_id, _ in changed}:
            self._route_anew(node_id)

    def _heard(self, member: Heard) -> None:
        """Gossip believes something else of a member."""
        if member.state == "dead":
            is_linked = self._links is not None and member.node_id in self._links.node_ids
            what = (
                "answers no gossip, but has a link: let UDP through"
                if is_linked
                else "gives no sign of life"
            )
            _log.info("Node %s %s", short_id(member.node_id), what)
            self._unheard.add(member.node_id)
        elif member.state == "left":
            self._unheard.add(member.node_id)
        elif member.state == "alive" and member.node_id in self._unheard:
            self._unheard.remove(member.node_id)
            _log.info("Node %s answers gossip again", short_id(member.node_id))
        self._changed(self._state)

    def _changed(self, state: ClusterState) -> None:
        """Something was agreed on, or a member is heard of or lost."""
        links = self._links
        if not self._is_serving or links is None or not state.members:
            return
        known = state.members.get(self._me.node_id)
        if self._is_coming and not self._is_in(state):
            # Who leads the agreement has to reach it, and may have been removed and taken in again meanwhile.
            for member in state.members.values():
                self._connect(links, member)
            self._members = self._members.union(state.members)
            return
        self._is_coming = False
        if self._has_booted and known and self._is_twin(known):
            # Both came at the same moment. Nobody had given this one a slot.
            self._failed(StartError(_taken(known), code="cannot_join"))
            return
        if self._replication is not None:
            self._table_epoch = state.table_epoch
            heard = self._liveness()
            gone = {node_id for node_id, state in heard.items() if state in ("dead", "left")}
            # Known long before gossip has given up a process that was killed.
            self._replication.learn(state, gone | links.vacant, self._words(), self._lookout.stuck)
            self._find_relays()
        elif state.table is not None and state.table_epoch != self._table_epoch:
            self._table_epoch = state.table_epoch
            self._route(state.table)
        for member in state.members.values():
            self._connect(links, member)
        # Who is removed while it leads the agreement hands that over first, and its vote may be needed for that.
        members, before = state.voters.union(state.members), self._members
        self._members = members
        self._removed = (self._removed | before) - members
        for node_id in before - members:
            links.forget(node_id)
            self._unheard.discard(node_id)
        self._judge_quorum(state)
        self._route_reads()
        self._show(self._sight(state, links))

    def _liveness(self) -> dict[str, Liveness]:
        """What gossip believes of each; but who has a link lives, whatever became of its datagrams."""
        heard = self._gossip.members() if self._gossip else ()
        linked = self._links.node_ids if self._links else ()
        # Gossip forgets the dead after a day, and they are still members.
        forgotten = self._unheard.difference(linked, (m.node_id for m in heard))
        return {
            **dict.fromkeys(forgotten, "dead"),
            **{
                m.node_id: "alive" if m.state == "dead" and m.node_id in linked else m.state
                for m in heard
            },
        }

    def _judge_quorum(self, state: ClusterState) -> None:
        """Refuses publishes while there is no majority; an election has a moment before that."""
        before, self._leader_id = self._leader_id, state.leader_id
        if self._links is not None:
            self._links.in_doubt = state.leader_id is None
        if state.leader_id not in (None, state.node_id):
            self._hands_over = False
        may_elect = state.leader_id is None and not self._is_cut_off()
        if may_elect and before and (before != state.node_id or self._hands_over):
            loop = asyncio.get_running_loop()
            self._refusing = loop.call_later(_ELECTION_S, self._refuse)
        elif not may_elect or self._refusing is None:
            if self._refusing is not None:
                self._refusing.cancel()
            self._refuse()

    def _is_cut_off(self) -> bool:
        links = self._links
        return links is not None and is_cut_off(self._state, links.unanswering)

    def _refuse(self) -> None:
        self._refusing = None
        reached = self._links.node_ids if self._links else ()
        unanswering = self._links.unanswering if self._links else frozenset()
        state = replace(self._state, leader_id=None) if self._is_cut_off() else self._state
        why = missing_quorum(state, set(reached) - unanswering)
        self._engine.no_quorum = self._missing_quorum = why
        before, self._unheard_by = self._unheard_by, unanswering if why else frozenset()
        if before != self._unheard_by and self._table is not None:
            self._route(self._table)
        self._engine.is_replaceable = len(self._state.voters) > 2
        # Of two nothing is acknowledged that one of them lacks. A start that the other one has not heard of knows nothing that is committed.
        is_sound = self._log is not None and not self._log.is_lost
        is_left = len(self._state.voters) == 2 and missing_voters(self._state, reached) != ""
        is_shown = self._has_booted and is_sound and is_left
        self._engine.shows_committed = is_shown and self._me.node_id in self._state.holders

    def _sight(self, state: ClusterState, links: Links) -> ClusterView:
        heard = self._liveness()
        linked = {self._me.node_id, *links.node_ids}
        return ClusterView(
            members=tuple(
                MemberView(
                    node_id=node_id,
                    host=member.host,
                    port=member.port,
                    http_port=member.http_port,
                    boot_count=member.boot_count,
                    is_voter=node_id in state.voters,
                    state=member.state,
                    liveness=heard.get(node_id, "alive" if node_id in linked else "suspect"),
                )
                for node_id, member in sorted(state.members.items())
            ),
            leader_id=state.leader_id,
            cluster_id=state.cluster_id,
            term=state.term,
            table=state.table,
            pending_replicas=tuple(sorted(self._pending_replicas)),
        )

    # --- Links. ---

    def _new_links(self, forwarding: Forwarding) -> Links:
        def up(peer: Identity) -> None:
            self._rival = ""
            if peer.node_id in self._lost:
                self._lost.remove(peer.node_id)
                self._route_anew(peer.node_id)
            forwarding.link_up(peer.node_id)
            if self._witnesses is not None:
                self._witnesses.ask(peer.node_id)
            if self._replication is not None:
                self._replication.up(peer.node_id)
            self._changed(self._state)

        def down(node_id: str) -> None:
            # What was on its way there is asked again now, of others.
            self._lost.add(node_id)
            self._route_anew(node_id)
            self._route_reads()
            forwarding.link_down(node_id)
            if self._witnesses is not None:
                self._witnesses.forget(node_id)
            if self._replication is not None:
                self._replication.down(node_id)
            self._changed(self._state)

        me = self._me
        links = Links(
            Identity(me.node_id, me.boot_count, (me.host, me.port)),
            self._ring,
            certificates=self._certificates,
            spawn=self._spawn,
            rng=self._rng,
            is_insecure=self._is_insecure,
            is_removed=lambda node_id: node_id in self._removed,
            on_up=up,
            on_down=down,
            on_credit=forwarding.credited,
            on_vacant=lambda _: self._changed(self._state),
            on_rival=self._meet_rival,
            on_called=self._meet_caller,
            on_unanswering=lambda: self._changed(self._state),
        )
        links.on_message(Channel.RAFT, self._agree)
        links.on_message(Channel.FORWARD, forwarding.receive)
        links.on_request(Channel.JOIN, self._introduce)
        links.on_request(Channel.TABLE, self._tell)
        return links

    def _meet_caller(self, address: tuple[str, int], *, is_knock: bool = False) -> None:
        """A member of another cluster looks for one of its own where this node is, or knocks at its seed."""
        if self._called is not None or self._is_founder():
            self._spawn("cluster.caller", self._ask_caller(address, is_knock=is_knock))

    def _is_founder(self) -> bool:
        """Whether it serves alone, and was never with others: one with the log of a cluster was left alone on purpose."""
        return self._is_serving and self._is_alone() and not (self._log and self._log.is_replica)

    async def _ask_caller(self, address: tuple[str, int], *, is_knock: bool) -> None:
        """Asks whether that is no accident: this node has lost its disk, and shall not found a second cluster, or ends."""
        assert self._links is not None, "who is called has links"
        try:
            question = encode(Question(VERSION, self._me))
            answer = answer_of(await self._links.ask(address, question, _ASK_TIMEOUT_S))
        except SprawlError:
            # It calls again.
            return
        known_id = None
        if is_knock:
            if answer.cluster_id in ("", self._state.cluster_id):
                # It stops, or was removed from this very cluster.
                return
        elif (known_id := self._missed_id(answer)) is None:
            # It was here before, and is elsewhere.
            return
        seed = _seed(address)
        folder = self._place.directory / _FOLDER_NAME
        if await self._is_own_seed(self._links):
            if self._called is not None:
                self._called(seed, True)
            elif self._is_founder():
                (folder / _CALLER_NAME).write_text(seed)
                self._failed(StartError(_second(seed, self._records()), code="cannot_join"))
        elif known_id is None:
            # It has no seeds and shall be alone, or others that lead it to its cluster.
            return
        elif self._called is not None:
            self._called(seed, False)
        elif self._is_founder():
            other = "-nodeId" if known_id == self._me.node_id else "-bindPort"
            what = _lost(known_id, seed, other, self._records())
            (folder / _MISSED_NAME).touch()
            self._failed(StartError(what, code="cannot_join"))

    async def _is_own_seed(self, links: Links) -> bool:
        """Whether it has seeds, and all of them lead to this node now."""
        if self._forming is not None:
            return not self._forming.names_others
        question = encode(Question(VERSION, self._me))
        for seed in self._place.seeds:
            try:
                await links.ask(_address(seed), question, _ASK_TIMEOUT_S)
            except SprawlError as error:
                if error.members.get("reason") == "self":
                    continue
            return False
        return bool(self._place.seeds)

    def _missed_id(self, answer: Answer) -> str | None:
        """The id of the member of that cluster in whose place this node is, if there is one."""
        me = self._me
        # Without its disk it has a new id, unless it is given one; with other seeds it looks for another cluster.
        missed = self._place.directory / _FOLDER_NAME / _MISSED_NAME
        is_new = start_of(self._place.boot_count) == 1 or missed.exists()
        may_be_it = is_new and not (self._forming and self._forming.names_others)
        here = (
            known.node_id
            for known in answer.members
            if known.node_id == me.node_id
            or (may_be_it and (known.host, known.port) == (me.host, me.port))
        )
        return next(here, None)

    def _meet_rival(self, node_id: str, seconds: float) -> None:
        """A member refuses this node, since it has a link to another process with the same id."""
        if not self._is_serving:
            return
        members = self._state.members
        if not members and (known := self._introduced()):
            # It was refused before it heard what was agreed on.
            members = {member.node_id: member for member in known.members}
        if member := members.get(node_id):
            self._spawn("cluster.rival", self._yield(member, seconds))

    async def _yield(self, member: Member, seconds: float) -> None:
        """Ends this node when the cluster knows the other process by its id, and not this one."""
        place = await self._place_by(member)
        if place is None or self._links is None or member.node_id in self._links.node_ids:
            return
        self._rival = (
            f"another node with the id {self._me.node_id} lives, at {place}: this one has a copy of its data directory. "
            "To add a node, give it an empty -diskStoragePath and a -nodeId of its own"
        )
        if seconds >= _RIVAL_S:
            # It would take the other one's place as soon as that is away for a moment, with an old log.
            if self._gossip is not None:
                self._gossip.stop()
            self._failed(StartError(self._rival, code="cannot_join"))

    async def _place_by(self, member: Member) -> str | None:
        """Where this node's id is by the word of a member; None when that is this process, or not to be learned."""
        assert self._links is not None, "who is refused has links"
        question = encode(Question(VERSION, self._me))
        try:
            address = member.host, member.port
            answer = answer_of(await self._links.ask(address, question, _ASK_TIMEOUT_S))
        except SprawlError:
            # The next refusal asks again.
            return None
        me = self._me
        for known in answer.members:
            if known.node_id == me.node_id:
                is_me = (known.host, known.port, known.boot_count) == (
                    me.host,
                    me.port,
                    me.boot_count,
                )
                return None if is_me else f"{_shown(known.host)}:{known.port}"
        return None

    def _tell(self, _: str, question: bytes) -> bytes | Awaitable[bytes]:
        """The load of this node, nothing once it is drained or memory has let go, what it has of its share, or, to an empty question, the topics that it knows."""
        if self._shares is not None and is_about_shares(question):
            return self._shares.answer(question)
        if question == _DRAIN:
            return self._drain()
        if question == _LET_GO:
            return self._let_go()
        if question == QUESTION:
            return encode_load(self._lookout.own())
        return msgspec.msgpack.encode(self._listed())

    def _agree(self, node_id: str, body: bytes) -> None:
        # An old journal may have forgotten votes and entries. What is dropped is sent again.
        is_trusted = self._witnesses is None or self._witnesses.ask(node_id)
        if self._control is not None and is_trusted:
            self._control.receive(node_id, body)

    def _send(self, node_id: str, channel: Channel, body: bytes) -> bool:
        return self._links is not None and self._links.send(node_id, channel, body)

    def _hurry(self, node_id: str) -> None:
        if self._links is not None:
            self._links.hurry(node_id)

    async def _exchange(self, node_id: str, body: bytes) -> bytes:
        assert self._links is not None, "gossip starts after the links"
        return await self._links.call(node_id, Channel.PUSH_PULL, body, _EXCHANGE_TIMEOUT_S)

    def _connect(self, links: Links, member: Member) -> None:
        if member.node_id == self._me.node_id:
            return
        links.connect(member.node_id, self._address(member))

    def _address(self, member: Member) -> tuple[str, int]:
        """Where gossip hears a member, else where it was when it started."""
        heard = {m.node_id: m for m in self._gossip.members()} if self._gossip else {}
        living = heard.get(member.node_id)
        is_there = living is not None and living.state == "alive"
        return living.address if living and is_there else (member.host, member.port)

    def _introduce(self, node_id: str, body: bytes) -> bytes | Awaitable[bytes]:
        """Answers a node that looks for a cluster, and takes it in when it asks for that."""
        question = question_of(body)
        if question.member.node_id != node_id:
            raise LinkBroken("a node asks for another one")
        seeds = self._place.seeds
        if question.is_knock:
            if seeds and question.has_met:
                self._meet_caller((question.member.host, question.member.port), is_knock=True)
            return encode(Answer(VERSION, self._state.cluster_id, members=(self._me,)))
        if not seeds and not self._has_served.is_set():
            return self._introduce_soon(node_id, body)
        if not self._is_serving:
            if self._forming is not None:
                self._forming.probed_by(node_id)
            named = self._forming.named if self._forming else frozenset()
            has_records, found = bool(self._records()), tuple(sorted(named))
            return encode(Answer(VERSION, "", seeds, has_records, (self._me,), found))
        if question.joins:
            return self._take_in(question)
        if question.replaces:
            return self._let_resync(question)
        return self._known_by_now() if question.is_member else self._known()

    async def _introduce_soon(self, node_id: str, body: bytes) -> bytes:
        """The answer of a node that asks nobody itself: it has a cluster in a moment."""
        await self._has_served.wait()
        answer = self._introduce(node_id, body)
        return answer if isinstance(answer, bytes) else await answer

    async def _known_by_now(self) -> bytes:
        """For a node that may have been removed: it may as well have come while this one was away."""
        assert self._control is not None, "who serves takes part in the agreement"
        if self._state.leader_id is None:
            raise Unavailable("nobody leads the cluster", code="no_leader", retry_after_s=1)
        await self._control.propose(Look())
        return self._known()

    async def _let_resync(self, question: Question) -> bytes:
        """For a node with an old disk, before it sets that aside."""
        return self._known(may_resync=await self._is_replaceable(question))

    async def _is_replaceable(self, question: Question) -> bool:
        """Whether who asks is known by the start that it replaces, by all that was agreed on.

        Raises StartError where the others cannot do without that, Unavailable and Timeout while they cannot.
        """
        control, links, old = self._control, self._links, question.member.node_id
        assert control is not None, "who serves takes part in the agreement"
        assert links is not None, "and has links"
        if control.state.leader_id is None:
            known = control.state.members.get(old)
            # Who knows another start may know other voters, too.
            is_current = known is not None and known.boot_count == question.replaces
            if is_current and (why := refusal(control.state, old)):
                raise StartError(why, code="cannot_join")
            missing = missing_voters(control.state, (old, *links.node_ids))
            detail = "nobody leads the cluster" + (missing and f"; missing: {missing}")
            raise Unavailable(detail, code="no_leader", retry_after_s=1)
        await control.propose(Look())
        loads = await self.loads()
        if old in loads:
            # Who asks has no link. If it waited, it would take the other one's place as soon as that is away for a moment.
            raise StartError(f"another node with the id {old} lives", code="cannot_join")
        known = control.state.members.get(old)
        if known is None or known.boot_count != question.replaces:
            return False
        if old in links.node_ids or self._lives_elsewhere(question.member):
            raise Unavailable(_in_use(old), retry_after_s=1)
        if why := refusal(control.state, old):
            raise StartError(why, code="cannot_join")
        # One that has just started may be named as a leader, and lack what it had in memory.
        sound = [name for name, load in loads.items() if load.is_in_sync and not load.is_stuck]
        if why := obstacle(control.state, old, sound):
            raise Unavailable(why, retry_after_s=1)
        return True

    async def _take_out(self, control: Control, question: Question) -> None:
        """Removes the start that who asks replaces; on return it is agreed on that its id has no vote."""
        old = question.member.node_id
        if await self._is_replaceable(question):
            left = await control.propose(Leave(old))
            if not left.is_ok:
                raise Unavailable(left.detail, retry_after_s=1)
            _log.warning("Node %s came with an old disk: it is taken in anew", short_id(old))
        if old in control.state.holders:
            raise StartError(lost_disk(old), code="cannot_join")
        # Its new journal knows nothing of the votes of the others. Voters are those of the last entry, agreed on or not.
        while True:
            await control.wait(lambda state: old not in state.voters)
            await control.propose(Look())
            if old not in control.state.voters:
                return

    async def _take_in(self, question: Question) -> bytes:
        assert self._control is not None, "who serves takes part in the agreement"
        member, is_volatile = question.member, question.is_volatile
        if self._lives_elsewhere(member):
            raise StartError(_in_use(member.node_id), code="cannot_join")
        await asyncio.to_thread(note_company, self._place.directory)
        if self._log is None:
            self._begin_log_for(member)
        if question.replaces:
            await self._take_out(self._control, question)
        # All that was agreed on before it asked is known then.
        await self._control.propose(Look())
        if member.node_id in self._state.holders:
            if not (is_volatile and self._log is not None and self._log.is_volatile):
                raise StartError(lost_disk(member.node_id), code="cannot_join")
            # What it held went with its memory, as is to be expected: the others have it, or it has to wait until they do.
            left = await self._control.propose(Leave(member.node_id))
            if not left.is_ok:
                raise StartError(left.detail, code="cannot_join")
        outcome = await self._control.propose(Join(member))
        if not outcome.is_ok:
            raise StartError(outcome.detail, code="cannot_join")
        return self._known()

    def _begin_log_for(self, member: Member) -> None:
        """Starts this node again with a log that others can hold, too: alone, without a disk tier, it needed none."""
        if records := self._records():
            _log.warning(
                "This node holds %s in its memory alone, from before node %s came: nobody else gets that, or what comes, "
                "before this node starts again, which loses it",
                records,
                short_id(member.node_id),
            )
            return
        if (table := self._state.table) is not None:
            # What would be taken from here on, would be lost.
            self._engine.set_slots(table.without_leaders(range(SLOTS_COUNT)))
        self._begin_log(f"node {short_id(member.node_id)} shall hold messages, too")
        raise Unavailable("it starts again, to have others hold its messages", retry_after_s=1)

    def _lives_elsewhere(self, member: Member) -> bool:
        """Whether gossip hears a node of this id at another address."""
        heard = {m.node_id: m for m in self._gossip.members()} if self._gossip else {}
        known = heard.get(member.node_id)
        place = member.host, member.port
        return known is not None and known.state == "alive" and known.address != place

    def _known(self, *, may_resync: bool = False) -> bytes:
        state = self._state
        members, voters = tuple(state.members.values()), tuple(sorted(state.voters))
        return encode(
            Answer(VERSION, state.cluster_id, members=members, voters=voters, may_resync=may_resync)
        )


def _address(seed: str) -> tuple[str, int]:
    host, _, port = seed.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _seed(address: tuple[str, int]) -> str:
    return f"{_shown(address[0])}:{address[1]}"


def _shown(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _tell_lonely() -> None:
    _log.warning("Warning: No other nodes discovered after %d seconds", _LONELY_S)


def _refusal(records: str, seed: str) -> str:
    return (
        f"this node holds {records} and would lose them in the cluster of {seed}: start it without "
        "-seeds to go on alone, or with another -diskStoragePath to join as a new node"
    )


def _lost(node_id: str, seed: str, other: str, records: str) -> str:
    kept = f". With another {other} it goes on alone, with the {records} that it has taken"
    return (
        f"the cluster of {seed} has a node {node_id} here, and this one came without its disk. Start it with that or, when it is lost: "
        f"sprawlctl cluster remove {node_id}, and start it with an empty -diskStoragePath and -seeds={seed}{kept if records else ''}"
    )


def _second(seed: str, records: str) -> str:
    way_on = _refusal(records, seed) if records else "start it again, and it asks to join that"
    return f"the cluster of {seed} looks for this node, which has founded a second one; {way_on}"


def _last_copies(node_id: str, count: int) -> str:
    return (
        f"no other holder that answers has all messages of {count} slots: try again once all are there, with lacking_slots 0 in "
        f"/v1/tiers. When {node_id} is lost for good, remove it by force"
    )


def _taken(known: Member) -> str:
    return f"another node with the id {known.node_id} is there, at {_shown(known.host)}:{known.port}: give each its own with -nodeId"


def _in_use(node_id: str) -> str:
    return f"another node with the id {node_id} is there, or was a moment ago"


def _old_copy(place: Place, start: int) -> str:
    return f"{place.directory} is an old copy: start {start_of(start)} of this node was with another one"


def _removed(directory: Path) -> str:
    return (
        f"this node was removed from its cluster: move {directory} away, or name another "
        "-diskStoragePath, to join as a new one"
    )
