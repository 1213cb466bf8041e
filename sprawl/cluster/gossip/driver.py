"""Gossip on real sockets: performs what ``Swim`` decides.

In: bound UDP sockets, a key ring, seeds by name. Out: members, each change of them, counters. Invariants: every
datagram is opened before anything is done about it; without a secret only this host's addresses are heard;
nothing here blocks the loop, and nothing runs after ``stop``. Source: docs/design/gossip.md.
"""

import asyncio
import itertools
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from random import Random
from typing import Any, Final

from sprawl.clock import SECOND_NS, Clock
from sprawl.cluster.gossip.member import Address, Member
from sprawl.cluster.gossip.messages import Report, Update, decoded_state, encoded_state, is_host
from sprawl.cluster.gossip.rejection_log import REFUSED, REFUSES, Complaints
from sprawl.cluster.gossip.seal import (
    Boot,
    Drop,
    Opener,
    Reason,
    Sealer,
    boot_of,
    fault_of,
    refusal,
)
from sprawl.cluster.gossip.swim import Effects, Swim
from sprawl.cluster.gossip.timing import LAN, LOCAL, Pace
from sprawl.errors import SprawlError
from sprawl.limits import (
    GOSSIP_DATAGRAM_BYTES_MAX,
    GOSSIP_META_BYTES_MAX,
    GOSSIP_READS_MAX,
    GOSSIP_REFUSALS_PER_S_MAX,
    GOSSIP_REPORT_BYTES_MAX,
    GOSSIP_SEEDS_MAX,
)
from sprawl.security import Here, KeyRing

Spawn = Callable[[str, Coroutine[Any, Any, None]], object]
Call = Callable[[str, bytes], Awaitable[bytes]]
"""Sends a whole state to a node over a link and gives its own; SprawlError when there is no link."""

_LOOK_UP_S: Final = 1.0
_LOOK_UP_AGAIN_S: Final = 30.0


