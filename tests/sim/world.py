"""A whole cluster in one process, on a virtual clock, from a seed: nodes, clients, and what befalls them.

In: a seed. Out: ``Result``, with a hash that the same seed gives again. Invariants: those of ``oracle`` after each step; once all is
healed, everybody has the same, everything that was answered is there once and where it was said to be, and what is left open gets
its answer. Source: docs/guarantees.md (its page on the simulation).
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache, partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from sprawl import limits
from sprawl._native import slot_of, topic_id_parse
from sprawl.clock import SECOND_NS
from sprawl.cluster.control import consensus
from sprawl.cluster.control.commands import (
    FEATURE_QUORUM,
    SECRET_BYTES,
    Found,
    Join,
    Leave,
    SetFeatureLevel,
    SigningKey,
)
from sprawl.cluster.control.engine import Timing
from sprawl.cluster.control.state_machine import Outcome
from sprawl.cluster.gossip import GossipTiming
from sprawl.log.cloud import mover
from tests.sim import cloud, consumers, load, slots
from tests.sim.cloud import Bucket, Shelf
from tests.sim.consumers import Consumers
from tests.sim.disk import Disk
from tests.sim.host import Host, Waiting, member_of
from tests.sim.net import Net
from tests.sim.oracle import Oracle
from tests.unit.cluster.gossip.network import MS

TOPICS_COUNT: Final = 6
# Messages of a run, over how long, and when all faults are over.
PUBLISHES_COUNT: Final = 300
PUBLISHES_S: Final = 22
# By then something grave has happened, while publishes still come.
GRAVE_S: Final = 20
END_S: Final = 30
# Longer than this nothing may take once everybody can speak again.
HEALED_S: Final = 40
# Then all has moved to the cloud.
MOVED_S: Final = 60
_DEDUP_WINDOW_S: Final = 600
_EPOCH_NS: Final = 1_700_000_000 * SECOND_NS
# Slower than the product: who notices a second later that somebody is gone has as much to get wrong, at a third of the cost.
PACE: Final = GossipTiming(
    probe_interval_ns=7 * SECOND_NS // 4,
    broadcast_interval_ns=SECOND_NS // 2,
    rejoin_interval_ns=4 * SECOND_NS,
)
TIMING: Final = Timing(election_min_s=1.8, election_max_s=2.8, heartbeat_s=0.59, fallback_s=2.8)


# Who is in one, one of them for each life: four nodes cost three quarters as much again, and five three times as much.
clusters = [*27 * ["abc"], *4 * ["abcd"], "abcde"]
PAIR: Final = "ab"


@dataclass(slots=True, eq=False)
class Message:
    """What a client wants to publish, until it knows what became of it."""

    topic: str
    slot: int
    value: str
    key: str
    order_key: str = ""
    """Subscriptions give those of a topic that have the same one after one another."""
    offset: int | None = None
    """Where the answer says that it is."""
    may_be_stored: bool = False
    """Whether some try ended without an answer."""
    is_open: bool = False
    is_given_up: bool = False
    """Whether its client was told that it is not stored, and left it at that."""
    is_lost: bool = False
    """Whether it was answered at `quorum`, and most who had it lost their memory."""
    seen_epoch: int = 0
    """The newest epoch in which its slot had answered when it was published last."""

    def __str__(self) -> str:
        return f"message {self.value} of {self.topic}"


class Result(NamedTuple):
    """What came of a seed."""

    trace: str
    events: int
    publishes: int
    acks: int
    acks_elsewhere: int
    """Of nodes that are not the home."""
    acks_quorum: int
    """Before they were synced."""
    lost: int
    """Of these, after most who had them lost their memory."""
    unknown: int
    leader_changes: int
    deliveries: int
    settled: int
    """Messages of which a subscription has answered an ack."""
    faults: tuple[str, ...]
    virtual_s: float


@cache
def _topics() -> tuple[tuple[str, int], ...]:
    return tuple((name, slot_of(name, 0)) for name in slots.topics(TOPICS_COUNT))


class World(Net):
    """A cluster of ``names``, else of three nodes or some more, of which the last may come later; ``run`` is its life."""

    def __init__(self, seed: int, folder: Path, names: str = "") -> None:
        super().__init__(Random(seed), folder, PACE)
        self.now_ns = _EPOCH_NS
        self.shelves: Final[list[Shelf]] = []
        """All that there have been."""
        names = names or self.rng.choice(clusters)
        self.names: Final = tuple(names)
        self.awaited = set(names[3:]) if self.rng.random() < 0.5 else set()
        """Those of them that are no members yet, and will be."""
        self.removed: set[str] = set()
        self.gone: set[str] = set()
        """Those of them whose process has ended for good."""
        self.left_alone = ""
        """Who was told to go on without the other one of two."""
        self.stuck: set[str] = set()
        """Who says that it cannot lead."""
        self.timing: Final = TIMING
        self.bucket: Final = (
            Bucket(self.rng, lambda: self.now_ns) if self.rng.random() < cloud.share else None
        )
        """The object store of a life with a cloud tier."""
        self.moved_count = 0
        """Windows that have left a disk for it."""
        self.disks: Final = {name: self._new_disk(name) for name in names}
        self.oracle: Final = Oracle(self, slots.COUNT)
        self.messages: list[Message] = []
        self.consumers: Final = (
            Consumers(self, dict(_topics())) if seed % consumers.every == 0 else None
        )
        """Those of a life with subscriptions."""
        self.outcomes: Counter[str] = Counter()
        self.faults: list[str] = []
        # Whether a process has crashed or the network was cut: a fault that was planned may have found nobody.
        self._has_suffered = False
        # In every other life memory has all of it.
        self.window_bytes: Final = self.rng.choice((1 << 40, 2_000)) if not self.bucket else 2_000
        # In every fourth one each process has a time of its own.
        self.clock_s: Final = self.rng.choice((*9 * (0,), 2, 250, 86_400))
        """By how much the time of a process is off at most."""
        # In every fourth one each clock runs at a pace of its own.
        self._drifts: Final = Random(f"drift {seed}")
        self._drift_max: Final = self._drifts.choice((*6 * (0,), 0.001, 0.05))
        # In every eighth one memory has room for a part of it only.
        self.memory_bytes: Final = self.rng.choice((*7 * (16 << 20,), 16 << 10))
        # Soon enough for so short a life.
        mover.JANITOR_LATE_S, mover.CLOUD_RETRY_S_MAX = 5, 4  # type: ignore[attr-defined]
        # In every fifth one the agreement makes snapshots of itself, and sends them to who was away.
        consensus.CONTROL_JOURNAL_BYTES_COMPACT = self.rng.choice((*4 * (8 << 20,), 1_500))  # type: ignore[attr-defined]
        # In every other one who is away for some seconds is replaced.
        limits.REPLICA_GONE_TICKS = self.rng.choice((5, 360))  # type: ignore[misc]
        limits.REPLICA_STEP_TICKS = 3  # type: ignore[misc]
        # As long as in the product.
        limits.REPLICA_DOUBT_TICKS = 7  # type: ignore[misc]
        # While an orderly stop is looked at, moves to the cloud kill nobody.
        self._is_spared = False
        self.kills_count = 0
        """How many leaders end right after an answer at `quorum`."""
        limits.REPLICA_COME_TICKS = 3  # type: ignore[misc]
        limits.REPLICA_TORN_TICKS = 7  # type: ignore[misc]
        # A look takes longer than a new connection.
        limits.REPLICA_APART_TICKS = 1  # type: ignore[misc]
        limits.REPLICA_LOST_TICKS = 3  # type: ignore[misc]
        self._values = count(1)
        self._is_healing = False

    def _new_disk(self, name: str) -> Disk:
        disk = Disk(slots.COUNT)
        if self.bucket is not None:
            disk.shelf = Shelf(self.folder / f"{name}-shelf-{len(self.shelves) + 1}")
            self.shelves.append(disk.shelf)
        return disk

    @property
    def hosts(self) -> dict[str, Host]:
        return self.sides  # type: ignore[return-value]

    @staticmethod
    @cache
    def topic_id(text: str) -> int:
        number = topic_id_parse(text)
        assert number is not None
        return number

    # --- Time. ---

    def draw_drift(self) -> float:
        """By which share the clocks of a process that starts run too fast; below 0, too slow."""
        return self._drifts.uniform(-1, 1) * self._drift_max

    def play_until(self, is_met: Callable[[], bool], seconds: float) -> bool:
        """Whether the condition held in time; it is asked ten times a second."""
        end_ns = self.now_ns + round(seconds * SECOND_NS)
        while not is_met():
            if self.now_ns >= end_ns:
                return False
            self.play(0.1)
        return True

    def play(self, seconds: float) -> None:
        """What happens in so long a time."""
        events, end_ns = self._events, self.now_ns + round(seconds * SECOND_NS)
        next_event, events_count = heapq.heappop, 0
        while events and events[0][0] <= end_ns:
            self.now_ns, _, event = next_event(events)
            events_count += 1
            event()
        self.events_count += events_count
        self.now_ns = end_ns

    def later(self, seconds: float, call: Callable[..., object], *given: object) -> None:
        self._at(self.now_ns + round(seconds * SECOND_NS), partial(call, *given))

    # --- Nodes. ---

    def start(self, name: str, voters: tuple[str, ...] = ()) -> Host:  # type: ignore[override]
        """Starts a process on the disk of a node."""
        disk = self.disks[name]
        is_rejoining = disk.boot_count > 0
        disk.boot_count += 1
        seeds = [other for other in self.nodes if other != name]
        super().start(name, seeds, cluster_id="c")
        host = Host(name, self, disk, voters)
        self.join(host)
        host.start(is_rejoining=is_rejoining)
        return host

    def crash(self, name: str, *, has_power: bool) -> None:
        """A process is gone at once; what its disk was about to have, it has or has not."""
        host = self.hosts.get(name)
        if host is None:
            return
        self._has_suffered = True
        if host.writing is not None and self.rng.random() < 0.5:
            self.oracle.look_at_cuts(host, host.disk.write(host.writing[2]))
        self.part_with(host, has_power=has_power)
        host.stop()
        self.oracle.forget(host)
        with (self.folder / name / "raft/journal").open("ab") as journal:
            # The write that was under way.
            journal.write(self.rng.randbytes(self.rng.randrange(40)))

    def block(self, pairs: Iterable[tuple[str, str]]) -> None:
        self._has_suffered = True
        super().block(pairs)

    def restart(self, name: str) -> None:
        if name not in self.hosts and name not in self.gone and name not in self.awaited:
            self.start(name)

    def set_stuck(self, name: str, is_stuck: bool) -> None:
        """A node says that it cannot lead, or can again; each hears of it when it asks next."""
        (self.stuck.add if is_stuck else self.stuck.discard)(name)
        for host in self.hosts.values():
            self.at(host, self.rng.randrange(2 * SECOND_NS), host.look_out)

    def lose_log(self, name: str) -> None:
        """A process ends, and starts again with an empty log: as with the copy of one that has nothing yet."""
        self.crash(name, has_power=True)
        disk = self._new_disk(name)
        disk.boot_count, disk.is_replica = self.disks[name].boot_count, True
        self.disks[name] = disk
        self.oracle.forget_log(name)
        self.restart(name)

    def arrive(self, name: str) -> None:
        """A new node asks another one to take it in, and again until one did."""

        def answered(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.is_ok and name in self.awaited:
                self.awaited.discard(name)
                self.start(name, tuple(sorted(asked.state.voters)))

        if name not in self.awaited:
            return
        if self.hosts:
            asked = self.rng.choice(list(self.hosts.values()))
            asked.agree(Join(member_of(name, 1)), answered)
        self.later(1, self.arrive, name)

    def remove(self, name: str) -> None:
        """Somebody takes a node out of the cluster for good."""
        asked = self.rng.choice([host for host in self.hosts.values() if host.name != name])
        asked.agree(Leave(name), lambda _: None)

    def lose(self, name: str) -> None:
        """A node is no member any more."""
        if name not in self.removed:
            self.removed.add(name)
            self.later(self.rng.uniform(0, 2), self._end_removed, name)

    def _end_removed(self, name: str) -> None:
        """Its process ends for good once nobody waits for its vote; until then, it is started again."""
        newest = max(self.hosts.values(), key=lambda host: host.state.applied_index, default=None)
        if newest is None or name in newest.state.voters:
            self.later(0.5, self._end_removed, name)
        else:
            self.gone.add(name)
            self.crash(name, has_power=True)

    def form(self) -> None:
        """The first founds a cluster, the others join it, and hold its slots in a moment."""
        first, *others = self.names
        founder = self.start(first, (first,))
        assert self.play_until(lambda: founder.state.is_leader, 5), "nobody leads"
        self._agree(founder, Found("c", member_of(first, 1), SigningKey(1, bytes(SECRET_BYTES))))
        if len(self.names) > 3 or self.rng.random() < 0.8:
            self._agree(founder, SetFeatureLevel(FEATURE_QUORUM))
        self.burst(3)
        if self.consumers is not None:
            self.consumers.begin()
        for name in sorted(self.awaited):
            self.later(self.rng.uniform(2, 15), self.arrive, name)
        for name in sorted(set(others) - self.awaited):
            self._agree(founder, Join(member_of(name, 1)))
            self.start(name, tuple(sorted(founder.state.voters)))
        if self.rng.random() < 0.5:
            # Else what befalls it may come while nodes begin to hold the slots.
            assert self.play_until(self._is_formed, 15), "the cluster does not form"
            if len(self.names) == 2:
                self._is_spared = True
                self._do_without_one()
                self._is_spared = False

    def _do_without_one(self) -> None:
        """One of two stops in order, and the other one takes publishes without it."""
        stops, stays = self.rng.sample(self.names, 2)
        ended: list[str] = []
        self.hosts[stops].leave(lambda: ended.append(stops))
        assert self.play_until(lambda: bool(ended), 7)
        self.say_farewell(stops)
        self.crash(stops, has_power=True)
        self.burst(3)
        newest = self.messages[-3:]
        assert self.play_until(lambda: all(one.offset is not None for one in newest), 5), (
            f"{stays} does not go on without {stops}"
        )
        self.restart(stops)

    def _agree(self, host: Host, command: Found | Join | SetFeatureLevel) -> None:
        outcomes: list[Outcome | None] = []
        host.agree(command, outcomes.append)
        assert self.play_until(lambda: bool(outcomes), 6)
        assert outcomes[0] is not None
        assert outcomes[0].is_ok, outcomes

    def _is_formed(self) -> bool:
        tables = [host.table for host in self.hosts.values()]
        count = min(3, len(self.names))
        return all(
            table is not None and all(len(entry[2]) == count for entry in table.entries())
            for table in tables
        )

    def holders(self) -> list[Host]:
        """Those that hold the slots, as far as they run."""
        home = self.home()
        if home is None or home.table is None:
            return []
        places = {at for entry in home.table.entries() for at in entry[2]}
        names = [home.table.members[at] for at in sorted(places)]
        return [self.hosts[name] for name in names if name in self.hosts]

    def move(self) -> None:
        """The home has some slots led by another node, if they may be, and will again."""
        home = self.home()
        if home is not None and home.replicator.leadership.may_spread:
            topics = self.rng.sample(_topics(), self.rng.randint(2, TOPICS_COUNT))
            moved = [slot for _, slot in topics]
            if self.consumers is not None:
                moved = sorted({*moved, *self.consumers.some_slots()})
            if self.rng.random() < 0.8:
                home.replicator.leadership.move(moved, self.rng.choice(self.names))
            else:
                load.balance(home, moved)
            home.turn()

    def home(self) -> Host | None:
        """Who serves slot 0."""
        return next((host for host in self.hosts.values() if host.serves), None)

    # --- Clients. ---

    def _new_messages(self, number: int) -> list[Message]:
        found = []
        topics = _topics() if self.consumers is None else self.consumers.some_topics()
        for _ in range(number):
            topic, slot = self.rng.choice(topics)
            value = str(next(self._values))
            # Who is ahead by more than the window for duplicates may not know a key again (docs/design/time.md).
            is_keyed = self.rng.random() < 0.6 and 2 * self.clock_s < _DEDUP_WINDOW_S
            key = f"k{value}" if is_keyed else ""
            found.append(Message(topic, slot, f"<{value}>", key))
            if self.consumers is not None:
                self.consumers.expect(found[-1])
        self.messages += found
        return found

    def burst(self, size: int) -> None:
        """Some clients publish at once."""
        self.submit(*self._new_messages(size))

    def submit(self, *messages: Message) -> None:
        """Clients ask some node who leads, and publish there."""
        living = list(self.hosts.values())
        named = self.rng.choice(living).table if living else None
        by_leader: dict[str | None, list[Message]] = {}
        for message in messages:
            leader = None if named is None else named.leader_id(message.slot)
            by_leader.setdefault(leader, []).append(message)
        for leader, given in by_leader.items():
            if leader is None or leader not in self.hosts:
                self._refused("no_leader", *given)
            else:
                host = self.hosts[leader]
                self.later(self.rng.uniform(0, 0.002), self._publish, host, tuple(given))

    def _publish(self, host: Host, messages: tuple[Message, ...]) -> None:
        if self.hosts.get(host.name) is not host:
            self._refused("gone", *messages)
            return
        if self.now_ns < host.stands_until_ns:
            self._at(host.stands_until_ns, partial(self._publish, host, messages))
            return
        for message in messages:
            message.seen_epoch = self.oracle.newest[message.slot]
            why = host.publish(message)
            if why:
                self._refused(why, message)
            else:
                message.is_open = True
        host.turn()

    def _refused(self, why: str, *messages: Message) -> None:
        """They are certainly not stored: most try again."""
        self.outcomes[why] += len(messages)
        again = [message for message in messages if message.key or self.rng.random() < 0.8]
        for message in messages:
            message.is_given_up = message not in again
        if again:
            self.later(self.rng.uniform(0.2, 1), self.submit, *again)

    def unknown(self, message: Message) -> None:
        """Its connection ended: whoever can, tries again with the same key."""
        message.is_open, message.may_be_stored = False, True
        self.outcomes["unknown"] += 1
        if message.key:
            self.later(self.rng.uniform(0.1, 1), self.submit, message)

    def answered(self, host: Host, waiting: Waiting) -> None:
        message = waiting.message
        if waiting.level == "quorum":
            self.oracle.look_at_promise(waiting)
            self.outcomes["quorum"] += 1
            if self.kills_count:
                self.kills_count -= 1
                self.later(self.rng.uniform(0, 0.002), self.kill_at_once, host)
        else:
            self.oracle.look_at_answer(host, waiting)
        message.is_open, message.offset = False, waiting.offset
        self.outcomes["ok"] += 1
        self.outcomes["elsewhere"] += not host.serves

    def kill_at_once(self, host: Host) -> None:
        """A process ends, as often as not before all that it had said has left the machine; now and then all end with it."""
        if self._is_spared or self.hosts.get(host.name) is not host:
            return
        links = list(host.links.items()) if self.rng.random() < 0.5 else []
        for name in list(self.hosts) if self.rng.random() < 0.2 else [host.name]:
            self.crash(name, has_power=True)
            self.later(self.rng.choice((0.05, 1)) * self.rng.random(), self.restart, name)
        for peer, link in links:
            if peer in self.hosts:
                self.at(self.hosts[peer], 0, self._lose, self.hosts[peer], host.name, link)

    # --- A life. ---

    def run(self, befall: Callable[["World"], None]) -> Result:
        """Forms, publishes while ``befall`` has its way, heals, and looks at what is left."""
        begin_ns = self.now_ns
        self.form()
        planned = len(self.messages)
        # With more than three nodes replicas change, too: then there is something on its way more often.
        has_spare = len(self.names) > 3
        while planned < PUBLISHES_COUNT:
            size = self.rng.randint(3, 12) if has_spare else self.rng.randint(4, 28)
            planned += size
            self.later(self.rng.uniform(0, PUBLISHES_S), self.burst, size)
        for _ in range(self.rng.randint(6, 16) if has_spare else self.rng.randint(2, 7)):
            self.later(self.rng.uniform(0, PUBLISHES_S), self.move)
        befall(self)
        self.play(max(0, GRAVE_S - (self.now_ns - begin_ns) / SECOND_NS))
        if not self._has_suffered:
            victim = self.rng.choice(sorted(self.hosts))
            self.crash(victim, has_power=True)
            self.later(self.rng.uniform(0, 5), self.restart, victim)
            self.faults.append("kill")
        self.play(END_S - (self.now_ns - begin_ns) / SECOND_NS)
        self.heal_all()
        if self.consumers is not None:
            self.consumers.drain()
            self.heal_all()
        if self.bucket is not None and any(disk.is_replica for disk in self.disks.values()):
            # One of two that was removed before it held anything leaves a node alone: its tier never began.
            self.move_all(self.bucket)
        self.check_end()
        if self.consumers is not None:
            self.consumers.ledger.check_end()
        for host in list(self.hosts.values()):
            host.consensus.close()
        slots_count = len({slot for slot, _ in self.oracle.served})
        changes = len(self.oracle.served) // max(1, slots_count) - 1
        return Result(
            self.trace,
            self.events_count,
            len(self.messages),
            self.outcomes["ok"],
            self.outcomes["elsewhere"],
            self.outcomes["quorum"],
            sum(message.is_lost for message in self.messages),
            sum(message.offset is None for message in self.messages),
            changes,
            self.outcomes["given"],
            self.outcomes["settled"],
            tuple(self.faults),
            (self.now_ns - begin_ns) / SECOND_NS,
        )

    def heal_all(self) -> None:
        """Everybody runs and reaches everybody; what is open gets its answer."""
        self.heal()
        self.loss = self.duplicates = 0.0
        self.kills_count = 0
        for name in sorted(self.stuck):
            self.set_stuck(name, False)
        if self.bucket is not None:
            self.bucket.trouble = 0
        for name in self.names:
            self.restart(name)
        for host in self.hosts.values():
            host.disk_ns = (MS // 10, 3 * MS)
        assert self.play_until(self._is_quiet, HEALED_S), f"not healed: {self._open()}"

    def move_all(self, bucket: Bucket) -> None:
        """All messages get into the bucket, each once."""

        def is_moved() -> bool:
            home = self.home()
            if home is None:
                return False
            for host in self.holders():
                host.seal(1)
            return bucket.messages() == dict.fromkeys(home.disk.offsets(0, home.disk.sealed_lsn), 1)

        assert self.play_until(is_moved, MOVED_S), "not every message is in the bucket once"

    def _is_quiet(self) -> bool:
        """Whether all nodes have the same, synced and committed, three of them count for each slot where there are so many, and every client knows."""
        holders = self.holders()
        if len(holders) < len(self.names) - len(self.removed):
            return False
        count = min(3, len(self.names) - len(self.removed))
        table = holders[0].table
        # One that has just started may not know any.
        if table is None or any(len(entry[2]) != count for entry in table.entries()):
            return False
        if any(message.offset is None and not self._is_left(message) for message in self.messages):
            return False
        first = holders[0].disk.slots
        return all(host.disk.slots == first for host in holders) and all(
            stand[3] == stand[4] == stand[5] for host in holders for stand in host.log.stands()
        )

    @staticmethod
    def _is_left(message: Message) -> bool:
        """Whether its client asks no more: it was refused, or nobody will ever know, since it has no key to try again."""
        return message.is_given_up or (
            message.may_be_stored and not message.key and not message.is_open
        )

    def _open(self) -> str:
        waiting = [str(m) for m in self.messages if m.offset is None and not self._is_left(m)]
        hosts = {
            name: (host.serves, host.state.leader_id, len(host.waiting), sorted(host.links))
            for name, host in self.hosts.items()
        }
        return f"{len(waiting)} without an answer, as {waiting[:3]}; {hosts}"

    def check_end(self) -> None:
        """What was answered is there, once and everywhere; what was refused is not."""
        holders = self.holders()
        host = holders[0]
        stored, first = host.disk.messages(), {}
        for topic, _ in _topics():
            info = host.engine.topic_get(topic)
            first[topic] = stored.pop(self.topic_id(info["topic_id"]), {}) if info else {}
        assert not stored, f"topics {list(stored)} have messages and no name"
        for host in holders:
            name = host.name
            for topic, messages in first.items():
                # What memory has let go of is read by the disk tier, which is not here.
                shown = host.read_all(topic)
                assert shown.items() <= messages.items(), f"{name} shows what is not in {topic}"
                assert shown == messages or host.engine.tail_lsn(), (
                    f"{name} does not show all of {topic}"
                )
        known: dict[str, set[str]] = {topic: set() for topic in first}
        for message in self.messages:
            at = first[message.topic].get(message.value)
            if message.is_lost:
                # Where the leader that lacked it committed nothing, the next may be one that had synced it: then its receipt holds.
                # And an earlier try may have come to another node, and be what is left.
                assert at in (None, message.offset) or message.may_be_stored, (
                    f"{message} was lost at {message.offset}, and is at {at}"
                )
            elif message.offset is not None:
                assert at == message.offset, (
                    f"{message} was answered at {message.offset}, is at {at}"
                )
            else:
                assert at is None or message.may_be_stored, f"{message} was refused, and is at {at}"
            known[message.topic].add(message.value)
        for topic, values in first.items():
            assert values.keys() <= known[topic], f"{topic} has what nobody published"
