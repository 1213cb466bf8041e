"""The movers of several replicas under leader changes and crashes at any step."""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from random import Random

import pytest

from sprawl.cloud.plan.pipeline import (
    Announce,
    Build,
    BuiltObject,
    Check,
    LocalWindow,
    Put,
    Record,
    RequestPermit,
)
from sprawl.cloud.plan.planner import (
    Assigned,
    Built,
    Covered,
    Delete,
    Deposed,
    Done,
    Drop,
    DropsAllowed,
    Effect,
    Elected,
    Failed,
    List,
    Listed,
    Mismatch,
    OrphansRemoved,
    OwnSlotsCommitted,
    Requested,
    Result,
    Sealed,
    Tick,
    UploadPlanner,
)
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.limits import CLOUD_TRANSIENT_S, JANITOR_LATE_S, UPLOADS_INTERVAL_S
from sprawl.system.clock import SECOND_NS as SECOND

START = 20_000 * 86_400 * SECOND
SLOTS = 4
SEQUENCES = 30

Envelope = tuple[int, int]
"""Slot and slot sequence."""


@dataclass
class World:
    """The state that survives crashes: the bucket and the committed manifest records."""

    leader: int = 0
    epoch: int = 1
    bucket: dict[str, frozenset[Envelope]] = field(default_factory=dict)
    covers: Counter[int] = field(default_factory=Counter)
    """Per slot, the sequences below this value are uploaded."""
    named: set[str] = field(default_factory=set)
    open_build: str = ""

    def record(self, name: str, slots: int) -> None:
        """Commit a build's records for its first ``slots`` slots."""
        self.open_build = name
        held = sorted(self.bucket[f"data/day=2024-10-04/{name}-0000.parquet"])
        for slot in sorted({slot for slot, _ in held})[:slots]:
            self.covers[slot] = max(self.covers[slot], *(at + 1 for s, at in held if s == slot))
            self.named.add(name)

    def finish(self) -> None:
        """Commit the remaining slots of the open build."""
        if self.open_build:
            self.record(self.open_build, SLOTS)
            self.open_build = ""


class Node:
    """A replica with its own entry order and window boundaries."""

    def __init__(self, world: World, number: int, draw: Random) -> None:
        self.world, self.number = world, number
        order = [slot for slot in range(SLOTS) for _ in range(SEQUENCES)]
        draw.shuffle(order)
        given: Counter[int] = Counter()
        envelopes = []
        for slot in order:
            envelopes.append((slot, given[slot]))
            given[slot] += 1
        self.windows: dict[LocalWindow, Sequence[Envelope]] = {}
        at = 0
        while at < len(envelopes):
            end = min(at + draw.randrange(1, 30), len(envelopes))
            self.windows[LocalWindow(at, end, START, START)] = envelopes[at:end]
            at = end
        self.start(START)

    def start(self, now_ns: int) -> None:
        self.epoch = 0
        self.planner = UploadPlanner(age_s=3_600, local_bytes_max=1 << 30, leads=False)
        for window in self.windows:
            self.planner.receive(Sealed(window), now_ns)

    def lead(self, now_ns: int) -> None:
        self.epoch = self.world.epoch
        self.planner.receive(Elected(), now_ns)
        self.planner.receive(
            Requested(len(self.windows) and max(w.end_lsn for w in self.windows)), now_ns
        )

    def step(self, now_ns: int, dies: Random | None) -> bool:
        """Perform the next effect. Return False if the node crashed."""
        end_lsn = 0
        for window, held in self.windows.items():
            if any(at >= self.world.covers[slot] for slot, at in held):
                break
            end_lsn = window.end_lsn
        # Some windows may be retained for an offline replica.
        self.planner.receive(
            DropsAllowed(dies.randrange(SLOTS * SEQUENCES) if dies else 1 << 40), now_ns
        )
        self.planner.receive(Covered(end_lsn), now_ns)
        self.planner.receive(Tick(), now_ns)
        effect = self.planner.take(1)
        if effect is None:
            return True
        fate = dies.random() if dies else 1.0
        if fate < 0.05:
            return False
        is_valid = isinstance(effect, Record) and self.epoch == self.world.epoch
        if is_valid and self.rest and fate < 0.5:
            # Crash in the middle of the commit.
            self.world.record(_name(self.built), int(fate * 10))
            return False
        result = self.perform(effect)
        if fate < 0.1:
            return False
        self.planner.complete(effect, result, now_ns)
        return True

    def perform(self, effect: Effect) -> Result:
        world = self.world
        is_fenced = self.epoch != world.epoch
        match effect:
            case Build(window):
                rest = [one for one in self.windows[window] if one[1] >= world.covers[one[0]]]
                self.rest = frozenset(rest)
                stem = hashlib.sha256(f"{self.epoch} {sorted(rest)}".encode()).hexdigest()[:32]
                key = f"data/day=2024-10-04/{stem}-0000.parquet"
                self.built = BuiltObject(key, len(rest))
                return Built((self.built,) if rest else ())
            case Put():
                world.bucket[effect.built.key] = self.rest
            case Check():
                if world.bucket.get(effect.built.key) != self.rest:
                    assert is_fenced, "the current leader's objects must not be removed"
                    return Mismatch()
            case Record():
                if is_fenced:
                    return Failed("another node leads")
                if self.rest:
                    world.record(_name(self.built), SLOTS)
                    world.open_build = ""
            case Drop(window):
                assert all(at < world.covers[slot] for slot, at in self.windows[window])
                del self.windows[window]
            case List():
                if is_fenced:
                    return Failed("another node leads")
                world.finish()
                infos = tuple(ObjectInfo(key, 1, "", START) for key in world.bucket)
                return Listed(infos, frozenset(f"{n}-0000" for n in world.named), is_final=True)
            case Delete():
                for key in effect.keys:
                    world.bucket.pop(key, None)
        return Done()