class Gossip:
    """This node among the others; constructed anywhere, started on the loop.

    ``sockets`` are bound, non-blocking, and stay the caller's. ``advertise`` is the IP address and port that others
    are told; ``boot_counter`` that of the data directory; ``cluster_id`` empty while the node has none.
    ``on_change`` hears of each member whose state, address or metadata is another now; ``on_cluster_id`` of the
    first cluster that a node without one meets. Without a ``pace`` it is that of one machine as long as all members
    are on it. ``spawn`` starts a task; ``call``, where there are links, carries
    whole states, and ``linked_boot`` says with which boot counter a node has one.
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        *,
        node_id: str,
        advertise: Address,
        boot_counter: int,
        keys: KeyRing,
        clock: Clock,
        rng: Random,
        spawn: Spawn,
        on_change: Callable[[Member], None],
        on_cluster_id: Callable[[str], None] = lambda _: None,
        seeds: Sequence[str] = (),
        cluster_id: str = "",
        meta: bytes = b"",
        pace: Pace | None = None,
        is_insecure: bool = False,
        here: Here | None = None,
        call: Call | None = None,
        linked_boot: Callable[[str], int | None] = lambda _: None,
    ) -> None:
        if not is_host(advertise[0]):
            raise ValueError(f"{advertise[0]!r} is not the IP address of a host")
        if len(seeds) > GOSSIP_SEEDS_MAX:
            raise ValueError(f"{len(seeds)} seeds exceed gossip_seeds_max {GOSSIP_SEEDS_MAX}")
        _check_meta(meta)
        self.counts: Final[Counter[str]] = Counter()
        """Datagrams: sent, received, unsent, dropped by cause."""
        self._sockets: Final = {held.family: held for held in sockets}
        self._clock: Final = clock
        self._spawn: Final = spawn
        self._on_change: Final = on_change
        self._on_cluster_id: Final = on_cluster_id
        self._call: Final = call
        self._seeds: Final = tuple(seeds)
        self._is_insecure: Final = is_insecure
        self._keys = keys
        self._here: Final = here or Here()
        self._complaints: Final = Complaints()
        boot = Boot(boot_counter, clock.now_ns())
        self._sealer: Final = Sealer(keys, node_id, boot)
        self._opener: Final = Opener(keys, linked_boot)
        self._swim: Final = Swim(
            Member(node_id, 0, "alive", advertise, meta),
            cluster_id=cluster_id,
            pace=pace or LAN,
            rng=rng,
            now_ns=clock.monotonic_ns(),
        )
        self._has_pace: Final = pace is not None
        self._report_numbers: Final = itertools.count()
        self._refused_s = (0, 0)
        self._timer: asyncio.TimerHandle | None = None
        self._has_left: asyncio.Event = asyncio.Event()
        self._is_running = False

    @property
    def me(self) -> Member:
        """This node, as others are told."""
        return self._swim.me

    @property
    def cluster_id(self) -> str:
        """The cluster that this node was given, or else the first that it heard of; empty: none yet."""
        return self._swim.cluster_id

    @property
    def seeds(self) -> dict[Address, str]:
        """The addresses of the seeds with the id of the node that answered there, or nothing."""
        return self._swim.seeds

    def members(self) -> tuple[Member, ...]:
        """All members in the order of their ids, this node among them, dead ones for a day."""
        return self._swim.members()

    def counters(self) -> dict[str, int]:
        """All counters of gossip by name, and how slow this node takes itself for (0 is sound)."""
        counted = self.counts + self._swim.counts
        return {**counted, "health_score": self._swim.health_score}

    def start(self) -> None:
        """Listens, and looks for the seeds; on the running loop."""
        self._is_running = True
        loop = asyncio.get_running_loop()
        for held in self._sockets.values():
            loop.add_reader(held.fileno(), self._read, held)
        if self._seeds:
            self._spawn("gossip.seeds", self._look_up_seeds())
        self._perform()

    def stop(self) -> None:
        """Says nothing more and hears nothing; the others find out, unless ``leave`` came before."""
        self._is_running = False
        loop = asyncio.get_running_loop()
        for held in self._sockets.values():
            loop.remove_reader(held.fileno())
        if self._timer is not None:
            self._timer.cancel()

    async def leave(self, timeout_s: float = 1.0) -> bool:
        """Tells the others that this node goes; whether it was said often enough in time."""
        self._swim.leave()
        self._perform()
        try:
            async with asyncio.timeout(timeout_s):
                await self._has_left.wait()
        except TimeoutError:
            return False
        return True

    def set_meta(self, meta: bytes) -> None:
        """Tells the others something else of this node; ValueError above ``gossip_meta_bytes_max``."""
        _check_meta(meta)
        self._swim.set_meta(meta)
        self._arm()

    def report(self, body: bytes) -> None:
        """Tells the others how this node is now, once; ValueError above ``gossip_report_bytes_max``."""
        if len(body) > GOSSIP_REPORT_BYTES_MAX:
            raise ValueError(
                f"a report of {len(body)} bytes exceeds gossip_report_bytes_max {GOSSIP_REPORT_BYTES_MAX}"
            )
        boot_counter, number = self._sealer.boot.counter, next(self._report_numbers)
        self._swim.report(Report(self.me.node_id, boot_counter, number, body))
        self._perform()

    def reports(self) -> dict[str, bytes]:
        """The newest report of each other member that has made one within ``gossip_report_s``."""
        return self._swim.reports(self._clock.monotonic_ns())

    def set_keys(self, keys: KeyRing) -> None:
        """Goes on with another key ring, without a gap."""
        self._keys = keys
        self._sealer.set_keys(keys)
        self._opener.set_keys(keys)

    def set_cluster_id(self, cluster_id: str) -> None:
        """This node has become one of that cluster."""
        self._swim.cluster_id = cluster_id

    def suspect(self, members: Iterable[tuple[str, Address]]) -> None:
        """These belong to the cluster: those of whom nothing was heard yet are suspected, and can refute as any other."""
        me = self.me.node_id
        known = {member.node_id for member in self.members()}
        found = [
            Update(Member(node_id, 0, "suspect", address), (me,))
            for node_id, address in members
            if node_id not in known
        ]
        self._swim.merge(found, me, self._clock.monotonic_ns())
        self._perform()

    def forget(self, node_id: str) -> None:
        """Knows a member that is dead or has left no more, and no longer tries to reach it."""
        self._swim.forget(node_id)

    def answer_state(self, node_id: str, body: bytes) -> bytes:
        """The other end of ``call``: takes the state of ``node_id`` and gives that of this node."""
        self._take_state(node_id, body)
        return encoded_state(self._swim.cluster_id, self._swim.updates())

    # --- What comes in. ---

    def _read(self, held: socket.socket) -> None:
        """Takes what has arrived, up to a bound; the rest has its turn after others."""
        for _ in range(GOSSIP_READS_MAX):
            try:
                data, source = held.recvfrom(GOSSIP_DATAGRAM_BYTES_MAX + 1)
            except BlockingIOError:
                return
            except OSError:
                # What an earlier datagram met on its way is told here.
                self.counts["unreachable"] += 1
                continue
            self.counts["received"] += 1
            self._receive(data, (str(source[0]).partition("%")[0], int(source[1])))

    def _receive(self, data: bytes, source: Address) -> None:
        now_ns = self._clock.monotonic_ns()
        reason = self._sealer.refused(data)
        if reason is not None:
            self.counts["refused_by_others"] += 1
            self._complaints.say(REFUSES[reason], source, now_ns)
            return
        # Before a key is tried: without a secret everybody has it.
        drop = fault_of(data)
        if drop is None and not self._may_speak(source, now_ns):
            self._refuse(data, source, Reason.NO_SECRET)
            return
        opened = drop or self._opener.open(data, now_ns)
        if isinstance(opened, Drop):
            self.counts[opened] += 1
            if opened is Drop.FORGED:
                self._refuse(data, source, Reason.OTHER_SECRET)
            elif opened is Drop.VERSION:
                self._complaints.say(_OTHER_VERSION, source, now_ns)
            elif opened in (Drop.MALFORMED, Drop.OVERSIZED):
                self._complaints.say(_NO_GOSSIP, source, now_ns)
            return
        if opened.sender == self.me.node_id and boot_of(data) != self._sealer.boot:
            self._refuse(data, source, Reason.SAME_ID)
            return
        self._swim.receive(opened, source, now_ns)
        effects = self._swim.take()
        if effects.foreign:
            self._refuse(data, source, Reason.OTHER_CLUSTER)
        self._perform(effects)

    def _may_speak(self, source: Address, now_ns: int) -> bool:
        is_open = self._keys.is_secret or self._is_insecure
        return is_open or self._here.has(source[0], now_ns)

    def _refuse(self, data: bytes, source: Address, reason: Reason) -> None:
        """Says why, here and there."""
        now_ns = self._clock.monotonic_ns()
        self.counts[f"refused_{reason.name.lower()}"] += 1
        self._complaints.say(REFUSED[reason], source, now_ns)
        second, count = self._refused_s
        if second != now_ns // SECOND_NS:
            second, count = now_ns // SECOND_NS, 0
        self._refused_s = second, count + 1
        if count < GOSSIP_REFUSALS_PER_S_MAX:
            self._write(refusal(data, reason), source)

    # --- What goes out. ---

    def _tick(self) -> None:
        self._swim.tick(self._clock.monotonic_ns())
        self._perform()

    def _perform(self, effects: Effects | None = None) -> None:
        effects = effects or self._swim.take()
        if not self._is_running:
            return
        for address, datagram in effects.datagrams:
            self._write(self._sealer.seal(datagram), address)
        now_ns = self._clock.monotonic_ns()
        for address in effects.twins:
            self._complaints.say(REFUSED[Reason.SAME_ID], address, now_ns)
        if self._swim.has_left:
            self._has_left.set()
        for member in effects.exchanges:
            self._exchange(member, now_ns)
        if effects.changes and not self._has_pace:
            self._choose_pace(now_ns)
        # Before others are told: whatever they do, gossip goes on.
        self._arm()
        if effects.cluster_id:
            self._on_cluster_id(effects.cluster_id)
        for member in effects.changes:
            self._on_change(member)

    def _choose_pace(self, now_ns: int) -> None:
        present = (member for member in self._swim.members() if member.is_present)
        is_local = all(self._here.has(member.address[0], now_ns) for member in present)
        self._swim.pace = LOCAL if is_local else LAN

    def _arm(self) -> None:
        """Wakes up when the core has something to do."""
        if self._timer is not None:
            self._timer.cancel()
        if self._is_running:
            wait_ns = max(0, self._swim.deadline_ns - self._clock.monotonic_ns())
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(wait_ns / SECOND_NS, self._tick)

    def _write(self, data: bytes, address: Address) -> None:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        held = self._sockets.get(family)
        if held is None:
            self.counts["unsent"] += 1
            return
        try:
            held.sendto(data, address)
        except OSError:
            # No route, or no room: as good as lost on the way, and probes find out.
            self.counts["unsent"] += 1
        else:
            self.counts["sent"] += 1

    # --- Whole states, and seeds. ---

    def _exchange(self, member: Member, now_ns: int) -> None:
        if self._call is None:
            self._swim.pull(member.address, now_ns)
        else:
            self._spawn("gossip.exchange", self._exchange_by_link(self._call, member))

    async def _exchange_by_link(self, call: Call, member: Member) -> None:
        state = encoded_state(self._swim.cluster_id, self._swim.updates())
        try:
            answer = await call(member.node_id, state)
        except SprawlError:
            self.counts["exchanges_without_link"] += 1
            self._swim.pull(member.address, self._clock.monotonic_ns())
        else:
            self._take_state(member.node_id, answer)
        self._perform()

    def _take_state(self, node_id: str, body: bytes) -> None:
        state = decoded_state(node_id, body)
        if state is None or not self._swim.is_ours(state.cluster_id):
            self.counts["states_refused"] += 1
            return
        self._swim.merge(state.updates, node_id, self._clock.monotonic_ns())
        self._arm()

    async def _look_up_seeds(self) -> None:
        """Keeps the addresses of the seeds as their names have them."""
        while self._is_running:
            found: dict[Address, None] = {}
            for seed in self._seeds:
                found.update(dict.fromkeys(await self._look_up(seed)))
            self._swim.set_seeds(found)
            self._arm()
            await asyncio.sleep(_LOOK_UP_S if self._swim.is_alone else _LOOK_UP_AGAIN_S)
            if self._swim.is_alone:
                for address in self._missing_seeds():
                    self._complaints.say(_NO_ANSWER, address, self._clock.monotonic_ns())

    def _missing_seeds(self) -> list[Address]:
        """The seeds that are neither this node nor one that went in order."""
        gone = {member.node_id for member in self.members() if member.state == "left"}
        unmissed = {self.me.node_id, *gone}
        return [
            address
            for address, node_id in self.seeds.items()
            if address != self.me.address and node_id not in unmissed
        ]

    async def _look_up(self, seed: str) -> list[Address]:
        host, _, port = seed.rpartition(":")
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(
                host.removeprefix("[").removesuffix("]"), int(port), type=socket.SOCK_DGRAM
            )
        except (OSError, UnicodeError):
            self._complaints.say(_NO_ADDRESS, seed, self._clock.monotonic_ns())
            return []
        return [
            (str(address[0]), int(address[1]))
            for family, _, _, _, address in found
            if family in self._sockets
        ]


_OTHER_VERSION: Final = (
    "node at %s refused: its gossip has another version; run neighbouring versions only"
)
_NO_GOSSIP: Final = "%s sends datagrams that are no gossip to the cluster port; they are dropped"
_NO_ANSWER: Final = "seed %s does not answer; it is asked again every second"
_NO_ADDRESS: Final = "seed %s has no address; it is looked up again every second"


def _check_meta(meta: bytes) -> None:
    if len(meta) > GOSSIP_META_BYTES_MAX:
        raise ValueError(
            f"metadata of {len(meta)} bytes exceeds gossip_meta_bytes_max {GOSSIP_META_BYTES_MAX}"
        )
