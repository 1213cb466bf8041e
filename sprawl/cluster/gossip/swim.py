"""SWIM with Lifeguard: who speaks to whom, and when.

In: datagrams that were opened, time, wishes of the host. Out: ``Effects``, which ``take`` empties; the host
sends the datagrams first and then tells of the changes. Invariants: no socket, clock or loop; randomness only
from the generator given; the same inputs give the same effects. Whole states are told only in answer to a
datagram as long as the answer. Source: Das, Gupta, Motivala, "SWIM", 2002; docs/design/gossip.md.
"""

import itertools
from collections import Counter
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from sprawl.cluster.gossip.member import Address, Member
from sprawl.cluster.gossip.messages import (
    Ack,
    Ask,
    Datagram,
    Message,
    Nack,
    News,
    Ping,
    Reach,
    Report,
    Tell,
    Update,
    room_beside,
    size_of,
)
from sprawl.cluster.gossip.probes import Probe, Pull, Relay
from sprawl.cluster.gossip.reports import Reports, fanout_count
from sprawl.cluster.gossip.roster import Roster
from sprawl.cluster.gossip.suspicion import Health
from sprawl.cluster.gossip.timing import Pace
from sprawl.limits import (
    GOSSIP_CONFIRMERS_COUNT,
    GOSSIP_PULLS_MAX,
    GOSSIP_RELAYS_MAX,
    GOSSIP_SEEDS_MAX,
)

# Tries for one page of a whole state, but for the first page of somebody who may not be there.
_PAGE_TRIES: Final = 3
# The first wait of a node that is alone, doubled up to the rejoin interval.
_FIRST_RETRY_NS: Final = 100_000_000


@dataclass(slots=True)
class Effects:
    """What the host does, in this order.

    ``cluster_id`` is the cluster that this node has just heard it belongs to, or empty.
    ``datagrams`` are sent; ``foreign`` are addresses of another cluster and ``twins`` of nodes with this node's
    id, for the log; ``changes`` are members as they are now; with each of ``exchanges`` the whole state is
    compared, over a link, or else by ``Swim.pull``.
    """

    cluster_id: str = ""
    datagrams: list[tuple[Address, Datagram]] = field(default_factory=list)
    foreign: list[Address] = field(default_factory=list)
    twins: list[Address] = field(default_factory=list)
    changes: list[Member] = field(default_factory=list)
    exchanges: list[Member] = field(default_factory=list)