def _name(built: BuiltObject) -> str:
    return built.key.rpartition("/")[2].partition("-")[0]


def rounds(draw: Random) -> Iterator[int]:
    """Yield the number of steps in each leadership term."""
    for _ in range(12):
        yield draw.randrange(1, 60)


@pytest.mark.parametrize("seed", range(60))
def test_every_message_ends_in_exactly_one_segment(seed: int) -> None:
    draw = Random(seed)
    world, now_ns = World(), START
    nodes = [Node(world, number, draw) for number in range(3)]
    for steps in rounds(draw):
        world.epoch += 1
        world.leader = draw.randrange(3)
        nodes[world.leader].lead(now_ns)
        heard = draw.randrange(steps)
        for step in range(steps):
            now_ns += SECOND
            if step == heard:
                # Until now, stale leaders kept uploading orphans and failing to commit.
                for node in nodes:
                    if node.number != world.leader:
                        node.planner.receive(Deposed(), now_ns)
            node = draw.choice(nodes)
            if not node.step(now_ns, draw):
                node.start(now_ns)
                if node.number == world.leader:
                    break
    world.epoch += 1
    last = nodes[0]
    for node in nodes[1:]:
        node.planner.receive(Deposed(), now_ns)
    last.lead(now_ns)
    until_ns = now_ns + 2 * JANITOR_LATE_S * SECOND
    while now_ns < until_ns:
        now_ns += SECOND
        for node in nodes:
            node.step(now_ns, None)
    assert [node.windows for node in nodes] == [{}, {}, {}]
    found = Counter(envelope for held in world.bucket.values() for envelope in held)
    assert found == {(slot, at): 1 for slot in range(SLOTS) for at in range(SEQUENCES)}


def test_follower_only_drops_covered_windows() -> None:
    planner = UploadPlanner(age_s=0, local_bytes_max=0, leads=False)
    windows = [LocalWindow(at, at + 10, START, START) for at in (0, 10)]
    for window in windows:
        planner.receive(Sealed(window), START)
    late_ns = START + 86_400 * SECOND
    planner.receive(Tick(), late_ns)
    assert planner.take() is None
    assert planner.wakes_ns(late_ns) > late_ns
    planner.receive(Covered(10), late_ns)
    assert planner.take() == Drop(windows[0])
    planner.complete(Drop(windows[0]), Done(), late_ns)
    assert planner.take() is None


