"""The SWIM state machine with the Lifeguard extensions.

It has no socket, clock or event loop, and is deterministic for a given random generator. The driver
feeds it authenticated datagrams and the time, then performs the ``Effects`` from ``take``. A page
of members is never larger than its request. See Das, Gupta, Motivala, "SWIM", 2002.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from sprawl.cluster.gossip.member import Address, Member
from sprawl.cluster.gossip.messages import (
    Ack,
    Broadcast,
    Datagram,
    IndirectPing,
    Message,
    Nack,
    Page,
    PageRequest,
    Ping,
    Update,
    size_of,
    update_capacity,
)
from sprawl.cluster.gossip.probes import Probe, Pull, Relay
from sprawl.cluster.gossip.roster import Roster
from sprawl.cluster.gossip.suspicion import Health
from sprawl.cluster.gossip.timing import GossipTiming
from sprawl.limits import (
    GOSSIP_CONFIRMERS_COUNT,
    GOSSIP_PULLS_MAX,
    GOSSIP_RELAYS_MAX,
    GOSSIP_SEEDS_MAX,
)

# Attempts per page of a member list. A node that may be down gets one for its first page.
_PAGE_TRIES: Final = 3
# The initial backoff of a node without peers. It doubles up to the rejoin interval.
_FIRST_RETRY_NS: Final = 100_000_000


@dataclass(slots=True)
class Effects:
    """Actions for the driver, which sends the datagrams before it reports the changes.

    Attributes:
        foreign: Addresses of nodes from another cluster, to be logged.
        duplicate_ids: Addresses of nodes that use this node's id, to be logged.
        changes: The new records of members that changed.
        exchanges: Members to exchange full state with, over a link or else by ``Swim.pull``.
        unacked: Members that did not respond to a direct probe in time, whose links may be broken.
    """

    datagrams: list[tuple[Address, Datagram]] = field(default_factory=list)
    foreign: list[Address] = field(default_factory=list)
    duplicate_ids: list[Address] = field(default_factory=list)
    changes: list[Member] = field(default_factory=list)
    exchanges: list[Member] = field(default_factory=list)
    unacked: list[str] = field(default_factory=list)


class Swim:
    """One node's protocol state: probing, dissemination and full-state exchange.

    ``has_heartbeats`` means that link heartbeats report failures through ``accuse``.
    """

    def __init__(
        self,
        me: Member,
        *,
        cluster_id: str = "",
        seeds: Sequence[Address] = (),
        timing: GossipTiming,
        rng: Random,
        now_ns: int,
        has_heartbeats: bool = False,
    ) -> None:
        self.cluster_id = cluster_id
        """This node's cluster id; empty until it is set or learned from a peer."""
        self.counts: Final[Counter[str]] = Counter()
        self.probe_phase_ns = now_ns
        """Probes start at whole intervals from this time, so that timers can share wake-ups."""
        self._timing = timing
        self._rng: Final = rng
        self._health: Final = Health()
        self._roster: Final = Roster(me, timing, self._health, self.counts)
        self._effects = Effects()
        self._sequence_numbers: Final = itertools.count(rng.getrandbits(32))
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, Relay] = {}
        self._pulls: dict[Address, Pull] = {}
        # The id of the node that responded at each seed address, or "".
        self._node_id_by_seed: dict[Address, str] = {}
        self._priority_probe_targets: list[str] = []
        self._round_probe_targets: list[str] = []
        self._has_heartbeats: Final = has_heartbeats
        # Whether the next probe was postponed because nothing indicated a failure.
        self._is_quiet = False
        self._tries_count = 0
        self._probe_ns = now_ns
        self._broadcast_ns = now_ns
        self._rejoin_ns = now_ns
        self._next_pull_ns = now_ns
        self._exchange_ns = now_ns + timing.exchange_interval_ns
        self.set_seeds(seeds)

    @property
    def me(self) -> Member:
        """The member record that this node announces."""
        return self._roster.me

    @property
    def health_score(self) -> int:
        """The local health score. 0 is healthy, and each point lengthens the probe timeouts."""
        return self._health.score

    @property
    def has_left(self) -> bool:
        """Whether this node has left and finished broadcasting that."""
        if self.me.state != "left":
            return False
        return self.me.node_id not in self._roster.broadcasts or self.is_alone

    @property
    def is_alone(self) -> bool:
        """Whether no peer is alive or suspected."""
        return not self._roster.present()

    @property
    def seeds(self) -> dict[Address, str]:
        """Maps each seed address to the id of the node that responded there, or to ""."""
        return dict(self._node_id_by_seed)

    def members(self) -> tuple[Member, ...]:
        """Return all members sorted by id, including this node."""
        members = [self.me, *self._roster.others()]
        return tuple(sorted(members, key=lambda member: member.node_id))

    def accuse(self, node_id: str, now_ns: int) -> None:
        """Suspect a member on evidence from outside gossip, unless this node is itself slow."""
        if not self._health.score and self.me.state != "left":
            self._resume_broadcasts(now_ns)
            self._roster.accuse(node_id, now_ns)

    def set_seeds(self, addresses: Iterable[Address]) -> None:
        """Replace the seeds, keeping the known node ids of those that remain."""
        kept = list(dict.fromkeys(addresses))[:GOSSIP_SEEDS_MAX]
        self._node_id_by_seed = {
            address: self._node_id_by_seed.get(address, "") for address in kept
        }

    @property
    def timing(self) -> GossipTiming:
        """The protocol intervals. Changing them does not affect existing deadlines."""
        return self._timing

    @timing.setter
    def timing(self, timing: GossipTiming) -> None:
        self._timing = self._roster.timing = timing

    def set_meta(self, meta: bytes) -> None:
        """Change this node's metadata and broadcast it."""
        self._roster.set_meta(meta)

    def leave(self) -> None:
        """Announce a graceful leave and stop probing."""
        self._roster.leave()
        self._probes.clear()
        self._relays.clear()
        self._pulls.clear()
        present = self._roster.present()
        for member in self._rng.sample(present, min(len(present), GOSSIP_CONFIRMERS_COUNT)):
            self._send(member.address, Broadcast())

    def pull(self, address: Address, now_ns: int, *, tries_count: int = _PAGE_TRIES) -> None:
        """Start a full-state exchange over UDP with the node at ``address``.

        Its member list is fetched in pages. ``tries_count`` limits the attempts for the first page.
        """
        is_own = address == self.me.address or self._node_id_by_seed.get(address) == self.me.node_id
        if is_own or address in self._pulls or self.me.state == "left":
            return
        if len(self._pulls) >= GOSSIP_PULLS_MAX:
            self.counts["pulls_refused"] += 1
            return
        self._pulls[address] = Pull("", now_ns, tries_count)
        self._request_page(address, now_ns)

    def updates(self) -> tuple[Update, ...]:
        """Return the full member list, for an exchange over a link."""
        return tuple(self._roster.update_of(member) for member in self.members())

    def merge(self, updates: Iterable[Update], sender: str, now_ns: int) -> None:
        """Merge updates that ``sender`` sent in a datagram or over a link."""
        self._resume_broadcasts(now_ns)
        for update in updates:
            self._roster.merge(update, sender, now_ns)

    def receive(self, datagram: Datagram, source: Address, now_ns: int) -> None:
        """Process an authenticated datagram."""
        if source in self._node_id_by_seed:
            self._node_id_by_seed[source] = datagram.sender
        if datagram.sender == self.me.node_id:
            # One of the seeds is this node.
            return
        if not self.is_ours(datagram.cluster_id):
            self.counts["foreign_cluster"] += 1
            self._effects.foreign.append(source)
            return
        self.merge(datagram.updates, datagram.sender, now_ns)
        self._dispatch(datagram, source, now_ns)
        sender = self._roster.get(datagram.sender)
        is_unknown = sender is None or sender.state == "dead"
        if (
            is_unknown
            and not isinstance(datagram.message, PageRequest)
            and now_ns >= self._next_pull_ns
        ):
            # Rate-limit pulls: if many unknown nodes appear, the first one lists most of them.
            self._next_pull_ns = now_ns + self._timing.broadcast_interval_ns
            self.pull(source, now_ns)

    def tick(self, now_ns: int) -> None:
        """Run all expired timers. Call this no later than ``deadline_ns``."""
        stall_ns = now_ns - self.deadline_ns
        if stall_ns > self._timing.ack_timeout_ns:
            self._on_stall(stall_ns)
        if self._is_quiet and self._roster.next_end_ns():
            # Confirm the suspicion now.
            self._probe_ns = now_ns
        if self.me.state != "left":
            self._end_probes(now_ns)
            self._end_relays(now_ns)
            self._end_pulls(now_ns)
            self._roster.tick(now_ns)
            if now_ns >= self._probe_ns:
                self._probe_next(now_ns)
            if now_ns >= self._rejoin_ns:
                self._contact_absent_nodes(now_ns)
            if now_ns >= self._exchange_ns:
                self._exchange(now_ns)
        if now_ns >= self._broadcast_ns:
            self._broadcast(now_ns)

    @property
    def deadline_ns(self) -> int:
        """When ``tick`` must be called next."""
        if self.me.state == "left":
            return self._broadcast_ns
        times = [self._exchange_ns, self._rejoin_ns, self._probe_ns]
        next_end_ns = self._roster.next_end_ns()
        if next_end_ns is not None:
            times += (next_end_ns, self._broadcast_ns)
        elif len(self._roster.broadcasts):
            times.append(self._broadcast_ns)
        for probe in self._probes.values():
            times.append(probe.next_ns)
        for relay in self._relays.values():
            times.append(relay.next_ns)
        for pull in self._pulls.values():
            times.append(pull.end_ns)
        return min(times)

    def take(self) -> Effects:
        """Return and clear the pending effects."""
        effects, self._effects = self._effects, Effects()
        roster = self._roster
        effects.changes, roster.changes = roster.changes, []
        effects.duplicate_ids, roster.duplicate_ids = roster.duplicate_ids, []
        return effects

    # --- Message handlers ---

    def is_ours(self, cluster_id: str) -> bool:
        """Return True if ``cluster_id`` is ours or empty. Adopt it if this node has none yet."""
        if cluster_id and not self.cluster_id:
            self.cluster_id = cluster_id
        return not cluster_id or cluster_id == self.cluster_id

    def _dispatch(self, datagram: Datagram, source: Address, now_ns: int) -> None:
        match datagram.message:
            case Ping() as ping:
                self._on_ping(ping, datagram.sender, source)
            case Ack(number):
                self._on_ack(number)
            case Nack(number):
                if number in self._probes:
                    self._probes[number].nacks_count += 1
            case IndirectPing() as request:
                self._on_indirect_ping(request, source, now_ns)
            case PageRequest(after):
                self._on_page_request(after, source)
            case Page(until):
                self._on_page(until, datagram.updates, source, now_ns)
            case Broadcast():
                pass

    def _on_ping(self, ping: Ping, sender: str, source: Address) -> None:
        if ping.target != self.me.node_id:
            return
        self._roster.raise_incarnation(ping.incarnation)
        first = []
        if ping.incarnation != self.me.incarnation or self.me.state != "alive":
            first.append(self._roster.update_of(self.me))
        self._send(source, Ack(ping.number), [*first, *self._updates_to_refute(sender)])

    def _on_ack(self, number: int) -> None:
        if self._probes.pop(number, None) is not None:
            self._health.better()
        relay = self._relays.pop(number, None)
        if relay is not None:
            self._send(relay.address, Ack(relay.number))

    def _on_indirect_ping(self, request: IndirectPing, source: Address, now_ns: int) -> None:
        if len(self._relays) >= GOSSIP_RELAYS_MAX or self.me.state == "left":
            self.counts["relays_refused"] += 1
            return
        number = next(self._sequence_numbers)
        end_ns = now_ns + self._timing.probe_timeout_ns
        nack_ns = now_ns + self._timing.ack_timeout_ns
        self._relays[number] = Relay(request.number, source, nack_ns, end_ns)
        first = self._updates_to_refute(request.target)
        self._send(request.address, Ping(number, request.target, request.incarnation), first)

    def _on_page_request(self, after: str, source: Address) -> None:
        """Send ``source`` a page of the member list: this node, then the ids above ``after``."""
        first = self._roster.update_of(self.me)
        free_bytes = update_capacity(Page("x" * 128), self.me.node_id, self.cluster_id) - size_of(
            first
        )
        page = [first]
        until = after
        for member in self.members():
            if member.node_id <= after or member is self.me:
                continue
            update = self._roster.update_of(member)
            free_bytes -= size_of(update)
            if free_bytes < 0:
                self._send(source, Page(until), page)
                return
            page.append(update)
            until = member.node_id
        self._send(source, Page(""), page)

    def _on_page(self, until: str, page: Sequence[Update], source: Address, now_ns: int) -> None:
        pull = self._pulls.get(source)
        if pull is None:
            return
        self._push_newer(pull.after, until, page, source)
        if until > pull.after:
            self._pulls[source] = Pull(until, now_ns, _PAGE_TRIES)
            self._request_page(source, now_ns)
        else:
            del self._pulls[source]

    def _push_newer(self, after: str, until: str, page: Sequence[Update], source: Address) -> None:
        """Send ``source`` the records that are missing or outdated in the page that it sent.

        The page covers the node ids above ``after`` and up to ``until``, which is empty on the last
        page.
        """
        ranks = {update.member.node_id: update.member.rank for update in page}
        better = []
        for member in self.members():
            if member.node_id <= after or (until and member.node_id > until):
                continue
            rank = ranks.get(member.node_id)
            if member.is_present if rank is None else member.rank > rank:
                better.append(self._roster.update_of(member))
        while better:
            sent = self._send(source, Broadcast(), better)
            better = better[sent:]

    # --- Timers ---

    def _resume_broadcasts(self, now_ns: int) -> None:
        if not self._roster.broadcasts and self._roster.next_end_ns() is None:
            # The broadcast timer was idle; its old deadline must not be mistaken for a stall.
            self._broadcast_ns = max(self._broadcast_ns, now_ns)

    def _on_stall(self, stall_ns: int) -> None:
        """Extend deadlines after a local stall, so that peers are not blamed for it."""
        self.counts["stalls"] += 1
        self._health.worse()
        self._roster.delay(stall_ns)
        for probe in self._probes.values():
            probe.end_ns += stall_ns

    def _schedule_probe(self, now_ns: int) -> None:
        self._is_quiet = self._has_heartbeats and not (
            self._health.score or self.is_alone or self._roster.next_end_ns()
        )
        interval_ns = self._timing.probe_interval_ns
        late_ns = (now_ns - self.probe_phase_ns) % interval_ns
        count = self._timing.quiet_intervals_count if self._is_quiet else 1
        self._probe_ns = now_ns - late_ns + count * self._health.stretched(interval_ns)

    def _probe_next(self, now_ns: int) -> None:
        self._schedule_probe(now_ns)
        target = self._next_target()
        if target is None:
            return
        self.counts["probes"] += 1
        number = next(self._sequence_numbers)
        self._probes[number] = Probe(
            target.node_id,
            now_ns + self._health.stretched(self._timing.ack_timeout_ns),
            now_ns + self._health.stretched(self._timing.probe_timeout_ns),
        )
        self._ping(number, target)

    def _ping(self, number: int, target: Member) -> None:
        ping = Ping(number, target.node_id, target.incarnation)
        self._send(target.address, ping, self._updates_to_refute(target.node_id))

    def _next_target(self) -> Member | None:
        """Pick the next member to probe: new suspects first, then a shuffled round-robin."""
        present = self._roster.present()
        chance = GOSSIP_CONFIRMERS_COUNT / max(1, len(present))
        suspects, self._roster.suspects = self._roster.suspects, []
        self._priority_probe_targets += [name for name in suspects if self._rng.random() < chance]
        if not self._priority_probe_targets and not self._round_probe_targets:
            self._round_probe_targets = [member.node_id for member in present]
            self._rng.shuffle(self._round_probe_targets)
        while self._priority_probe_targets or self._round_probe_targets:
            found = self._roster.get(
                (self._priority_probe_targets or self._round_probe_targets).pop()
            )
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
            elif probe.indirect_ns and now_ns >= probe.indirect_ns:
                probe.indirect_ns = 0
                self._probe_indirectly(number, probe, target)

    def _probe_indirectly(self, number: int, probe: Probe, target: Member) -> None:
        self._ping(number, target)
        self._effects.unacked.append(target.node_id)
        others = [m for m in self._roster.present() if m is not target and m.state == "alive"]
        helpers = self._rng.sample(others, min(len(others), self._timing.helpers_count))
        probe.helpers_count = len(helpers)
        request = IndirectPing(number, target.node_id, target.incarnation, target.address)
        for helper in helpers:
            self._send(helper.address, request)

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
                self._request_page(address, now_ns)
            else:
                del self._pulls[address]

    def _request_page(self, address: Address, now_ns: int) -> None:
        """Request the next page of a peer's member list, attaching our records of both nodes."""
        pull = self._pulls[address]
        pull.tries_count -= 1
        pull.end_ns = now_ns + self._health.stretched(self._timing.probe_timeout_ns)
        there = [member for member in self._roster.others() if member.address == address]
        first = [self._roster.update_of(member) for member in (self.me, *there)]
        self._send(address, PageRequest(pull.after), first)

    def _contact_absent_nodes(self, now_ns: int) -> None:
        """Contact one absent seed or dead member; while this node has no peers, all seeds too."""
        present = self._roster.present()
        missing = [
            address
            for address, node_id in self._node_id_by_seed.items()
            if not self._roster.is_present_at(address)
            and not ((seed := self._roster.get(node_id)) and seed.is_present)
        ]
        dead = [member.address for member in self._roster.dead()]
        if not present:
            wanted = [*missing, *self._sample_one_address(dead)]
            wait_ns = min(self._timing.rejoin_interval_ns, _FIRST_RETRY_NS << self._tries_count)
            self._tries_count = min(self._tries_count + 1, 32)
        else:
            wanted = self._sample_one_address([*missing, *dead])
            wait_ns = self._timing.rejoin_interval_ns
            self._tries_count = 0
            if not wanted:
                # Check again with the next probe, instead of waking up for it.
                probe_wait_ns = self._probe_ns - now_ns
                wait_ns = probe_wait_ns if self._is_quiet else min(wait_ns, probe_wait_ns)
        self._rejoin_ns = now_ns + wait_ns
        for address in wanted:
            self.pull(address, now_ns, tries_count=1)

    def _sample_one_address(self, addresses: list[Address]) -> list[Address]:
        return [self._rng.choice(addresses)] if addresses else []

    def _exchange(self, now_ns: int) -> None:
        self._exchange_ns = now_ns + self._timing.exchange_interval_ns
        self._roster.forget_old(now_ns)
        present = self._roster.present()
        if present:
            self._effects.exchanges.append(self._rng.choice(present))

    def _broadcast(self, now_ns: int) -> None:
        self._broadcast_ns = now_ns + self._timing.broadcast_interval_ns
        if not self._roster.broadcasts and self._roster.next_end_ns() is None:
            return
        present = self._roster.present()
        chance = GOSSIP_CONFIRMERS_COUNT / max(1, len(present))
        for member in present:
            # Notify a suspect directly and repeatedly, so that it can refute despite packet loss.
            if member.state == "suspect" and self._rng.random() < chance:
                self._send(member.address, Broadcast(), self._updates_to_refute(member.node_id))
        for member in self._rng.sample(present, min(len(present), self._timing.fanout_count)):
            if len(self._roster.broadcasts):
                self._send(member.address, Broadcast())

    # --- Sending ---

    def _updates_to_refute(self, node_id: str) -> list[Update]:
        """Return a member's record if it is not alive, so that the member can refute it."""
        known = self._roster.get(node_id)
        if known is None or known.state == "alive":
            return []
        return [self._roster.update_of(known)]

    def _send(self, address: Address, message: Message, first: Sequence[Update] = ()) -> int:
        """Queue ``message`` with as many of the ``first`` updates as fit, and return that number.

        If the receiver is a member, queued broadcasts fill the remaining space.
        """
        if not first and not self._roster.broadcasts:
            bare = Datagram(self.me.node_id, self.cluster_id, message)
            self._effects.datagrams.append((address, bare))
            return 0
        free_bytes = update_capacity(message, self.me.node_id, self.cluster_id)
        updates: list[Update] = []
        for update in first:
            size = size_of(update)
            if size > free_bytes:
                break
            free_bytes -= size
            updates.append(update)
        firsts_count = len(updates)
        if self._roster.is_present_at(address):
            updates += self._roster.broadcasts.take(free_bytes, len(self._roster.present()) + 1)
        datagram = Datagram(self.me.node_id, self.cluster_id, message, tuple(updates))
        self._effects.datagrams.append((address, datagram))
        return firsts_count
