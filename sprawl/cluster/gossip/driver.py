"""Run the ``Swim`` state machine on UDP sockets and timers.

Every datagram is authenticated before it is processed. Without a cluster secret, only datagrams
from this host are accepted. Nothing here blocks the event loop or runs after ``stop``.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Final

from sprawl.cluster.addresses import parse_address
from sprawl.cluster.gossip.member import Address, Member
from sprawl.cluster.gossip.messages import Update, decoded_state, encoded_state, is_host
from sprawl.cluster.gossip.rejection_log import REJECTED, REJECTED_BY, RejectionLog
from sprawl.cluster.gossip.seal import (
    Boot,
    Drop,
    Opener,
    Reason,
    Sealer,
    boot_of,
    check_header,
    encode_rejection,
)
from sprawl.cluster.gossip.swim import Effects, Swim
from sprawl.cluster.gossip.timing import LAN, LOCAL, GossipTiming
from sprawl.cluster.links import Identity, Links, PeerTrust
from sprawl.cluster.links.handlers import Spawn
from sprawl.errors import SprawlError
from sprawl.limits import (
    GOSSIP_DATAGRAM_BYTES_MAX,
    GOSSIP_META_BYTES_MAX,
    GOSSIP_READS_MAX,
    GOSSIP_REJECTIONS_PER_S_MAX,
    GOSSIP_SEEDS_MAX,
    LINK_HEARTBEAT_S,
)
from sprawl.rpc.channels import Channel
from sprawl.security import KeyRing
from sprawl.system.clock import SECOND_NS, Clock, until_next_tick

_EXCHANGE_TIMEOUT_S: Final = 2.0
_RESOLVE_ALONE_S: Final = 1.0
# Added to delays, because a timer that fires early costs a second wake-up.
_TIMER_RESOLUTION_NS: Final = 2_000_000
_RESOLVE_S: Final = 30.0


class Gossip:
    """One node's gossip endpoint. Call ``start`` on the event loop.

    Args:
        sockets: Bound, non-blocking UDP sockets. The caller keeps ownership.
        identity: The node id, boot counter and address announced to peers, and the cluster id.
        on_change: Receives each member whose state, address or metadata changed.
        links: Exchanges full state with peers. Without it, the exchange uses datagrams.
        timing: Defaults to ``LOCAL`` while all members are on this host, and ``LAN`` otherwise.
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        identity: Identity,
        trust: PeerTrust,
        *,
        clock: Clock,
        rng: Random,
        spawn: Spawn,
        on_change: Callable[[Member], None],
        links: Links | None = None,
        timing: GossipTiming | None = None,
    ) -> None:
        node_id, advertise, keys = identity.node_id, identity.address, trust.ring
        if not is_host(advertise[0]):
            raise ValueError(f"{advertise[0]!r} is not the IP address of a host")
        self.counts: Final[Counter[str]] = Counter()
        """Counts of datagrams sent, received, unsent and dropped (by cause)."""
        self._sockets: Final = {sock.family: sock for sock in sockets}
        self._clock: Final = clock
        self._spawn: Final = spawn
        self._on_change: Final = on_change
        self._links: Final = links
        self._seeds: tuple[str, ...] = ()
        self._is_insecure: Final = trust.is_insecure
        self._keys = keys
        self._local_addresses: Final = trust.local_addresses
        self._rejection_log: Final = RejectionLog()
        boot = Boot(identity.boot, clock.now_ns())
        self._sealer: Final = Sealer(keys, node_id, boot)
        self._opener: Final = Opener(keys, (lambda _: None) if links is None else links.boot)
        self._swim: Final = Swim(
            Member(node_id, 0, "alive", advertise, b""),
            cluster_id=identity.cluster_id,
            timing=timing or LAN,
            rng=rng,
            now_ns=clock.monotonic_ns(),
            has_heartbeats=links is not None,
        )
        self._has_fixed_timing: Final = timing is not None
        self._rejection_window = (0, 0)
        self._timer_deadline_ns: int | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._has_left: asyncio.Event = asyncio.Event()
        self._is_running = False

    @property
    def me(self) -> Member:
        """The member record that this node announces."""
        return self._swim.me

    @property
    def seeds(self) -> dict[Address, str]:
        """Maps each seed address to the id of the node that responded there, or to ""."""
        return self._swim.seeds

    def members(self) -> tuple[Member, ...]:
        """Return all members sorted by id, including this node and those dead for under a day."""
        return self._swim.members()

    def counters(self) -> dict[str, int]:
        """Return all gossip counters and the local health score (0 is healthy)."""
        counted = self.counts + self._swim.counts
        return {**counted, "health_score": self._swim.health_score}

    def start(self, seeds: Sequence[str] = ()) -> None:
        """Start reading the sockets and resolving the ``seeds``."""
        if len(seeds) > GOSSIP_SEEDS_MAX:
            raise ValueError(f"{len(seeds)} seeds exceed gossip_seeds_max {GOSSIP_SEEDS_MAX}")
        self._seeds = tuple(seeds)
        self._is_running = True
        # Probe in the same wake-up as the link heartbeats.
        delay_ns = round(until_next_tick(LINK_HEARTBEAT_S) * SECOND_NS) - _TIMER_RESOLUTION_NS
        self._swim.probe_phase_ns = self._clock.monotonic_ns() + delay_ns
        loop = asyncio.get_running_loop()
        for sock in self._sockets.values():
            loop.add_reader(sock.fileno(), self._read, sock)
        if self._seeds:
            self._spawn("gossip.seeds", self._resolve_seeds())
        self._execute_effects()

    def stop(self) -> None:
        """Stop sending and receiving. Without a prior ``leave``, peers see this as a failure."""
        self._is_running = False
        loop = asyncio.get_running_loop()
        for sock in self._sockets.values():
            loop.remove_reader(sock.fileno())
        if self._timer is not None:
            self._timer.cancel()

    async def leave(self, timeout_s: float = 1.0) -> bool:
        """Announce a graceful leave. Return True if the broadcast finished within the timeout."""
        self._swim.leave()
        self._execute_effects()
        try:
            async with asyncio.timeout(timeout_s):
                await self._has_left.wait()
        except TimeoutError:
            return False
        return True

    def set_meta(self, meta: bytes) -> None:
        """Announce new metadata. Raises ValueError above ``gossip_meta_bytes_max``."""
        _check_meta(meta)
        self._swim.set_meta(meta)
        self._schedule_tick()

    def set_keys(self, keys: KeyRing) -> None:
        """Switch to a new key ring without interrupting gossip."""
        self._keys = keys
        self._sealer.set_keys(keys)
        self._opener.set_keys(keys)

    def suspect(self, members: Iterable[tuple[str, Address]]) -> None:
        """Add the (node id, address) pairs that gossip does not know yet as suspected members.

        Each is declared dead unless it refutes the suspicion in time.
        """
        me = self.me.node_id
        known = {member.node_id for member in self.members()}
        found = [
            Update(Member(node_id, 0, "suspect", address), (me,))
            for node_id, address in members
            if node_id not in known
        ]
        self._swim.merge(found, me, self._clock.monotonic_ns())
        self._execute_effects()

    def accuse(self, node_id: str) -> None:
        """Suspect a member whose link is silent. It is declared dead unless it refutes that."""
        self._swim.accuse(node_id, self._clock.monotonic_ns())
        self._execute_effects()

    def handle_exchange(self, node_id: str, body: bytes) -> bytes:
        """Serve a full-state exchange: merge the peer's state and return this node's."""
        self._merge_state(node_id, body)
        return encoded_state(self._swim.cluster_id, self._swim.updates())

    # --- Receiving ---

    def _read(self, sock: socket.socket) -> None:
        """Process a bounded number of pending datagrams, so that other tasks are not starved."""
        for _ in range(GOSSIP_READS_MAX):
            try:
                data, source = sock.recvfrom(GOSSIP_DATAGRAM_BYTES_MAX + 1)
            except BlockingIOError:
                return
            except OSError:
                # This is an ICMP error for a datagram sent earlier.
                self.counts["unreachable"] += 1
                continue
            self.counts["received"] += 1
            self._receive(data, (str(source[0]).partition("%")[0], int(source[1])))

    def _receive(self, data: bytes, source: Address) -> None:
        now_ns = self._clock.monotonic_ns()
        reason = self._sealer.decode_rejection(data)
        if reason is not None:
            self.counts["refused_by_others"] += 1
            self._rejection_log.warn(REJECTED_BY[reason], source, now_ns)
            return
        # Check the source before decrypting: without a secret, the key is public.
        drop = check_header(data)
        if drop is None and not self._is_allowed_source(source, now_ns):
            self._reject(data, source, Reason.NO_SECRET)
            return
        opened = drop or self._opener.open(data, now_ns)
        if isinstance(opened, Drop):
            self.counts[opened] += 1
            if opened is Drop.FORGED:
                self._reject(data, source, Reason.OTHER_SECRET)
            elif opened is Drop.VERSION:
                self._rejection_log.warn(_OTHER_VERSION, source, now_ns)
            elif opened in (Drop.MALFORMED, Drop.OVERSIZED):
                self._rejection_log.warn(_NO_GOSSIP, source, now_ns)
            return
        if opened.sender == self.me.node_id and boot_of(data) != self._sealer.boot:
            self._reject(data, source, Reason.SAME_ID)
            return
        self._swim.receive(opened, source, now_ns)
        effects = self._swim.take()
        if effects.foreign:
            self._reject(data, source, Reason.OTHER_CLUSTER)
        self._execute_effects(effects)

    def _is_allowed_source(self, source: Address, now_ns: int) -> bool:
        is_open = self._keys.is_secret or self._is_insecure
        return is_open or self._local_addresses.has(source[0], now_ns)

    def _reject(self, data: bytes, source: Address, reason: Reason) -> None:
        """Log why a datagram is rejected and notify its sender, both rate-limited."""
        now_ns = self._clock.monotonic_ns()
        self.counts[f"refused_{reason.name.lower()}"] += 1
        self._rejection_log.warn(REJECTED[reason], source, now_ns)
        second, count = self._rejection_window
        if second != now_ns // SECOND_NS:
            second, count = now_ns // SECOND_NS, 0
        self._rejection_window = second, count + 1
        if count < GOSSIP_REJECTIONS_PER_S_MAX:
            self._write(encode_rejection(data, reason), source)

    # --- Sending ---

    def _tick(self) -> None:
        self._timer_deadline_ns = None
        self._swim.tick(self._clock.monotonic_ns())
        self._execute_effects()

    def _execute_effects(self, effects: Effects | None = None) -> None:
        """Execute the SWIM state machine's pending effects and schedule its next tick."""
        effects = effects or self._swim.take()
        if not self._is_running:
            return
        for address, datagram in effects.datagrams:
            self._write(self._sealer.seal(datagram), address)
        now_ns = self._clock.monotonic_ns()
        for address in effects.duplicate_ids:
            self._rejection_log.warn(REJECTED[Reason.SAME_ID], address, now_ns)
        if self._swim.has_left:
            self._has_left.set()
        for member in effects.exchanges:
            self._exchange_members(member, now_ns)
        if self._links is not None:
            for node_id in effects.unacked:
                self._links.probe(node_id)
        if effects.changes and not self._has_fixed_timing:
            self._choose_timing(now_ns)
        # Set the timer first, so that gossip continues even if a callback raises.
        self._schedule_tick()
        for member in effects.changes:
            self._on_change(member)

    def _choose_timing(self, now_ns: int) -> None:
        present = (member for member in self._swim.members() if member.is_present)
        is_local = all(self._local_addresses.has(member.address[0], now_ns) for member in present)
        self._swim.timing = LOCAL if is_local else LAN

    def _schedule_tick(self) -> None:
        """Schedule a tick for the state machine's next deadline."""
        deadline_ns = self._swim.deadline_ns
        if not self._is_running or deadline_ns == self._timer_deadline_ns:
            return
        if self._timer is not None:
            self._timer.cancel()
        wait_ns = max(0, deadline_ns - self._clock.monotonic_ns() + _TIMER_RESOLUTION_NS)
        self._timer = asyncio.get_running_loop().call_later(wait_ns / SECOND_NS, self._tick)
        self._timer_deadline_ns = deadline_ns

    def _write(self, data: bytes, address: Address) -> None:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        sock = self._sockets.get(family)
        if sock is None:
            self.counts["unsent"] += 1
            return
        try:
            sock.sendto(data, address)
        except OSError:
            # Treat a missing route or a full buffer as packet loss, which probes detect.
            self.counts["unsent"] += 1
        else:
            self.counts["sent"] += 1

    # --- Full-state exchange and seeds ---

    def _exchange_members(self, member: Member, now_ns: int) -> None:
        if self._links is None:
            self._swim.pull(member.address, now_ns)
        else:
            self._spawn("gossip.exchange", self._exchange_by_link(self._links, member))

    async def _exchange_by_link(self, links: Links, member: Member) -> None:
        state = encoded_state(self._swim.cluster_id, self._swim.updates())
        try:
            response = await links.call(
                member.node_id, Channel.PUSH_PULL, state, _EXCHANGE_TIMEOUT_S
            )
        except SprawlError:
            self.counts["exchanges_without_link"] += 1
            self._swim.pull(member.address, self._clock.monotonic_ns())
        else:
            self._merge_state(member.node_id, response)
        self._execute_effects()

    def _merge_state(self, node_id: str, body: bytes) -> None:
        state = decoded_state(node_id, body)
        if state is None or not self._swim.is_ours(state.cluster_id):
            self.counts["states_refused"] += 1
            return
        self._swim.merge(state.updates, node_id, self._clock.monotonic_ns())
        self._schedule_tick()

    async def _resolve_seeds(self) -> None:
        """Re-resolve the seeds' host names periodically, and warn if no seed responds."""
        while self._is_running:
            found: dict[Address, None] = {}
            for seed in self._seeds:
                found.update(dict.fromkeys(await self._resolve(seed)))
            self._swim.set_seeds(found)
            self._schedule_tick()
            await asyncio.sleep(_RESOLVE_ALONE_S if self._swim.is_alone else _RESOLVE_S)
            if self._swim.is_alone:
                for address in self._missing_seeds():
                    self._rejection_log.warn(_NO_RESPONSE, address, self._clock.monotonic_ns())

    def _missing_seeds(self) -> list[Address]:
        """Return the seeds other than this node and those that left gracefully."""
        gone = {member.node_id for member in self.members() if member.state == "left"}
        excluded = {self.me.node_id, *gone}
        return [
            address
            for address, node_id in self.seeds.items()
            if address != self.me.address and node_id not in excluded
        ]

    async def _resolve(self, seed: str) -> list[Address]:
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(*parse_address(seed), type=socket.SOCK_DGRAM)
        except OSError, UnicodeError:
            self._rejection_log.warn(_NO_ADDRESS, seed, self._clock.monotonic_ns())
            return []
        return [
            (str(address[0]), int(address[1]))
            for family, _, _, _, address in found
            if family in self._sockets
        ]


_OTHER_VERSION: Final = (
    "node at %s rejected: unsupported gossip version; run neighbouring versions only"
)
_NO_GOSSIP: Final = "%s sends non-gossip datagrams to the cluster port; they are dropped"
_NO_RESPONSE: Final = "seed %s does not respond; retrying every second"
_NO_ADDRESS: Final = "seed %s cannot be resolved; retrying every second"


def _check_meta(meta: bytes) -> None:
    if len(meta) > GOSSIP_META_BYTES_MAX:
        raise ValueError(
            f"metadata of {len(meta)} bytes exceeds gossip_meta_bytes_max {GOSSIP_META_BYTES_MAX}"
        )