class Swim:
    """The protocol of one node, from ``now_ns`` on."""

    def __init__(
        self,
        me: Member,
        *,
        cluster_id: str = "",
        seeds: Sequence[Address] = (),
        pace: Pace,
        rng: Random,
        now_ns: int,
    ) -> None:
        self.cluster_id = cluster_id
        """The cluster that this node belongs to; empty until one is given or heard of."""
        self.counts: Final[Counter[str]] = Counter()
        self._pace = pace
        self._rng: Final = rng
        self._health: Final = Health()
        self._roster: Final = Roster(me, pace, self._health, self.counts)
        self._reports: Final = Reports()
        self._effects = Effects()
        self._numbers: Final = itertools.count(rng.getrandbits(32))
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, Relay] = {}
        self._pulls: dict[Address, Pull] = {}
        # Who answered at a seed's address; empty: nobody yet.
        self._seeds: dict[Address, str] = {}
        self._soon: list[str] = []
        self._round: list[str] = []
        self._tries_count = 0
        self._probe_ns = now_ns
        self._news_ns = now_ns
        self._rejoin_ns = now_ns
        self._meet_ns = now_ns
        self._exchange_ns = now_ns + pace.exchange_interval_ns
        self.set_seeds(seeds)

    @property
    def me(self) -> Member:
        """This node, as others are told."""
        return self._roster.me

    @property
    def health_score(self) -> int:
        """0 is sound; with each point more this node gives others more time."""
        return self._health.score

    @property
    def has_left(self) -> bool:
        """Whether this node has gone, and said so often enough."""
        is_said = self.me.node_id not in self._roster.news or not self._roster.present()
        return self.me.state == "left" and is_said

    @property
    def is_alone(self) -> bool:
        """Whether there is nobody else that could be spoken to."""
        return not self._roster.present()

    @property
    def seeds(self) -> dict[Address, str]:
        """Each seed with the id of the node that answered there, or nothing."""
        return dict(self._seeds)

    def members(self) -> tuple[Member, ...]:
        """All members in the order of their ids, this node among them."""
        everybody = [self.me, *self._roster.others()]
        return tuple(sorted(everybody, key=lambda member: member.node_id))

    def set_seeds(self, addresses: Iterable[Address]) -> None:
        """Takes the place of the seeds before; who answered stays known."""
        kept = list(dict.fromkeys(addresses))[:GOSSIP_SEEDS_MAX]
        self._seeds = {address: self._seeds.get(address, "") for address in kept}

    @property
    def pace(self) -> Pace:
        """How fast it goes; what has begun ends at the pace that was set then."""
        return self._pace

    @pace.setter
    def pace(self, pace: Pace) -> None:
        self._pace = self._roster.pace = pace

    def set_meta(self, meta: bytes) -> None:
        """Tells others something else of this node from now on."""
        self._roster.set_meta(meta)

    def report(self, report: Report) -> None:
        """Sends a report of this node on its way to all others."""
        self._pass_on(report, ())

    def reports(self, now_ns: int) -> dict[str, bytes]:
        """The newest report of each other member that has made one lately."""
        return self._reports.bodies(now_ns)

    def forget(self, node_id: str) -> None:
        """No longer knows a member that is dead or has left, and tries to reach it no more."""
        self._roster.forget(node_id)

    def leave(self) -> None:
        """Tells others that this node goes; it probes nobody any more."""
        self._roster.leave()
        self._probes.clear()
        self._relays.clear()
        self._pulls.clear()
        present = self._roster.present()
        for member in self._rng.sample(present, min(len(present), GOSSIP_CONFIRMERS_COUNT)):
            self._send(member.address, News())

    def pull(self, address: Address, now_ns: int, *, tries_count: int = _PAGE_TRIES) -> None:
        """Compares whole states with the node at ``address``, in datagrams."""
        is_own = address == self.me.address or self._seeds.get(address) == self.me.node_id
        if is_own or address in self._pulls or self.me.state == "left":
            return
        if len(self._pulls) >= GOSSIP_PULLS_MAX:
            self.counts["pulls_refused"] += 1
            return
        self._pulls[address] = Pull("", now_ns, tries_count)
        self._ask(address, now_ns)

    def updates(self) -> tuple[Update, ...]:
        """The whole state, for an exchange over a link."""
        return tuple(self._roster.update_of(member) for member in self.members())

    def merge(self, updates: Iterable[Update], teller: str, now_ns: int) -> None:
        """What ``teller`` says, in a datagram or over a link."""
        if not self._roster.news and self._roster.next_end_ns() is None:
            # Nothing was due until now: what is new is no sign of a pause.
            self._news_ns = max(self._news_ns, now_ns)
        for update in updates:
            self._roster.hear(update, teller, now_ns)

    def receive(self, datagram: Datagram, source: Address, now_ns: int) -> None:
        """A datagram that a key of the cluster opened."""
        if source in self._seeds:
            self._seeds[source] = datagram.sender
        if datagram.sender == self.me.node_id:
            # One of the seeds is this node.
            return
        if not self.is_ours(datagram.cluster_id):
            self.counts["foreign_cluster"] += 1
            self._effects.foreign.append(source)
            return
        self.merge(datagram.updates, datagram.sender, now_ns)
        self._answer(datagram, source, now_ns)
        sender = self._roster.get(datagram.sender)
        is_stranger = sender is None or sender.state == "dead"
        if is_stranger and not isinstance(datagram.message, Ask) and now_ns >= self._meet_ns:
            # Of many at once most are heard of by the first one.
            self._meet_ns = now_ns + self._pace.news_interval_ns
            self.pull(source, now_ns)

    def tick(self, now_ns: int) -> None:
        """Does all that is due; at the latest at ``deadline_ns``."""
        stood_ns = now_ns - self.deadline_ns
        if stood_ns > self._pace.ack_timeout_ns:
            self._stood_still(stood_ns)
        if self.me.state != "left":
            self._end_probes(now_ns)
            self._end_relays(now_ns)
            self._end_pulls(now_ns)
            self._roster.tick(now_ns)
            if now_ns >= self._probe_ns:
                self._probe_next(now_ns)
            if now_ns >= self._rejoin_ns:
                self._rejoin(now_ns)
            if now_ns >= self._exchange_ns:
                self._exchange(now_ns)
        if now_ns >= self._news_ns:
            self._tell_news(now_ns)

    @property
    def deadline_ns(self) -> int:
        """When ``tick`` is to be called next, if nothing happens before."""
        if self.me.state == "left":
            return self._news_ns
        times = [self._exchange_ns, self._rejoin_ns, self._probe_ns]
        next_end_ns = self._roster.next_end_ns()
        if next_end_ns is not None:
            times += (next_end_ns, self._news_ns)
        elif len(self._roster.news):
            times.append(self._news_ns)
        for probe in self._probes.values():
            times.append(probe.next_ns)
        for relay in self._relays.values():
            times.append(relay.next_ns)
        for pull in self._pulls.values():
            times.append(pull.end_ns)
        return min(times)

    def take(self) -> Effects:
        """All effects since the last call."""
        effects, self._effects = self._effects, Effects()
        roster = self._roster
        effects.changes, roster.changes = roster.changes, []
        effects.twins, roster.twins = roster.twins, []
        return effects

    # --- Answers. ---

    def is_ours(self, cluster_id: str) -> bool:
        """Whether a node of that cluster may be heard; one without a cluster takes the first it hears of."""
        if cluster_id and not self.cluster_id:
            self.cluster_id = self._effects.cluster_id = cluster_id
        return not cluster_id or cluster_id == self.cluster_id

    def _answer(self, datagram: Datagram, source: Address, now_ns: int) -> None:
        match datagram.message:
            case Ping() as ping:
                self._on_ping(ping, datagram.sender, source)
            case Ack(number):
                self._on_ack(number)
            case Nack(number):
                if number in self._probes:
                    self._probes[number].nacks_count += 1
            case Reach() as reach:
                self._on_reach(reach, source, now_ns)
            case Ask(after):
                self._on_ask(after, source)
            case Tell(until):
                self._on_tell(until, datagram.updates, source, now_ns)
            case News(report):
                if report is not None:
                    self._on_report(report, datagram.sender, now_ns)

    def _on_report(self, report: Report, teller: str, now_ns: int) -> None:
        member = self._roster.get(report.node_id)
        if member is not None and member is not self.me and self._reports.hear(report, now_ns):
            self._pass_on(report, (teller, report.node_id))

    def _on_ping(self, ping: Ping, sender: str, source: Address) -> None:
        if ping.target != self.me.node_id:
            return
        self._roster.claim(ping.incarnation)
        first = []
        if ping.incarnation != self.me.incarnation or self.me.state != "alive":
            first.append(self._roster.update_of(self.me))
        self._send(source, Ack(ping.number), [*first, *self._what_is_wrong(sender)])

    def _on_ack(self, number: int) -> None:
        if self._probes.pop(number, None) is not None:
            self._health.better()
        relay = self._relays.pop(number, None)
        if relay is not None:
            self._send(relay.address, Ack(relay.number))

    def _on_reach(self, reach: Reach, source: Address, now_ns: int) -> None:
        if len(self._relays) >= GOSSIP_RELAYS_MAX or self.me.state == "left":
            self.counts["relays_refused"] += 1
            return
        number = next(self._numbers)
        end_ns = now_ns + self._pace.probe_timeout_ns
        nack_ns = now_ns + self._pace.ack_timeout_ns
        self._relays[number] = Relay(reach.number, source, nack_ns, end_ns)
        first = self._what_is_wrong(reach.target)
        self._send(reach.address, Ping(number, reach.target, reach.incarnation), first)

    def _on_ask(self, after: str, source: Address) -> None:
        """One page: this node itself, then members in the order of their ids."""
        first = self._roster.update_of(self.me)
        room = room_beside(Tell("x" * 128), self.me.node_id, self.cluster_id) - size_of(first)
        page = [first]
        until = after
        for member in self.members():
            if member.node_id <= after or member is self.me:
                continue
            update = self._roster.update_of(member)
            room -= size_of(update)
            if room < 0:
                self._send(source, Tell(until), page)
                return
            page.append(update)
            until = member.node_id
        self._send(source, Tell(""), page)

    def _on_tell(self, until: str, told: Sequence[Update], source: Address, now_ns: int) -> None:
        pull = self._pulls.get(source)
        if pull is None:
            return
        self._tell_better(pull.after, until, told, source)
        if until > pull.after:
            self._pulls[source] = Pull(until, now_ns, _PAGE_TRIES)
            self._ask(source, now_ns)
        else:
            del self._pulls[source]

    def _tell_better(self, after: str, until: str, told: Sequence[Update], source: Address) -> None:
        """Tells the node at ``source`` what it does not know, of the ids that its page was about."""
        ranks = {update.member.node_id: update.member.rank for update in told}
        better = []
        for member in self.members():
            if member.node_id <= after or (until and member.node_id > until):
                continue
            rank = ranks.get(member.node_id)
            if member.is_present if rank is None else member.rank > rank:
                better.append(self._roster.update_of(member))
        while better:
            sent = self._send(source, News(), better)
            better = better[sent:]

    # --- What is due. ---

    def _stood_still(self, stood_ns: int) -> None:
        """Nobody else is to blame for what was not heard meanwhile."""
        self.counts["stalls"] += 1
        self._health.worse()
        self._roster.delay(stood_ns)
        for probe in self._probes.values():
            probe.end_ns += stood_ns

    def _probe_next(self, now_ns: int) -> None:
        self._probe_ns = now_ns + self._health.stretched(self._pace.probe_interval_ns)
        target = self._next_target()
        if target is None:
            return
        self.counts["probes"] += 1
        number = next(self._numbers)
        self._probes[number] = Probe(
            target.node_id,
            now_ns + self._health.stretched(self._pace.ack_timeout_ns),
            now_ns + self._health.stretched(self._pace.probe_timeout_ns),
        )
        self._ping(number, target)

    def _ping(self, number: int, target: Member) -> None:
        ping = Ping(number, target.node_id, target.incarnation)
        self._send(target.address, ping, self._what_is_wrong(target.node_id))

    def _next_target(self) -> Member | None:
        """Suspects of others first, then everybody once a round, in an order of its own."""
        present = self._roster.present()
        chance = GOSSIP_CONFIRMERS_COUNT / max(1, len(present))
        suspects, self._roster.suspects = self._roster.suspects, []
        self._soon += [name for name in suspects if self._rng.random() < chance]
        if not self._soon and not self._round:
            self._round = [member.node_id for member in present]
            self._rng.shuffle(self._round)
        while self._soon or self._round:
            found = self._roster.get((self._soon or self._round).pop())
            if found is not None and found.is_present:
                return found
        return None

    def _end_probes(self, now_ns: int) -> None:
        for number, probe in list(self._probes.items()):
            target = self._roster.get(probe.target)
            if target is None or not target.is_present:
                del self._probes[number]
            elif now_ns >= probe.end_ns:
                del self._probes[number]
                self.counts["probes_failed"] += 1
                if probe.nacks_count < probe.helpers_count or not probe.helpers_count:
                    self._health.worse()
                self._roster.accuse(probe.target, now_ns)
            elif probe.help_ns and now_ns >= probe.help_ns:
                probe.help_ns = 0
                self._ask_for_help(number, probe, target)

    def _ask_for_help(self, number: int, probe: Probe, target: Member) -> None:
        self._ping(number, target)
        others = [m for m in self._roster.present() if m is not target and m.state == "alive"]
        helpers = self._rng.sample(others, min(len(others), self._pace.helpers_count))
        probe.helpers_count = len(helpers)
        reach = Reach(number, target.node_id, target.incarnation, target.address)
        for helper in helpers:
            self._send(helper.address, reach)

    def _end_relays(self, now_ns: int) -> None:
        for number, relay in list(self._relays.items()):
            if now_ns >= relay.end_ns:
                del self._relays[number]
            elif relay.nack_ns and now_ns >= relay.nack_ns:
                relay.nack_ns = 0
                self._send(relay.address, Nack(relay.number))

    def _end_pulls(self, now_ns: int) -> None:
        for address, pull in list(self._pulls.items()):
            if now_ns < pull.end_ns:
                continue
            if pull.tries_count:
                self._ask(address, now_ns)
            else:
                del self._pulls[address]

    def _ask(self, address: Address, now_ns: int) -> None:
        """Asks for the page where the pull stands; with what the node there is to know first."""
        pull = self._pulls[address]
        pull.tries_count -= 1
        pull.end_ns = now_ns + self._health.stretched(self._pace.probe_timeout_ns)
        there = [member for member in self._roster.others() if member.address == address]
        first = [self._roster.update_of(member) for member in (self.me, *there)]
        self._send(address, Ask(pull.after), first)

    def _rejoin(self, now_ns: int) -> None:
        """Asks somebody who is no member, or no longer: all seeds while this node is alone."""
        present = self._roster.present()
        known = {member.address for member in present}
        here = {self.me.node_id, *(member.node_id for member in present)}
        missing = [
            address
            for address, node_id in self._seeds.items()
            if address not in known and node_id not in here
        ]
        dead = [m.address for m in self._roster.others() if m.state == "dead"]
        if not present:
            wanted = [*missing, *self._one(dead)]
            wait_ns = min(self._pace.rejoin_interval_ns, _FIRST_RETRY_NS << self._tries_count)
            self._tries_count = min(self._tries_count + 1, 32)
        else:
            wanted = self._one([*missing, *dead])
            wait_ns = self._pace.rejoin_interval_ns
            self._tries_count = 0
        self._rejoin_ns = now_ns + wait_ns
        for address in wanted:
            self.pull(address, now_ns, tries_count=1)

    def _one(self, addresses: list[Address]) -> list[Address]:
        return [self._rng.choice(addresses)] if addresses else []

    def _exchange(self, now_ns: int) -> None:
        self._exchange_ns = now_ns + self._pace.exchange_interval_ns
        self._roster.forget_old(now_ns)
        self._reports.forget_old(now_ns)
        present = self._roster.present()
        if present:
            self._effects.exchanges.append(self._rng.choice(present))

    def _tell_news(self, now_ns: int) -> None:
        self._news_ns = now_ns + self._pace.news_interval_ns
        present = self._roster.present()
        chance = GOSSIP_CONFIRMERS_COUNT / max(1, len(present))
        for member in present:
            # A suspect has to hear of it above all, whatever is lost on the way.
            if member.state == "suspect" and self._rng.random() < chance:
                self._send(member.address, News(), self._what_is_wrong(member.node_id))
        for member in self._rng.sample(present, min(len(present), self._pace.fanout_count)):
            if len(self._roster.news):
                self._send(member.address, News())

    # --- Datagrams. ---

    def _pass_on(self, report: Report, knowing: Container[str]) -> None:
        present = self._roster.present()
        others = [member for member in present if member.node_id not in knowing]
        count = min(len(others), fanout_count(len(present) + 1))
        for member in self._rng.sample(others, count):
            self._send(member.address, News(report))

    def _what_is_wrong(self, node_id: str) -> list[Update]:
        """What a member must hear first, so that it can refute."""
        known = self._roster.get(node_id)
        if known is None or known.state == "alive":
            return []
        return [self._roster.update_of(known)]

    def _send(self, address: Address, message: Message, first: Sequence[Update] = ()) -> int:
        """Sends ``message`` with as many of ``first`` as fit, whose count it gives, and news for members."""
        room = room_beside(message, self.me.node_id, self.cluster_id)
        updates: list[Update] = []
        for update in first:
            size = size_of(update)
            if size > room:
                break
            room -= size
            updates.append(update)
        firsts_count = len(updates)
        present = self._roster.present()
        if any(member.address == address for member in present):
            updates += self._roster.news.take(room, len(present) + 1)
        datagram = Datagram(self.me.node_id, self.cluster_id, message, tuple(updates))
        self._effects.datagrams.append((address, datagram))
        return firsts_count
