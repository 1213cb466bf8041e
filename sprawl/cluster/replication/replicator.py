"""One node's part in slots that several nodes hold: whom it follows, who follows it, who leads next.

In: the agreed slot table, who can be reached, what peers say, progress of the own log. Out: what is
for peers, commands for the agreement, the table by which requests go. Invariants: a slot is served
once what its leader found is committed; the log has the epoch of a duty before anything is taken or
written under it; a node that was started again takes part only under epochs that begin after that; who
begins to count has everything. No clock, socket, file or randomness. Source: docs/design/replication.md,
docs/design/leaders.md.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final, Literal, NamedTuple, Protocol

from sprawl._native import Replicas, SlotTable
from sprawl.cluster.control.commands import (
    Command,
    SetInSync,
    SlotPlan,
    change_slots,
)
from sprawl.cluster.links import Channel
from sprawl.cluster.replication.connectivity import Apart
from sprawl.cluster.replication.failover import Failover
from sprawl.cluster.replication.gifts import decode_gifts, encode_gifts, is_gifts
from sprawl.cluster.replication.local_assignments import Group, Places
from sprawl.cluster.replication.reassignment import counted, next_seats, wanted_seats
from sprawl.cluster.replication.stands import Stand, decode_stands, encode_stands, is_stands
from sprawl.limits import (
    HOLDERS_COUNT_MAX,
    REPLICA_APART_TICKS,
    REPLICA_ASK_SOON_TICKS,
    REPLICA_ASK_TICKS,
    REPLICA_AWAY_TICKS,
    REPLICA_BEHIND_MAX,
    REPLICA_COME_TICKS,
    REPLICA_DOUBT_TICKS,
    REPLICA_GIVE_TICKS,
    REPLICA_GONE_TICKS,
    REPLICA_JOINT_TICKS,
    REPLICA_REST_TICKS_MAX,
    REPLICA_RUNS_BYTES,
    REPLICA_RUNS_COUNT,
    REPLICA_STEP_SLOTS,
    REPLICA_STEP_TICKS,
    REPLICA_TORN_TICKS,
    REPLICAS_WANTED_COUNT,
    SLOTS_COUNT,
)
from sprawl.model import short_id

_log: Final = logging.getLogger("sprawl.cluster")

# With these begin two words of a follower: where a slot ends that it wants to have more of, and what it has synced.
_HAVE: Final = b"\1\2\0\0"
_TOOK: Final = b"\1\3\0\0"

Want = tuple[int, int, int]
"""Slot, first sequence, and the sequence from which memory has the envelopes."""


class Host(Protocol):
    """What a replicator has done for it."""

    def credit(self, node_id: str, channel: Channel) -> int:
        """Bytes that may be sent."""

    def send(self, node_id: str, channel: Channel, body: bytes) -> bool:
        """Sends a message, or says that it did not."""

    def propose(self, command: Command) -> None:
        """Has a command agreed on, and calls ``proposed`` when it was, or not."""

    def read(self, node_id: str, want: Want) -> None:
        """Reads envelopes from disk and calls ``stored``."""

    def hand_over(self, node_id: str) -> None:
        """Has another node lead the agreement."""

    def tell_apart(self, apart: frozenset[str]) -> None:
        """Tells all nodes to whom of them this one has no link."""

    def route(self, table: SlotTable) -> None:
        """Requests go by this table, and what the log writes has its epochs."""

    def outrun(self, node_id: str) -> None:
        """A node needs what the log here has no more: it is to get all of it anew."""

    def shown(self, woken: list[int]) -> None:
        """There may be more to read, to commit, and to answer."""

    def turn_away(self) -> None:
        """Whoever waits for an answer is told that its outcome is unknown."""

    def take_over(self) -> None:
        """This node is the home."""

    def give_up(self) -> None:
        """Another one is."""

    def lead(self, slots: frozenset[int]) -> None:
        """This node leads these slots, does not give them away, and what it found there is committed. The log still leads those that it did before."""


class _Duty(NamedTuple):
    """What this node is for a slot."""

    kind: Literal["lead", "follow", "rest"]
    leader: int = 0
    followers: tuple[tuple[int, bool], ...] = ()


_REST: Final = _Duty("rest")


@dataclass(slots=True)
class _Gift:
    """Slots that another holder shall lead or count for, as they are to become: only their next epoch ends it."""

    to: str
    plans: dict[int, SlotPlan]
    ends: dict[int, int] = field(default_factory=dict)
    """Where they ended when the other one had begun to count."""
    ticks: int = 0
    """Looks since it began."""
    is_proposed: bool = False

    @property
    def paused(self) -> Collection[int]:
        """Slots of it that take nothing: another one shall lead them, and has to have all for that."""
        return [slot for slot, plan in self.plans.items() if plan.leader is None]


class Replicator:
    """Driven by its host: inputs return nothing, effects go to ``host`` at once.

    With ``is_back`` this node has held slots before its start: it takes part after ``begin``. With
    ``is_out`` it has lost what it had: it does not before its next start.
    """

    def __init__(
        self,
        node_id: str,
        log: Replicas,
        host: Host,
        *,
        now_ns: Callable[[], int],
        is_back: bool,
        is_out: bool = False,
    ) -> None:
        self._me = node_id
        self._log = log
        self._host = host
        self._now_ns = now_ns
        self._is_back = is_back
        # Its log is about to be another one: it takes nothing, and says nothing of what it has.
        self._is_out = is_out
        self._may_begin = False
        self._table: SlotTable | None = None
        self._agreed_by: str | None = None
        self._dead: frozenset[str] = frozenset()
        # Those that are about to stop: they are given nothing.
        self._draining: frozenset[str] = frozenset()
        self._voters: frozenset[str] = frozenset()
        self._words: Mapping[str, frozenset[str] | None] = {}
        # They lead nothing that others can.
        self._stuck: frozenset[str] = frozenset()
        self.relievers: frozenset[str] = frozenset()
        """Who had better lead than this node, since they can use the object store."""
        self._apart = Apart()
        self._told_apart: frozenset[str] | None = None
        self._numbers: dict[str, int] = {}
        self._linked: dict[str, int] = {}
        # What this node is for which slots at which epoch.
        self._duties: dict[tuple[int, _Duty], frozenset[int]] = {}
        # Those that shall hold the slots of this node, and are no replicas yet.
        self._candidates: tuple[str, ...] = ()
        # For how many looks there has been no link to them.
        self._away: dict[str, int] = {}
        # Who has asked for what this node leads, over the link that there is, and who has confirmed some of it since the last look.
        self._askers: set[str] = set()
        self._confirming: set[str] = set()
        # For how many looks these have lacked something of it, and confirmed nothing or lacked much.
        self._late: dict[str, int] = {}
        # Who did not get all of some slots in time: the look before which it is to count for no more of them, and how many looks that was.
        self._rests: dict[str, tuple[int, int]] = {}
        self._looks = 0
        # The look before which no further slots that have all their replicas get other ones.
        self._step_look = 0
        # What this node leads and others than the present replicas shall hold, as of a table and of who can: whether all replicas
        # can, how one of these slots is, who shall hold it, and all that are the same. Those of which a replica is missing come first.
        self._misplaced: list[tuple[bool, Group, tuple[str, ...], list[int]]] = []
        self._looked_at: tuple[int, tuple[str, ...]] = 0, ()
        # Whom this node follows without being named in the table.
        self._invited_by = ""
        # Whether it leaves its places to another one, and follows that until it ends.
        self._withdraws = False
        self._failover = Failover(is_volatile=log.is_volatile)
        # What is to be read for a node, by slot, and what is being read.
        self._wants: dict[str, dict[int, Want]] = {}
        self._reading: dict[str, set[int]] = {}
        # Looks since something changed that a leader may learn later.
        self._ticks = 0
        # The same since the table changed, for those who shall lead.
        self._vacant_ticks = 0
        self._proposed_count = 0
        # What the table says to this node.
        self._places = Places(node_id)
        # How far this node is as the home: it waits until what it found is committed, then it serves.
        self._role: Literal["", "due", "serves"] = ""
        # What its host was last told that it leads; until then all that it had alone.
        self._served: frozenset[int] | None = None
        # Slots that this node leads, and of which something that it found is not committed.
        self._unsettled: set[int] = set()
        self._gift: _Gift | None = None
        # Looks for which all slots have to stay together.
        self._joint_ticks = 0
        # Looks for which two living holders have had no link to one another.
        self._torn_ticks = 0
        self._holds = is_back
        self._told: set[str] = set()

    @property
    def is_on(self) -> bool:
        """Whether anything here is held by several nodes."""
        return self._holds

    @property
    def candidates(self) -> tuple[str, ...]:
        """Nodes that shall hold the slots of this one, and are no replicas yet."""
        return self._candidates

    @property
    def holders(self) -> frozenset[str]:
        """Nodes that hold the slots of this one, or shall."""
        return self._places.holders.union(self._candidates)

    @property
    def room(self) -> range:
        """How many more nodes may begin to hold the slots now, as this one says as the home; with fewer none does."""
        places, count = self._places, len(self.holders)
        is_home = places.home == self._me and (self._role == "serves" or not self._holds)
        if self._table is None or not is_home or (places.is_scant and not places.is_together):
            return range(0)
        return range(1, HOLDERS_COUNT_MAX + 1 - count)

    @property
    def has_all(self) -> bool:
        """Whether this node has all slots, or is about to: it leads them, or follows who does."""
        home = self._places.home
        is_invited = bool(self._invited_by) and home in (None, self._invited_by)
        return is_invited or self._me in self._places.holders

    def counts(self, node_id: str) -> bool:
        """Whether a node is a replica of any slot: then something may have been answered by its word."""
        return node_id in self._places.holders

    def is_spare(self, node_id: str) -> bool:
        """Whether nobody waits for a node: it is no replica of any slot, and enough are, who all keep up."""
        holders = self._places.holders
        is_whole = len(holders) >= REPLICAS_WANTED_COUNT and not any(map(self._late.get, holders))
        return is_whole and node_id not in holders

    @property
    def home(self) -> str | None:
        """Another node that leads slot 0, as far as this one knows all that was agreed on before its start."""
        return None if self._is_back or self._places.home == self._me else self._places.home

    @property
    def has_recalled(self) -> bool:
        """Whether this node has for each slot what it had before it lost its memory, or leads that."""
        return self.has_all and not (self._is_back or self._is_out or self._log.doubtful())

    @property
    def is_out(self) -> bool:
        """Whether it takes no part, since its log was lost or is about to be another one."""
        return self._is_out

    @property
    def is_together(self) -> bool:
        """Whether one node leads all slots."""
        return self._places.is_together

    @property
    def may_spread(self) -> bool:
        """Whether this node is the home, and nothing is to be done for which one node has to lead all slots."""
        return self._role == "serves" and self._places.is_complete and not self._joint_ticks

    @property
    def is_shared(self) -> bool | None:
        """Whether others have all that was answered of the slots that this node holds; None where it holds none yet."""
        return None if self._is_back else self._places.is_shared

    # --- What is agreed on. ---

    def learn(
        self,
        table: SlotTable,
        agreed_by: str | None,
        dead: Collection[str],
        draining: Collection[str] = (),
        voters: Collection[str] = (),
        words: Mapping[str, frozenset[str] | None] | None = None,
        stuck: Collection[str] = (),
    ) -> None:
        """The newest table, who leads the agreement, who is believed to be gone, who is about to stop, and who votes.

        ``words``: to which others living nodes have no link; None where one does not say. ``stuck``: whose disks take nothing.
        """
        self._stuck = frozenset(stuck)
        self._agreed_by, self._dead = agreed_by, frozenset(dead)
        self._voters, self._words = frozenset(voters), words or {}
        self._draining = frozenset(draining)
        if self._table is None or table.table_epoch != self._table.table_epoch:
            self._table = table
            self._apply(table)
        if self._holds:
            self._fill()

    def begin(self) -> None:
        """This node has seen all that was agreed on before it was started."""
        self._may_begin = True
        if self._is_back and self._table is not None:
            self._apply(self._table)
            self._fill()

    def proposed(self) -> None:
        """A command was agreed on, or was not."""
        self._proposed_count -= 1

    # --- Who holds what. ---

    def seat(self, node_ids: Sequence[str]) -> None:
        """These nodes shall hold the slots that this one leads: they get what it has."""
        if self._table is not None:
            if not self._holds:
                self._role = "serves"
            self._candidates = (*self._candidates, *node_ids)
            self._holds = True
            self._apply(self._table)

    def follow(self, node_id: str) -> None:
        """Holds what this node leads, until the table says so."""
        if node_id == self._invited_by:
            return
        self._invited_by, self._holds = node_id, True
        if self._table is not None:
            self._apply(self._table)
        self._ask(node_id)

    def step_back(self, home: str) -> bool:
        """Takes no part any more, since the log of ``home`` takes the place of this one; False when another leads.

        All that this node said it has is there: it said so to ``home``, or to those before.
        """
        leads_all = self._places.is_together and self.home == home
        if leads_all:
            self._is_out = True
            # What it has gets older from now on: who wants to read that is sent to the others.
            self._lose_peers()
        return leads_all

    def step_forward(self) -> None:
        """Goes on with the log that it has, as after links that were down; nothing when it never stepped back."""
        if not self._is_out:
            return
        self._is_out = False
        self._lose_peers()
        if self._table is not None:
            self._apply(self._table)

    def stand_aside(self) -> bool:
        """Takes no part any more, since another log is to take the place of this one; False when this node counts for any slot.

        Nothing that it said of its log may count then: its host has the next epoch of all slots begin.
        """
        if self._me in self._places.holders:
            return False
        self._is_out = True
        self._lose_peers()
        return True

    def _lose_peers(self) -> None:
        for peer in self._linked.values():
            self._log.lose_peer(peer)

    def leave(self) -> bool:
        """Gives up what this node leads, before it stops; whether there was somebody to have it."""
        places = self._places
        if self._me not in places.replaceable:
            return False
        heirs = self._able()
        gift = self._gift
        if heirs:
            # By what it has it would lead again: where messages come all the time, others have less at any moment.
            self._give(places.led, self._nearest(heirs))
        if self._gift is gift:
            # Nobody keeps up, or something else is being given.
            self._begin_failover(self._me)
        return True

    def _nearest(self, names: Iterable[str]) -> str:
        """Of these linked nodes the one that lacks least of what this one leads."""
        return min(sorted(names), key=lambda name: self._log.behind(self._linked[name]))

    def _heirs(self) -> set[str]:
        """While this node drains, or has relievers: who can lead in its place, and is not draining, too."""
        is_draining = self._me in self._draining
        if not (is_draining or self.relievers) or self._withdraws:
            return set()
        able = self._able() if is_draining else self._able() & self.relievers
        # Who has no link to some would lose it again.
        return {name for name in able if self._late.get(name) == 0 and not self._word(name)}

    def _able(self) -> set[str]:
        """Who could lead what this node gives away, and would not be deposed for being stuck."""
        groups = self._places.groups if self._stuck else ()
        spared = (group.replicas for group in groups if self._can_do_without(group.replicas))
        deposed = self._stuck & frozenset[str]().union(*spared)
        return self._linked.keys() & self._places.holders - self._dead - self._draining - deposed

    def _spare(self) -> None:
        """Gives away what this node leads although it drains (by what it had, nobody else could at that moment), or cannot move it to the cloud."""
        is_quiet = self._ticks >= REPLICA_STEP_TICKS and not self._proposed_count
        if is_quiet and self._me in self._places.replaceable and (heirs := self._heirs()):
            self._give(self._places.led, self._nearest(heirs))

    @property
    def has_partner(self) -> bool:
        """Whether one other node has everything, too, or is about to have it: then it can go on alone."""
        coming = self._linked.keys() & set(self._candidates) - self._draining
        return self._places.is_pair or (bool(coming) and self._places.holders == {self._me})

    def withdraw(self) -> None:
        """Leaves its places to the other one of two holders, which needs nobody then.

        To be called again and again while ``has_partner``. Of two that do so at once one is left with everything.
        """
        places = self._places
        if not places.is_pair:
            return
        self._withdraws = True
        (other,) = places.holders - {self._me}
        if self._gift is not None or self._proposed_count:
            return
        if places.led:
            # It has to have all of that first.
            plans = [
                SlotPlan(slot, at, None, (other,), (other,)) for slot, at in places.led.items()
            ]
            self._begin(_Gift(other, {plan.slot: plan for plan in plans}))
            return
        # Who leads has everything. Where nobody does, both have, and a node that lost its log is not to be waited for.
        leaders = {other, None} if self._is_out else {other}
        plans = [
            SlotPlan(slot, group.epoch, group.leader, (other,), (other,))
            for group in places.groups
            if self._me in group.replicas and group.leader in leaders
            if group.leader is not None or group.is_pair_in_sync
            for slot in group.slots
        ]
        if plans:
            self._propose(change_slots(plans))

    def replace_home(self) -> None:
        """Has another node be the home: that one needs what only its copy of another log could give it.

        A home that has the slots alone stays.
        """
        home = self.home
        if home is not None and home in self._places.replaceable and not self._proposed_count:
            self._begin_failover(home)

    def join(self) -> None:
        """Has all slots led by the home, which this node is, for as long as this is called again and again."""
        self._joint_ticks = REPLICA_JOINT_TICKS

    def carry_for(self, node_id: str) -> bool:
        """Appends again what is not committed, behind all that a node copies; False where its word may have answered some of it."""
        is_carried = self._log.carry_for(self._number(node_id), self._now_ns())
        self._host.shown([])
        return is_carried

    def move(self, slots: Collection[int], to: str) -> None:
        """As the home: has slots led by another holder, whoever leads them now.

        It is seen in the table when that is so. What cannot be done now is left.
        """
        table = self._table
        if table is None or self._role != "serves" or to not in self._places.holders:
            return
        place = table.member(to)
        entries = table.entries()
        asked: dict[int, list[tuple[int, int]]] = {}
        for slot in slots:
            leader, epoch, _, _ = entries[slot]
            if leader is not None and leader != place:
                asked.setdefault(leader, []).append((slot, epoch))
        for leader, given in asked.items():
            if table.members[leader] == self._me:
                self._give(dict(given), to)
            else:
                self._host.send(table.members[leader], Channel.ACKS, encode_gifts(to, given))

    # --- Peers. ---

    def up(self, node_id: str) -> None:
        """There is a link to a node."""
        if node_id not in self._linked:
            self._linked[node_id] = self._number(node_id)
            self._ticks = 0
            self._ask(node_id)

    def down(self, node_id: str) -> None:
        """There is none any more."""
        self._wants.pop(node_id, None)
        self._failover.forget(node_id)
        if (peer := self._linked.pop(node_id, None)) is not None and self._holds:
            self._log.lose_peer(peer)
        if node_id in self._askers:
            self._askers.remove(node_id)
            if not self._is_out:
                self._take_duties()

    def receive(self, node_id: str, body: bytes) -> None:
        """A message of a peer. Raises ValueError and InvalidRequest for what is none."""
        if is_stands(body):
            self._hear(node_id, decode_stands(body))
            self._decide()
            return
        if is_gifts(body):
            if node_id == self._places.home:
                to, given = decode_gifts(body)
                self._give(dict(given), to)
            return
        if not self._holds or self._is_back or self._is_out:
            return
        if body.startswith(_HAVE) and node_id not in self._askers:
            # It gets what it lacks, whether it counts or not.
            self._askers.add(node_id)
            self._take_duties()
        elif body.startswith(_TOOK):
            self._confirming.add(node_id)
        heard = self._log.hear(self._number(node_id), body, self._now_ns())
        woken, asks, is_full, faults = heard
        if is_full:
            self._ticks = 0
        self._turn_away()
        self._host.shown(woken)
        for slot, why in faults:
            # It is asked for again, and again refused where nothing changes.
            if node_id not in self._told:
                self._told.add(node_id)
                _log.warning("node %s, slot %d: %s", short_id(node_id), slot, why)
        if asks:
            self._ask(node_id)

    def _turn_away(self) -> None:
        """Nobody waits any more for an answer that nobody will know."""
        if self._log.void_mark() is not None:
            self._host.turn_away()
            self._log.pass_void()

    def stored(self, node_id: str, want: Want, found: tuple[bytes, int] | None) -> None:
        """What was read for a peer; None where the log has let go of it."""
        self._reading[node_id].discard(want[0])
        if found is None:
            self._host.outrun(node_id)
            return
        body = self._log.feed_stored(self._number(node_id), want, *found)
        if body is not None:
            # Without a link it is asked for again.
            self._host.send(node_id, Channel.REPLICATION, body)

    def unread(self, node_id: str, want: Want) -> None:
        """It could not be read now, and is tried again."""
        self._reading[node_id].discard(want[0])
        self._wants.setdefault(node_id, {}).setdefault(want[0], want)

    def flush(self, *, tells: bool = False) -> bool:
        """Tells peers what they do not know, as far as they take it; True when there is more.

        With ``tells`` also what is committed, at once and not ten times a second.
        """
        is_more = False
        if self._is_out:
            return is_more
        host, log, confirms = self._host, self._log, self._may_confirm()
        # Who reads at a replica what this node leads waits for it, and may have nobody else to ask soon.
        tells = tells or not self._places.is_together or self._places.is_pair
        for node_id, peer in self._linked.items():
            if confirms and host.credit(node_id, Channel.ACKS) > 0 and (took := log.took(peer)):
                host.send(node_id, Channel.ACKS, took)
            for _ in range(REPLICA_RUNS_COUNT):
                if host.credit(node_id, Channel.REPLICATION) <= 0:
                    break
                runs = log.feed(peer, REPLICA_RUNS_BYTES)
                if runs is None:
                    break
                host.send(node_id, Channel.REPLICATION, runs)
            else:
                is_more = True
            self._read(node_id, peer)
            if tells:
                self._tell_committed(node_id, peer)
        self._settle()
        self._end_gift()
        return is_more

    def tick(self, paced: Collection[str] = ()) -> None:
        """Ten times a second: says again what may be lost, and looks whether something is to change.

        ``paced``: spare nodes that catch up, and were made to rest again and again since the last look.
        """
        self._looks += 1
        self._ticks += 1
        self._vacant_ticks += 1
        asks = self._ticks <= REPLICA_ASK_SOON_TICKS or self._ticks % REPLICA_ASK_TICKS == 0
        for node_id, peer in self._linked.items():
            if asks:
                self._ask(node_id)
            self._tell_committed(node_id, peer)
        self.look_around()
        self._mind_cuts()
        self._fill()
        self._miss_absent()
        self._watch()
        self._joint_ticks = max(0, self._joint_ticks - 1)
        if self._places.vacancies and self._vacant_ticks % REPLICA_COME_TICKS == 0:
            # They may get no leader for long, and all later answers would wait with those.
            self._log.give_up_answers(list(self._places.vacancies))
            self._turn_away()
        if self._gift is not None:
            self._gift.ticks += 1
            # The table says what came of it, if anything did; else it is asked again.
            self._gift.is_proposed = self._gift.is_proposed and self._proposed_count > 0
            self._end_gift()
        if not self._is_back and not self._is_out:
            self._spare()
            self._change_seats(paced)
            self._confirm_pairs()
        if self._places.is_scant or self._joint_ticks:
            self._gather(asks=asks)

    def look_around(self) -> None:
        """Looks for living nodes to which there is no link, and has somebody do the work for which one is needed."""
        members = self._places.members - {self._me}
        self._apart.look(self._words.keys() & members, self._linked, members - self._dead)
        apart = self._apart.known
        if apart != self._told_apart:
            self._told_apart = apart
            self._host.tell_apart(apart)
        if not apart or self._looks % REPLICA_APART_TICKS:
            return
        # Who is suspected may be gone: then others only have not said yet that they miss it, too.
        living = self._words.keys()
        if self._agreed_by == self._me:
            # Who does not hear of the agreement can do nothing.
            able = self._voters.intersection(self._linked) - self._draining
            better = self._apart.better(self._words, able, living & self._voters)
            better = better or self._apart.linked_to_all(self._words, able)
            if better is not None:
                self._host.hand_over(better)
        leaders = living & {group.leader for group in self._places.groups}
        if self._role == "serves" and apart & leaders:
            # The home has to hear of what others take.
            better = self._apart.better(self._words, self._able(), leaders)
            if better is not None:
                self._give({0: self._places.led[0]}, better)

    def _mind_cuts(self) -> None:
        """Has the home lead all while two holders have no link to one another: neither could show what the other one takes."""
        places = self._places
        there = places.holders - self._dead
        is_torn = any(self._word(name) & there for name in there)
        self._torn_ticks = self._torn_ticks + 1 if is_torn else 0
        if self._torn_ticks < REPLICA_TORN_TICKS:
            return
        if self._role == "serves":
            self.join()
        elif places.led and places.home in self._apart.known:
            # It cannot be asked for them: who has a link to the home can.
            between = {name for name in self._able() if places.home not in self._word(name)}
            if between:
                self._give(places.led, self._nearest(between))

    def _cut_off(self) -> set[str]:
        """Who cannot do what it leads: this node has no link to it, or it has none to most replicas of a slot."""
        if not self._apart.known and not any(self._words.values()):
            # Everybody reaches everybody.
            return set()
        led = ((group.leader, group.replicas) for group in self._places.groups if group.leader)
        return {
            *self._apart.lost,
            *filter(self._is_missed_by_all, self._apart.known),
            *(name for name, seats in led if self._is_better_led(name, seats)),
        }

    def _is_missed_by_all(self, node_id: str) -> bool:
        """Whether the other holders have no link to it either: then nobody need be waited for who could lead the agreement with it."""
        others = self._places.holders.intersection(self._linked)
        return bool(others) and all(node_id in self._word(other) for other in others)

    def _held_up(self) -> set[str]:
        """Who leads slots that take nothing, since its disk does not, and that others can lead."""
        led = ((group.leader, group.replicas) for group in self._places.groups if group.leader)
        return {name for name, seats in led if name in self._stuck and self._can_do_without(seats)}

    def _can_do_without(self, replicas: Collection[str]) -> bool:
        """Whether most replicas live, have a disk that takes something, and links to each other."""
        sound = set(replicas) - self._stuck - self._dead
        return 2 * sum(not self._word(name) & sound for name in sound) > len(replicas)

    def _is_better_led(self, leader: str, replicas: Collection[str]) -> bool:
        """Whether a leader has no links to most replicas of a slot, and the others could do without it: they may be gone with their links."""
        others = {self._me, *self._linked}.intersection(replicas) - {leader}
        return not self._can_lead(leader, replicas) and 2 * len(others) > len(replicas)

    def _can_lead(self, node_id: str, replicas: Collection[str]) -> bool:
        """Whether a replica has links to most of them, as far as it says."""
        return 2 * len(self._word(node_id).intersection(replicas)) < len(replicas)

    def _word(self, node_id: str) -> frozenset[str]:
        """To whom a node says that it has no link."""
        word = self._apart.known if node_id == self._me else self._words.get(node_id)
        return word or frozenset()

    def _hear(self, node_id: str, stands: Iterable[Stand]) -> None:
        """A replica says how it stands in slots without a leader. Of one that cannot lead a slot that is no matter: it would be chosen for what it has."""
        vacancies = self._places.vacancies
        # Not for ever: the others may need its word, as when one of them has lost its memory.
        if node_id in self._stuck and self._vacant_ticks < REPLICA_DOUBT_TICKS:
            stands = [
                stand
                for stand in stands
                if stand.slot in vacancies
                and not self._can_do_without(vacancies[stand.slot].replicas)
            ]
        if self._word(node_id):
            stands = [
                stand
                for stand in stands
                if stand.slot in vacancies
                and self._can_lead(node_id, vacancies[stand.slot].replicas)
            ]
        self._failover.hear(node_id, stands)

    def _tell_committed(self, node_id: str, peer: int) -> None:
        if self._host.credit(node_id, Channel.ACKS) > 0 and (word := self._log.committed(peer)):
            self._host.send(node_id, Channel.ACKS, word)

    def _read(self, node_id: str, peer: int) -> None:
        """Has read what a peer needs from disk: each slot once at a time, and no more than it takes."""
        new = self._log.take_wants(peer)
        if not new and not self._wants.get(node_id):
            return
        wants = self._wants.setdefault(node_id, {})
        reading = self._reading.setdefault(node_id, set())
        for want in new:
            # What is being read serves a peer that asks again.
            if want[0] not in reading:
                wants[want[0]] = want
        for slot in tuple(wants):
            if self._host.credit(node_id, Channel.REPLICATION) <= len(reading) * REPLICA_RUNS_BYTES:
                break
            reading.add(slot)
            self._host.read(node_id, wants.pop(slot))

    def _ask(self, node_id: str) -> None:
        """Says where slots end that a node leads, unless it sends already."""
        takes_part = self._holds and not self._is_back and not self._is_out
        if takes_part and (peer := self._linked.get(node_id)) is not None:
            have = self._log.have(peer)
            if have is not None and self._host.credit(node_id, Channel.ACKS) > 0:
                self._host.send(node_id, Channel.ACKS, have)

    def _may_confirm(self) -> bool:
        """Whether leaders hear what this node has: one that counts nowhere first gets everything, so none is the first to count it."""
        if self._me in self._places.holders:
            return True
        # Of a slot without a leader nobody knows what there is; where none comes, there is nobody to ask.
        is_soon = self._places.vacancies and self._vacant_ticks < REPLICA_COME_TICKS
        lacking = None if is_soon else self._log.lacking()
        return lacking is not None and lacking <= REPLICA_BEHIND_MAX

    def _number(self, node_id: str) -> int:
        return self._numbers.setdefault(node_id, len(self._numbers))

    # --- Duties and routes. ---

    def _apply(self, table: SlotTable) -> None:
        """Takes the duties of a table, whose epochs the log knows before."""
        held, places = self._places.holders, Places.of(table, self._me)
        self._places = places
        if self._me in held and self._me not in places.holders:
            # Others have taken its places: the home may ask it anew. Who stops has publishes that wait for word of the next leader.
            self._invited_by = min(places.holders) if self._withdraws else ""
        self._vacant_ticks = 0
        self._failover.learn(places.vacancies, self._looks)
        self._candidates = tuple(
            name
            for name in self._candidates
            if name in places.members and name not in places.holders
        )
        self._holds = self._holds or places.is_holding
        if not self._holds:
            self._host.route(table)
            return
        if self._served is None:
            self._serve(frozenset(() if self._is_back or self._is_out else places.led))
        else:
            self._serve(self._served.intersection(places.led))
        if self._is_back:
            self._is_back = not self._may_begin or bool(places.led)
        if self._is_out:
            self._host.route(self._routes(table))
            return
        is_home = places.home == self._me and not self._is_back
        if not is_home and self._role:
            self._role, self._candidates = "", ()
            self._host.give_up()
        elif is_home and not self._role:
            self._role = "due"
        # Of what is new to it something may have to be settled; which of it, the log says once it knows.
        self._unsettled = (self._unsettled | self._new_to_lead()) & places.led.keys()
        if self._gift is not None:
            plans = self._gift.plans.items()
            self._gift.plans = {at: plan for at, plan in plans if places.led.get(at) == plan.epoch}
            self._gift = self._gift if self._gift.plans else None
        self._host.route(self._routes(table))
        self._ticks = 0
        if self._is_back:
            return
        self._take_duties()
        self._log.copies = places.copies
        self._settle()
        self._serve_settled()
        self._host.shown([])
        for node_id in self._linked:
            self._ask(node_id)

    def _take_duties(self) -> None:
        """Has the log do what this node is for each slot now, where that is something new."""
        had = frozenset[int]().union(*self._duties.values())
        found: dict[tuple[int, _Duty], set[int]] = {}
        gift = self._gift
        given, comes = (frozenset(gift.plans), gift.to) if gift else (frozenset[int](), "")
        for group in self._places.groups:
            joined = group.slots & given
            rest = group.slots - joined if joined else group.slots
            for slots, joins in ((rest, ""), (joined, comes)):
                if not slots:
                    continue
                duty = self._duty(group, joins)
                if duty is None:
                    # What it held before, and does not any more.
                    duty, slots = _REST, slots & had  # noqa: PLW2901
                if slots:
                    found.setdefault((group.epoch, duty), set()).update(slots)
        duties = {place: frozenset(slots) for place, slots in found.items()}
        before, self._duties = self._duties, duties
        changed: dict[_Duty, list[tuple[int, int]]] = {}
        for (epoch, duty), slots in duties.items():
            new = slots - before.get((epoch, duty), frozenset())
            if new:
                changed.setdefault(duty, []).extend((slot, epoch) for slot in sorted(new))
        now_ns = self._now_ns()
        for duty, led in changed.items():
            if duty.kind == "lead":
                self._log.lead(led, duty.followers, now_ns)
            elif duty.kind == "follow":
                self._log.follow(led, duty.leader, now_ns)
            else:
                self._log.rest(led, now_ns)

    def _duty(self, group: Group, comes: str) -> _Duty | None:
        """None for slots that this node does not hold; ``comes`` is about to become a replica of them."""
        leader = group.leader
        if leader == self._me:
            names = self._askers.union(group.replicas, [comes] if comes else ()) - {self._me}
            counting = counted(group.replicas, comes)
            followers = [(self._number(name), name in counting) for name in sorted(names)]
            return _Duty("lead", followers=tuple(followers))
        if not self.has_all:
            return None
        return _REST if leader is None else _Duty("follow", self._number(leader))

    def _new_to_lead(self) -> set[int]:
        """What this node leads by the table, and not yet at the same epoch."""
        had: dict[int, set[int]] = {}
        for (epoch, duty), slots in self._duties.items():
            if duty.kind == "lead":
                had.setdefault(epoch, set()).update(slots)
        new: set[int] = set()
        for group in self._places.groups:
            if group.leader == self._me:
                new |= group.slots - had.get(group.epoch, set())
        return new

    def _settle(self) -> None:
        """Serves what it leads once all that it found is committed."""
        if self._is_back:
            # Its log leads nothing yet, and so finds nothing to be settled.
            return
        if self._unsettled:
            left = self._unsettled.intersection(self._log.unsettled())
            if left == self._unsettled:
                return
            self._unsettled = left
            self._serve_settled()
        elif self._role != "due":
            return
        if self._role == "due" and not self._unsettled:
            self._role = "serves"
            self._host.take_over()
            _log.info("[Node %s] Is the home of the cluster", short_id(self._me))
        assert self._table is not None, "a node leads by its table"
        self._host.route(self._routes(self._table))

    def _serve_settled(self) -> None:
        """A slot that is served stays so in its next epoch, while this node leads it."""
        waiting = self._unsettled.union(self._gift.paused if self._gift is not None else ())
        self._serve((self._served or frozenset()) | (self._places.led.keys() - waiting))

    def _serve(self, slots: frozenset[int]) -> None:
        if slots != self._served:
            self._served = slots
            self._host.lead(slots)

    def _routes(self, table: SlotTable) -> SlotTable:
        """The table, without leaders of slots that nobody serves at the moment."""
        places = self._places
        if self._is_back:
            return table.without_leaders(range(SLOTS_COUNT))
        held_back = self._unsettled.union(self._gift.paused if self._gift is not None else ())
        if places.home == self._me and self._role != "serves":
            held_back.add(0)
        return table.without_leaders(list(held_back)) if held_back else table

    # --- Changes. ---

    def propose(self, command: Command) -> None:
        """Has a command agreed on, as one of this node's own."""
        if not self._proposed_count:
            self._propose(command)

    def _propose(self, command: Command) -> None:
        self._proposed_count += 1
        self._host.propose(command)

    def _begin_failover(self, node_id: str) -> None:
        """Ends all that a node leads.

        Of equals the first replica leads: that is another one then. The command that names a node alone keeps their order.
        """
        plans = []
        for group in self._places.groups:
            if group.leader == node_id:
                order = (*(name for name in group.replicas if name != node_id), node_id)
                known = group.plan(0).in_sync
                plans += [SlotPlan(slot, group.epoch, None, order, known) for slot in group.slots]
        self._propose(change_slots(plans))

    def _fill(self) -> None:
        """Has slots without a leader led again, and those of a dead node, too."""
        table = self._table
        if table is None:
            return
        # Who is out may have been chosen by what it had before.
        if (self._is_back and self._may_begin) or (self._is_out and self._places.led):
            if not self._proposed_count:
                self._begin_failover(self._me)
            return
        if self._places.vacancies and not self._is_back and not self._is_out:
            vacancies = {
                slot: vacancy.epoch
                for slot, vacancy in self._places.vacancies.items()
                if self._me in vacancy.replicas
            }
            doubtful = frozenset(self._log.doubtful())
            stands = [
                Stand(slot, epoch, last, end, slot in doubtful)
                for slot, epoch, last, end, synced, _ in self._log.stands()
                if synced == end and epoch == vacancies.get(slot)
            ]
            if self._agreed_by == self._me:
                self._hear(self._me, stands)
            elif self._agreed_by is not None and stands:
                self._host.send(self._agreed_by, Channel.ACKS, encode_stands(stands))
        self._decide()

    def _decide(self) -> None:
        """As leader of the agreement: says who leads what nobody leads, and ends what the dead lead."""
        table = self._table
        if table is None or self._agreed_by != self._me or self._proposed_count:
            return
        if self._places.vacancies:
            # Whoever shall lead is about to answer.
            linked = {self._me, *self._linked}
            is_soon = self._vacant_ticks < REPLICA_ASK_SOON_TICKS
            there = linked | (self._places.members - self._dead)
            commands = self._failover.take(
                linked if is_soon else (), there, self._looks, self._draining
            )
            if count := len(self._failover.doubtful):
                self._log.count_doubts(count)
                _log.warning(
                    "%d slots go on with what is left: most of their replicas have lost their memory"
                    if self._log.is_volatile
                    else "%d slots go on with what is on disks: most of their replicas were killed, and what was "
                    "answered at quorum just before may be lost",
                    count,
                )
            for command in commands:
                self._propose(command)
        # Slots without a majority may stay without a leader for long: others do not wait for them.
        if self._proposed_count:
            return
        held_up = self._held_up()
        lost = self._dead | self._cut_off() | held_up
        for node_id in sorted(lost & self._places.replaceable):
            what = "is gone" if node_id in self._dead else "has no link to most others"
            if node_id in held_up:
                what = "says that its disk takes nothing, or that its clock is wrong"
            _log.warning("Node %s %s: others lead its slots", short_id(node_id), what)
            self._begin_failover(node_id)

    def _gather(self, *, asks: bool) -> None:
        """Where one node has to lead all: the home has the others give it what they lead, and these do so without being asked."""
        places = self._places
        if places.home is None or places.vacancies or places.is_together:
            return
        # A home that drains gives what it leads to another one, which gathers the rest then.
        if places.home != self._me:
            is_spared = places.home in self._draining and self._me not in self._draining
            if places.is_scant and places.led and not is_spared:
                self._give(places.led, places.home)
        elif asks and not self._heirs():
            self.move(range(SLOTS_COUNT), self._me)

    def _give(self, slots: Mapping[int, int], to: str) -> None:
        """Takes nothing more for slots, so that another holder can have all of them and lead."""
        led = [slot for slot, epoch in slots.items() if self._places.led.get(slot) == epoch]
        plans: dict[int, SlotPlan] = {}
        for current, same in self._current(led):
            plan = next_seats(current, to, {self._me})
            # Of equals the first replica leads.
            order = (to, *plan.replicas[:-1])
            plans |= _for_all(SlotPlan(plan.slot, plan.epoch, None, order, plan.in_sync), same)
        self._begin(_Gift(to, plans))

    def _current(self, slots: Iterable[int]) -> Iterator[tuple[SlotPlan, list[int]]]:
        """How slots are: of each kind one, and all that are the same."""
        asked = frozenset(slots)
        for group in self._places.groups:
            if same := sorted(group.slots & asked):
                yield group.plan(same[0]), same

    def _begin(self, gift: _Gift) -> None:
        """Has another holder count for slots from now on, so that it has what is committed when it becomes their replica or leader."""
        peer = self._linked.get(gift.to)
        # Nobody waits for a node that has much to catch up on.
        is_near = peer is not None and self._log.behind(peer) <= REPLICA_BEHIND_MAX
        is_away = self._is_back or self._is_out
        if self._table is None or self._gift or is_away or not is_near or not gift.plans:
            return
        self._gift = gift
        # Consumers that are connected would go on writing, and the other one would never have all.
        self._serve((self._served or frozenset()).difference(gift.paused))
        self._take_duties()
        gift.ends = {slot: end for slot, _, _, end, *_ in self._log.stands() if slot in gift.plans}
        if gift.paused:
            self._host.route(self._routes(self._table))

    def _end_gift(self) -> None:
        """Has the next epoch of slots begin: with the other holder where it has what was there, else as they are.

        Either is safe, whichever is agreed on: what was committed since is on a majority by both.
        """
        gift = self._gift
        if gift is None or gift.is_proposed:
            return
        peer = self._linked.get(gift.to) if gift.to in self._places.members else None
        lacking: Collection[int] = ()
        if peer is None:
            lacking = gift.plans
        elif self._log.lacks(peer, list(gift.plans)):
            # Publishes wait for who is to lead, and not for who is to count.
            if gift.ticks < (REPLICA_GIVE_TICKS if gift.paused else REPLICA_COME_TICKS):
                return
            lacking = self._lacking(gift, peer)
            if self.relievers and gift.paused and self._places.is_scant and 0 in lacking:
                # This node stays the home, and would be given the others back.
                lacking = gift.plans
        if not gift.paused:
            self._note_try(gift.to, is_done=not lacking)
        gift.is_proposed = True
        plans = dict(gift.plans)
        for current, same in self._current(lacking):
            plans |= _for_all(current, same)
        self._propose(change_slots(plans.values()))

    def _note_try(self, name: str, *, is_done: bool) -> None:
        """Has a node rest that did not get all of some slots, each time for longer: a try costs these an epoch."""
        _, rest = self._rests.pop(name, (0, 0))
        if not is_done:
            rest = min(max(REPLICA_STEP_TICKS, 2 * rest), REPLICA_REST_TICKS_MAX)
            self._rests[name] = self._looks + rest, rest

    def _lacking(self, gift: _Gift, peer: int) -> list[int]:
        """Slots of which the other holder may lack what was there when it began to count.

        Of a busy one it lacks something at any moment. That is no matter where newer envelopes are committed: they count it.
        """
        committed = {slot: committed for slot, *_, committed in self._log.stands()}
        late = (slot for slot in gift.plans if self._log.lacks(peer, [slot]))
        # Who is left alone has to have all of it.
        return [
            slot
            for slot in late
            if committed[slot] <= gift.ends[slot] or len(gift.plans[slot].replicas) == 1
        ]

    def _confirm_pairs(self) -> None:
        """Lets either of two replicas be removed, once both have what was there before this epoch.

        Since then nothing is answered that one of them does not have.
        """
        if self._places.unsure and not self._proposed_count:
            unconfirmed = frozenset(self._log.unconfirmed())
            if sure := tuple(one for one in self._places.unsure if one[0] not in unconfirmed):
                self._propose(SetInSync(sure))

    def _miss_absent(self) -> None:
        """Makes room for other nodes where one that shall be a holder does not come."""
        absent = set(self._candidates) - self._linked.keys()
        self._away = {name: self._away.get(name, 0) + 1 for name in absent}
        gone = {name for name, ticks in self._away.items() if ticks >= REPLICA_AWAY_TICKS}
        if gone and self._table is not None:
            self._candidates = tuple(name for name in self._candidates if name not in gone)
            self._apply(self._table)

    def _watch(self) -> None:
        """Counts for how long others have not kept up with what this node leads; who is new has to do so first."""
        places, late = self._places, dict[str, int]()
        for name in (places.holders | self._askers) & places.members - {self._me}:
            peer = self._linked.get(name)
            behind = REPLICA_BEHIND_MAX + 1 if peer is None else self._log.behind(peer)
            since = self._late.get(name, 0 if name in places.holders else REPLICA_GONE_TICKS)
            # Of what this node leads there may be nothing, and much of what others do: who is new tells when it has all.
            is_known = not behind and (since < REPLICA_GONE_TICKS or name in self._rests)
            keeps_up = behind <= REPLICA_BEHIND_MAX and (is_known or name in self._confirming)
            rests = self._looks < self._rests.get(name, (0, 0))[0]
            late[name] = 0 if keeps_up and not rests else since + 1
        self._late, self._confirming = late, set()

    def _change_seats(self, paced: Collection[str]) -> None:
        """Has those count for the slots that this node leads that shall: one more at a time, few slots of it, and rarely.

        Where a replica is missing, another one takes its place at once, for all of them.
        """
        table, places = self._table, self._places
        if table is None or not places.led or self._proposed_count or self._gift is not None:
            return
        able = {name for name, ticks in self._late.items() if ticks < REPLICA_GONE_TICKS}
        gone = (self._dead | self._apart.lost) & places.holders
        if len(gone) > 1:
            # Some slots have no majority without them, and no answer leaves before those of earlier publishes.
            able -= gone
        # Who has left its places, and is about to stop, gets none back.
        able -= self._draining - places.holders
        there = tuple(sorted(able | {self._me}))
        if self._looked_at != (table.table_epoch, there):
            self._looked_at = table.table_epoch, there
            self._find_misplaced(there)
        if not self._misplaced:
            return
        is_whole, first, wanted, _ = self._misplaced[0]
        comes = next(name for name in wanted if name not in first.replicas)
        is_early = self._ticks < REPLICA_STEP_TICKS or self._looks < self._step_look
        # Few envelopes that it lacks may be large ones: as a replica it would get them all at once.
        if self._late[comes] or (is_whole and (is_early or comes in paced)):
            return
        if is_whole:
            # A step holds publishes up for some 50 ms: so it meets one of two hundred.
            self._step_look = self._looks + 2 * REPLICA_STEP_TICKS
        count = REPLICA_STEP_SLOTS if is_whole else SLOTS_COUNT
        plans: dict[int, SlotPlan] = {}
        for is_same, group, shall, slots in self._misplaced:
            if is_same == is_whole and comes in shall and comes not in group.replicas:
                plan = next_seats(group.plan(slots[0]), comes, shall)
                plans |= _for_all(plan, slots[: count - len(plans)])
        self._begin(_Gift(comes, plans))

    def _find_misplaced(self, there: tuple[str, ...]) -> None:
        """Looks at what this node leads; ``there`` are the nodes that can hold it."""
        self._misplaced = []
        wanted = wanted_seats(there, self._me)
        is_enough = len(there) >= REPLICAS_WANTED_COUNT
        for group in self._places.groups:
            if group.leader != self._me:
                continue
            seats = frozenset(group.replicas)
            is_whole = len(seats.intersection(there)) == REPLICAS_WANTED_COUNT
            found: dict[tuple[str, ...], list[int]] = {}
            # Of three nobody goes before three others keep up.
            for slot in group.slots if is_enough or len(seats) < REPLICAS_WANTED_COUNT else ():
                if not seats.issuperset(wanted[slot]):
                    found.setdefault(wanted[slot], []).append(slot)
            self._misplaced += [(is_whole, group, shall, slots) for shall, slots in found.items()]
        self._misplaced.sort(key=itemgetter(0))


def _for_all(plan: SlotPlan, slots: Iterable[int]) -> dict[int, SlotPlan]:
    """The same for each of these slots."""
    shape = plan.epoch, plan.leader, plan.replicas, plan.in_sync
    return {slot: SlotPlan(slot, *shape) for slot in slots}