def succeed(planner: UploadPlanner, permit_windows_max: int | None, *effects: Effect) -> None:
    """Require that these effects come next, and complete them for a window without objects."""
    results: dict[type, Result] = {Build: Built(()), Record: OwnSlotsCommitted()}
    for effect in effects:
        assert planner.take(permit_windows_max) == effect
        planner.complete(effect, results.get(type(effect), Done()), START)


def test_partly_committed_window_is_never_rebuilt() -> None:
    planner, window = UploadPlanner(age_s=0, local_bytes_max=0), LocalWindow(0, 10, START, START)
    planner.receive(Sealed(window), START)
    succeed(planner, None, Build(window), Announce((window,)))
    late_ns = START + 2 * UPLOADS_INTERVAL_S * SECOND
    for _ in range(3):
        effects = list(iter(planner.take, None))
        assert Record((window,)) in effects
        for effect in effects:
            planner.complete(effect, Failed("no room"), late_ns)
        late_ns = planner.wakes_ns(late_ns)
        planner.receive(Tick(), late_ns)


def test_deposed_mover_abandons_its_pending_effect() -> None:
    planner = UploadPlanner(age_s=0, local_bytes_max=0)
    planner.receive(Sealed(LocalWindow(0, 10, START, START)), START)
    planner.receive(Deposed(), START)
    assert planner.take() is None
    planner.receive(Elected(), START)
    assert planner.take() == List()


def assigned() -> tuple[UploadPlanner, list[LocalWindow]]:
    """Return a slot leader's planner that has uploaded its part of the first of two windows."""
    planner = UploadPlanner(age_s=0, local_bytes_max=0, leads=False)
    windows = [LocalWindow(at, at + 10, START, START) for at in (0, 10)]
    for event in (*map(Sealed, windows), Assigned()):
        planner.receive(event, START)
    first = (windows[0],)
    succeed(planner, 1, RequestPermit(first), Build(windows[0]), Announce(first), Record(first))
    return planner, windows


def test_window_stays_until_all_leaders_have_uploaded() -> None:
    planner, windows = assigned()
    assert planner.take(1) == RequestPermit((windows[1],))
    assert planner.droppable is None
    planner.receive(Covered(10), START)
    assert planner.droppable == windows[0]


@pytest.mark.parametrize("has_permit", [False, True])
def test_new_assignment_restarts_from_the_oldest_window(*, has_permit: bool) -> None:
    planner, windows = assigned()
    second = (windows[1],)
    assert planner.take(1) == RequestPermit(second)
    if has_permit:
        planner.complete(RequestPermit(second), Done(), START)
    planner.receive(Assigned(), START)
    if has_permit:
        succeed(planner, 1, Build(windows[1]), Announce(second), Record(second))
    else:
        assert planner.take(1) is None
        planner.complete(RequestPermit(second), Done(), START)
    assert planner.take(1) == RequestPermit((windows[0],))


def test_transient_failure_becomes_an_error_only_if_it_persists() -> None:
    planner, windows = assigned()
    now_ns = START
    while planner.error is None:
        request = RequestPermit((windows[1],))
        assert planner.take(1) == request
        planner.complete(request, Failed("no coordinator", is_transient=True), now_ns)
        last_ns, now_ns = now_ns, planner.wakes_ns(now_ns)
        planner.receive(Tick(), now_ns)
    assert last_ns - START == CLOUD_TRANSIENT_S * SECOND


def test_coordinator_lists_again_for_late_uploads() -> None:
    planner = UploadPlanner(age_s=0, local_bytes_max=0)
    planner.receive(OrphansRemoved(), START)
    assert planner.take() is None
    assert planner.wakes_ns(START) == START + JANITOR_LATE_S * SECOND
    planner.receive(Tick(), planner.wakes_ns(START))
    assert planner.take() == List()
