"""The planner against a model bucket and log, with failures and crashes at every step."""

import hashlib
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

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
    UploadPipeline,
    expedited_builds_max,
)
from sprawl.cloud.plan.planner import (
    Assigned,
    Built,
    Delete,
    Done,
    Drop,
    Effect,
    Expedited,
    Failed,
    List,
    Listed,
    ListUploads,
    Mismatch,
    OwnSlotsCommitted,
    Requested,
    Result,
    Sealed,
    Tick,
    UploadPlanner,
    UploadsListed,
    WindowsDeleted,
    orphans,
)
from sprawl.cloud.store.objects import ObjectInfo, Upload
from sprawl.cloud.upload.window_tracker import local_window
from sprawl.limits import (
    CLOUD_FAST_PUT_S,
    CLOUD_MISMATCHES_MAX,
    CLOUD_PACED_S_MAX,
    CLOUD_RETRY_S_MAX,
    CLOUD_RETRY_S_MIN,
    CLOUD_UPLOAD_BUFFER_BYTES,
    CLOUD_UPLOAD_WINDOWS_MAX,
    GIB,
    JANITOR_INTERVAL_S,
    JANITOR_LATE_S,
    JANITOR_OBJECT_AGE_S,
    UPLOAD_AGE_S,
    UPLOADS_INTERVAL_S,
    WINDOW_BYTES,
)
from sprawl.log.index.windows import Window
from sprawl.system.clock import SECOND_NS as SECOND

DAY = 86_400 * SECOND
START = 20_000 * DAY
AGE_S = 60


def window(number: int) -> LocalWindow:
    """Windows of 100 bytes, one second each, from ``START`` on."""
    newest = START + number * SECOND
    return LocalWindow(number * 100, number * 100 + 100, newest - SECOND, newest)


def window_of(build: LocalWindow) -> LocalWindow:
    return LocalWindow(build.first_lsn, build.end_lsn, build.oldest_ns, build.newest_ns)


def built(of: LocalWindow) -> dict[str, bytes]:
    """Return a window's objects by key: two segments, their manifests and a topics object."""
    stem = hashlib.sha256(str(of.first_lsn).encode()).hexdigest()[:32]
    objects = {}
    for part in range(2):
        data = f"{stem} {part}".encode()
        objects[f"data/day=2024-10-04/{stem}-{part:04}.parquet"] = data
        objects[f"_sprawl/manifest/day=2024-10-04/{stem}-{part:04}"] = b"manifest of " + data
    return objects | {f"_sprawl/topics/day=2024-10-04/{stem}": b"topics"}


def build_result(of: LocalWindow, size_bytes: int = 1) -> Built:
    return Built(tuple(BuiltObject(key, size_bytes) for key in built(of)))


def stored(key: str, modified_ns: int) -> ObjectInfo:
    return ObjectInfo(key, 1, "etag", modified_ns)


def name_of(key: str) -> str:
    return key.rpartition("/")[2].removesuffix(".parquet")


@dataclass
class World:
    """The state that survives a crash: the bucket, manifest records and local windows."""

    bucket: dict[str, bytes] = field(default_factory=dict)
    modified: dict[str, int] = field(default_factory=dict)
    recorded: set[LocalWindow] = field(default_factory=set)
    local: list[LocalWindow] = field(default_factory=list)
    uploads: dict[str, int] = field(default_factory=dict)
    dropped: list[LocalWindow] = field(default_factory=list)

    def assert_safe(self) -> None:
        """Assert that every dropped window is committed and intact in the bucket."""
        assert self.recorded.issuperset(self.dropped)
        for gone in self.dropped:
            self.assert_intact(gone)

    def assert_intact(self, of: LocalWindow) -> None:
        for key, data in built(of).items():
            assert self.bucket.get(key) == data, key


FAULTS = ("none", "before", "after", "differs", "worker lost", "dies before", "dies after")


class Crashed(Exception):
    """A simulated crash, which leaves the ``World`` intact."""


class Node:
    """A planner and a driver that performs its effects, in the order that ``choose`` picks."""

    def __init__(
        self, world: World, faults: Iterator[str], now_ns: int, choose: random.Random | None = None
    ) -> None:
        self.world, self.faults, self.now_ns, self.choose = world, faults, now_ns, choose
        builds_max = choose.randint(1, 6) if choose else 2
        self.planner = UploadPlanner(age_s=AGE_S, local_bytes_max=10_000, builds_max=builds_max)
        self.running: list[Effect] = []
        self.announced: set[LocalWindow] = set()
        for known in world.local:
            self.planner.receive(Sealed(known, known in world.recorded), now_ns)

    def step(self) -> bool:
        """Complete one effect or advance to the next deadline. Return False when finished."""
        if self.choose and self.choose.random() < 0.2:
            self.planner.receive(Expedited(), self.now_ns)
        self.running += iter(self.planner.take, None)
        if not self.running:
            if not self.world.local:
                return False
            self.now_ns = max(self.now_ns + 1, self.planner.wakes_ns(self.now_ns))
            self.planner.receive(Tick(), self.now_ns)
            return True
        effect = self.running.pop(self.choose.randrange(len(self.running)) if self.choose else 0)
        fault = next(self.faults, "none")
        result: Result = Failed(
            "no connection",
            needs_rebuild=isinstance(effect, Put | Check) and fault == "worker lost",
        )
        if fault == "dies before":
            raise Crashed
        if fault not in ("before", "worker lost"):
            result = self.perform(effect, is_corrupt=fault == "differs")
        self.world.assert_safe()
        if fault == "dies after":
            raise Crashed
        self.planner.complete(
            effect, Failed("timed out") if fault == "after" else result, self.now_ns
        )
        return True

    def run_next(self, expected: type[Effect]) -> None:
        """Perform the next effect, which must be of the ``expected`` type."""
        effect = self.planner.take()
        assert isinstance(effect, expected)
        self.planner.complete(effect, self.perform(effect, is_corrupt=False), self.now_ns)

    def perform(self, effect: Effect, *, is_corrupt: bool) -> Result:
        world = self.world
        match effect:
            case Build():
                assert window_of(effect.window) in world.local
                return build_result(effect.window)
            case Announce():
                self.announced.update(effect.windows)
            case Put():
                assert effect.window in self.announced
                if "topics" in effect.built.key:
                    for earlier in world.local[: world.local.index(window_of(effect.window))]:
                        world.assert_intact(earlier)
                data = built(effect.window)[effect.built.key]
                world.bucket[effect.built.key] = data[:-1] if is_corrupt else data
                world.modified[effect.built.key] = self.now_ns
            case Check():
                data = built(effect.window)[effect.built.key]
                if is_corrupt or world.bucket.get(effect.built.key) != data:
                    return Mismatch()
            case Record():
                for one in map(window_of, effect.windows):
                    world.assert_intact(one)
                    assert world.recorded.issuperset(world.local[: world.local.index(one)])
                    world.recorded.add(one)
            case Drop():
                if effect.window in world.local:
                    world.local.remove(effect.window)
                    world.dropped.append(effect.window)
            case List():
                objects = tuple(stored(k, world.modified[k]) for k in world.bucket)
                named = {name_of(k) for w in world.recorded for k in built(w)}
                return Listed(objects, frozenset(named))
            case ListUploads():
                return UploadsListed(tuple(Upload(k, "1", at) for k, at in world.uploads.items()))
            case Delete():
                for key in effect.keys:
                    del world.bucket[key]
                for upload in effect.uploads:
                    del world.uploads[upload.key]
        return Done()


def run(
    world: World, faults: Iterator[str], choose: random.Random | None = None, steps_max: int = 5_000
) -> int:
    """Restart the node until all windows are uploaded. Return the number of starts."""
    now_ns, lives = START + DAY, 0
    while True:
        lives += 1
        node = Node(world, faults, now_ns, choose)
        try:
            for _ in range(steps_max):
                if not node.step():
                    return lives
            pytest.fail(f"not moved after {steps_max} steps: {node.planner.error}")
        except Crashed:
            now_ns = node.now_ns


def assert_all_moved(world: World, count: int) -> None:
    assert world.dropped == [window(number) for number in range(count)]
    assert set(world.bucket) == {key for number in range(count) for key in built(window(number))}
    world.assert_safe()


def test_upload_steps_run_in_the_documented_order() -> None:
    planner, seen = UploadPlanner(age_s=AGE_S, local_bytes_max=10_000), list[Effect]()
    planner.receive(Sealed(window(0)), START)
    assert planner.take() is None
    planner.receive(Tick(), window(0).newest_ns + AGE_S * SECOND - 1)
    assert planner.take() is None
    now_ns = planner.wakes_ns(START)
    assert now_ns == window(0).newest_ns + AGE_S * SECOND
    planner.receive(Tick(), now_ns)
    uploads = build_result(window(0)).objects
    while (effect := planner.take()) is not None:
        assert planner.take() is None
        seen.append(effect)
        planner.complete(effect, Built(uploads) if isinstance(effect, Build) else Done(), now_ns)
    steps = [
        step for upload in uploads for step in (Put(window(0), upload), Check(window(0), upload))
    ]
    assert seen == [
        Build(window(0)),
        Announce((window(0),)),
        *steps,
        Record((window(0),)),
        Drop(window(0)),
    ]
    assert planner.droppable is None


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("at", range(26))
def test_one_fault_at_any_step_loses_nothing(fault: str, at: int) -> None:
    world = World(local=[window(number) for number in range(2)])
    faults = iter(["none"] * at + [fault])
    lives = run(world, faults)
    assert lives == (2 if fault.startswith("dies") else 1)
    assert_all_moved(world, 2)


@pytest.mark.parametrize("seed", range(60))
def test_many_faults_lose_nothing(seed: int) -> None:
    choose = random.Random(seed)
    world = World(local=[window(number) for number in range(12)])
    # Without mostly successful steps, several windows would rarely be in flight.
    weights = [seed, *(choose.random() for _ in FAULTS[1:])]
    faults = choose.choices(FAULTS, weights, k=400)
    run(world, iter(faults), choose)
    assert_all_moved(world, 12)


def test_a_covered_window_is_dropped_and_never_built_again() -> None:
    planner = UploadPlanner(age_s=AGE_S, local_bytes_max=10_000)
    planner.receive(Sealed(window(0), is_covered=True), START)
    assert planner.take() == Drop(window(0))


def test_full_disk_or_request_triggers_an_early_upload() -> None:
    planner = UploadPlanner(age_s=10**6, local_bytes_max=250)
    planner.receive(Sealed(window(0)), START)
    planner.receive(Sealed(window(1)), START)
    assert planner.take() is None
    planner.receive(Sealed(window(2)), START)
    assert planner.take() == Build(window(0))
    asked = UploadPlanner(age_s=10**6, local_bytes_max=10_000)
    asked.receive(Sealed(window(0)), START)
    asked.receive(Requested(100), START)
    assert asked.take() == Build(window(0))


def test_request_pressure_or_an_old_backlog_ends_pacing_until_uploads_catch_up() -> None:
    for event, delay_s in ((Requested(100), 0), (Expedited(), 0), (Tick(), CLOUD_PACED_S_MAX)):
        planner, now = UploadPlanner(age_s=AGE_S, local_bytes_max=10_000), START + 100 * SECOND
        planner.receive(Sealed(window(0)), now)
        effect, states = planner.take(), [planner.paced_cpu_percent]
        now += delay_s * SECOND
        planner.receive(event, now)
        states.append(planner.paced_cpu_percent)
        while effect is not None:
            result = build_result(window(0)) if isinstance(effect, Build) else Done()
            planner.complete(effect, result, now)
            effect = planner.take()
        planner.receive(Sealed(window(1)), now)
        assert planner.take() == Build(window(1))
        assert [*states, planner.paced_cpu_percent] == [25, None, 25], event


@pytest.mark.medium
@pytest.mark.parametrize("needed_percent", [40, 90])
@pytest.mark.parametrize(("age_s", "bytes_max"), [(AGE_S, 10**9), (10**6, 1_000)])
def test_pacing_settles_at_the_share_that_sustained_writes_need(needed_percent, age_s, bytes_max):
    planner = UploadPlanner(age_s=age_s, local_bytes_max=bytes_max)
    builds, cpu_time = [], 0
    for second in range(300):
        now = START + second * SECOND
        planner.receive(Sealed(window(second)), now)
        share = planner.paced_cpu_percent
        if second > 200:
            assert share == pytest.approx(needed_percent, rel=0.2)
        cpu_time += share or 0
        while (effect := planner.take()) or (builds and cpu_time >= needed_percent):
            if isinstance(effect, Build):
                builds.append(effect)
            elif effect:
                planner.complete(effect, Done(), now)
            else:
                cpu_time -= needed_percent
                build = builds.pop(0)
                planner.complete(build, build_result(build.window), now)


@pytest.mark.parametrize("has_failed", [False, True])
def test_filling_disk_builds_two_windows_at_once_and_announces_them_in_order(has_failed):
    planner, now = UploadPlanner(age_s=AGE_S, local_bytes_max=10_000), START + 100 * SECOND
    for number in range(2):
        planner.receive(Sealed(window(number)), now)
    [first] = iter(planner.take, None)
    planner.receive(Expedited(), now)
    [second] = iter(planner.take, None)
    assert second == Build(window(1), keep=(window(0),))
    planner.complete(second, build_result(window(1)), now)
    assert planner.take() is None
    planner.complete(first, Failed("timed out") if has_failed else build_result(window(0)), now)
    planner.receive(Tick(), now + 5 * SECOND)
    expected = Build(window(0)) if has_failed else Announce((window(0), window(1)))
    assert list(iter(planner.take, None)) == [expected]


def test_cleaned_bytes_do_not_count_towards_the_backlog() -> None:
    planner = UploadPlanner(age_s=10**6, local_bytes_max=250)
    for number in range(10):
        found = window(number)
        cleaned = Window(found.first_lsn, found.end_lsn, 1, 1, found.oldest_ns, found.newest_ns)
        planner.receive(Sealed(local_window(replace(cleaned, cleaned_bytes=80))), START)
        assert planner.take() is None
    planner.receive(Sealed(window(10)), START)
    assert isinstance(planner.take(), Build)


def test_failed_step_is_retried_with_exponential_backoff() -> None:
    planner, now_ns, waits = (
        UploadPlanner(age_s=0, local_bytes_max=0),
        START + 10 * SECOND,
        list[int](),
    )
    planner.receive(Sealed(window(0)), now_ns)
    for _ in range(9):
        assert planner.take() == Build(window(0))
        planner.complete(Build(window(0)), Failed("refused"), now_ns)
        assert planner.error == "refused"
        assert planner.take() is None
        waits.append((planner.wakes_ns(now_ns) - now_ns) // SECOND)
        now_ns = planner.wakes_ns(now_ns)
        planner.receive(Tick(), now_ns)
    assert waits == [1, 2, 4, 8, 16, 32, CLOUD_RETRY_S_MAX, CLOUD_RETRY_S_MAX, CLOUD_RETRY_S_MAX]
    assert planner.take() == Build(window(0))
    planner.complete(Build(window(0)), Built(()), now_ns)
    assert planner.error is None


def test_mismatched_object_is_uploaded_again_and_then_reported() -> None:
    planner, now_ns = UploadPlanner(age_s=0, local_bytes_max=0), START
    planner.receive(Sealed(window(0)), now_ns)
    upload = BuiltObject("data/x", 1)
    assert planner.take() == Build(window(0))
    planner.complete(Build(window(0)), Built((upload,)), now_ns)
    assert planner.take() == Announce((window(0),))
    planner.complete(Announce((window(0),)), Done(), now_ns)
    for times in range(CLOUD_MISMATCHES_MAX):
        assert planner.error is None, times
        assert planner.take() == Put(window(0), upload)
        planner.complete(Put(window(0), upload), Done(), now_ns)
        assert planner.take() == Check(window(0), upload)
        planner.complete(Check(window(0), upload), Mismatch(), now_ns)
    assert planner.error is not None and "data/x" in planner.error
    assert planner.take() is None


def test_upload_of_a_deleted_window_is_abandoned() -> None:
    planner = UploadPlanner(age_s=0, local_bytes_max=0)
    planner.receive(Sealed(window(0)), START)
    planner.receive(Sealed(window(1)), START)
    assert planner.take() == Build(window(0))
    planner.receive(WindowsDeleted(100), START)
    assert planner.take() is None
    planner.complete(Build(window(0)), Failed("the window is gone"), START)
    planner.receive(Tick(), planner.wakes_ns(START))
    assert planner.take() == Build(window(1))


def test_janitor_removes_only_objects_that_can_never_be_committed() -> None:
    now_ns = START + 10 * DAY
    old_ns = now_ns - (JANITOR_OBJECT_AGE_S + 1) * SECOND

    def at(day: str, name: str, modified_ns: int = old_ns) -> ObjectInfo:
        return stored(f"data/day={day}/{name}.parquet", modified_ns)

    a, b = "a" * 32 + "-0000", "b" * 32 + "-0001"
    removed = at("2024-10-04", a), stored(f"_sprawl/manifest/day=2024-10-04/{a}", old_ns)
    kept = (
        at("2024-10-04", b),
        at("2024-10-14", "c" * 32 + "-0000"),
        at("2024-10-04", "d" * 32 + "-0000", now_ns),
        stored("data/day=2024-10-04/notes.txt", old_ns),
        stored("_sprawl/topics/1", old_ns),
    )
    found = orphans((*removed, *kept), {b}, oldest_ns=now_ns, now_ns=now_ns)
    assert found == tuple(gone.key for gone in removed)
    assert orphans(removed, {b}, oldest_ns=START, now_ns=now_ns) == ()


def janitor_due() -> tuple[World, Node]:
    """Return a bucket with one orphaned object and a node whose janitor is due."""
    key = f"data/day=2024-10-01/{'f' * 32}-0000.parquet"
    world = World(bucket={key: b"left over"}, modified={key: START - 2 * DAY})
    node = Node(world, iter(()), START)
    node.planner.receive(Tick(), START)
    node.now_ns = START + JANITOR_INTERVAL_S * SECOND
    node.planner.receive(Tick(), node.now_ns)
    return world, node


def test_janitor_runs_between_uploads() -> None:
    world, node = janitor_due()
    for expected in (ListUploads, List, Delete):
        node.run_next(expected)
    assert world.bucket == {}
    assert node.planner.take() is None


def test_failed_cleanup_is_retried_within_minutes() -> None:
    world, node = janitor_due()
    for expected in (ListUploads, List):
        node.run_next(expected)
    delete = node.planner.take()
    assert isinstance(delete, Delete)
    node.planner.complete(delete, Failed("no response"), node.now_ns)
    again_ns = node.now_ns = node.now_ns + JANITOR_LATE_S * SECOND
    node.planner.receive(Tick(), again_ns - 1)
    assert node.planner.take() is None
    node.planner.receive(Tick(), again_ns)
    for expected in (List, Delete):
        node.run_next(expected)
    assert world.bucket == {}


def test_an_upload_during_a_cleanup_neither_waits_nor_loses_its_objects(monkeypatch):
    monkeypatch.setattr("sprawl.cloud.plan.planner.UPLOADS_INTERVAL_S", 10**9)
    planner, now_ns = UploadPlanner(age_s=0, local_bytes_max=0), START + 30 * DAY
    planner.receive(Sealed(window(1)), now_ns)
    now_ns += 2 * JANITOR_INTERVAL_S * SECOND
    planner.receive(Tick(), now_ns)
    assert planner.take() == List()
    assert planner.take() == Build(window(1))
    planner.complete(Build(window(1)), build_result(window(1)), now_ns)
    while (effect := planner.take()) is not None:
        planner.complete(effect, Done(), now_ns)
    assert planner.covered_lsn == window(1).end_lsn
    # The listing has an earlier attempt's object, whose key the upload has used again.
    earlier = ObjectInfo(build_result(window(1)).objects[0].key, 1, "", START)
    planner.complete(List(), Listed((earlier,), frozenset()), now_ns)
    assert planner.take() is None


def test_slow_cleanups_and_a_backlog_take_turns(monkeypatch):
    monkeypatch.setattr("sprawl.cloud.plan.planner.UPLOADS_INTERVAL_S", 10**9)
    planner, now_ns = UploadPlanner(age_s=0, local_bytes_max=0), START + DAY
    for number in range(3):
        planner.receive(Sealed(window(number)), now_ns)
    now_ns += 2 * JANITOR_INTERVAL_S * SECOND
    planner.receive(Tick(), now_ns)
    for number in range(3):
        assert planner.take() == List()
        now_ns += 3 * JANITOR_INTERVAL_S * SECOND
        planner.complete(List(), Listed((), frozenset()), now_ns)
        assert planner.take() == Build(window(number))
        now_ns += 2 * JANITOR_INTERVAL_S * SECOND
        planner.complete(Build(window(number)), build_result(window(number)), now_ns)
        while planner.is_uploading:
            planner.complete(planner.take(), Done(), now_ns)
        planner.complete(planner.take(), Done(), now_ns)  # The drop.


@pytest.mark.parametrize("slow_step", ["list", "delete", "list-uploads", "abort-uploads"])
def test_the_interval_between_cleanups_starts_when_one_ends(monkeypatch, slow_step):
    if slow_step.endswith("uploads"):
        interval_ns, other_interval = UPLOADS_INTERVAL_S * SECOND, "JANITOR_INTERVAL_S"
        upload = Upload("orphan", "id", START)
        steps = [(ListUploads(), UploadsListed((upload,))), (Delete((), (upload,)), Done())]
    else:
        interval_ns, other_interval = JANITOR_INTERVAL_S * SECOND, "UPLOADS_INTERVAL_S"
        key = build_result(window(0)).objects[0].key
        listed = Listed((ObjectInfo(key, 1, "", START),), frozenset(), is_final=True)
        steps = [(List(), listed), (Delete((key,), ()), Done())]
    monkeypatch.setattr(f"sprawl.cloud.plan.planner.{other_interval}", 10**9)
    planner, now_ns = UploadPlanner(age_s=0, local_bytes_max=0), START + 30 * DAY
    planner.receive(Tick(), now_ns)
    for _ in range(2):
        assert planner.wakes_ns(now_ns) == now_ns + interval_ns
        now_ns += interval_ns
        planner.receive(Tick(), now_ns)
        for step, result in steps:
            effect = planner.take()
            assert effect == step
            if isinstance(step, Delete) != slow_step.startswith("list"):
                now_ns += 3 * interval_ns
            planner.complete(effect, result, now_ns)
        assert planner.take() is None
    planner.receive(Sealed(window(1)), now_ns)
    assert planner.take() == Build(window(1))


def test_stale_uploads_are_aborted_despite_a_backlog() -> None:
    world = World(local=[window(number) for number in range(3)])
    node = Node(world, iter(()), START + DAY)
    due_ns = node.now_ns + UPLOADS_INTERVAL_S * SECOND
    looked_ns = node.now_ns = due_ns + CLOUD_RETRY_S_MIN * SECOND
    old_ns = looked_ns - UPLOAD_AGE_S * SECOND
    world.uploads = {"data/left": old_ns - 1, "data/new": old_ns}
    assert node.planner.take() == Build(window(0))
    node.planner.complete(Build(window(0)), Failed("no room"), due_ns)
    assert node.planner.wakes_ns(due_ns) == looked_ns
    node.planner.receive(Tick(), looked_ns)
    for expected in (ListUploads, Delete, Build):
        node.run_next(expected)
    assert set(world.uploads) == {"data/new"}


class Backlog:
    """A planner with 40 due windows, whose steps succeed at once unless the test holds them."""

    def __init__(self, *, permit_windows_max: int | None = None, size_bytes: int = 1) -> None:
        self.planner = UploadPlanner(age_s=0, local_bytes_max=0)
        self.now_ns = START + DAY
        self.done: list[Effect] = []
        self._permit_windows_max, self._size_bytes = permit_windows_max, size_bytes
        for number in range(40):
            self.planner.receive(Sealed(window(number)), self.now_ns)

    def run(self, holds: Callable[[Effect], bool]) -> list[Effect]:
        """Run until nothing more can start, and return the effects that were held."""
        held: list[Effect] = []
        while (effect := self.planner.take(self._permit_windows_max)) is not None:
            if holds(effect):
                held.append(effect)
            else:
                self.succeed(effect)
        return held

    def succeed(self, effect: Effect) -> None:
        result: Result = Done()
        if isinstance(effect, Build):
            result = build_result(effect.window, self._size_bytes)
        elif isinstance(effect, Record) and self._permit_windows_max:
            result = OwnSlotsCommitted()
        self.done.append(effect)
        self.planner.complete(effect, result, self.now_ns)

    def fail(self, effect: Effect) -> None:
        self.planner.complete(effect, Failed("refused"), self.now_ns)

    def end_backoff(self) -> None:
        self.now_ns = self.planner.wakes_ns(self.now_ns)
        self.planner.receive(Tick(), self.now_ns)

    def committed(self) -> list[LocalWindow]:
        return [one for step in self.done if isinstance(step, Record) for one in step.windows]


def is_put_from(first: int) -> Callable[[Effect], bool]:
    return lambda effect: isinstance(effect, Put) and effect.window.end_lsn > first * 100


@pytest.mark.parametrize("permit_windows_max", [None, 32])
def test_segments_in_memory_are_bounded_by_count_and_size(permit_windows_max: int | None) -> None:
    first = 7 if permit_windows_max else 10
    small = Backlog(permit_windows_max=permit_windows_max)
    assert len(small.run(is_put_from(first))) == CLOUD_UPLOAD_WINDOWS_MAX
    assert sum(isinstance(step, Build) for step in small.done) == first + CLOUD_UPLOAD_WINDOWS_MAX
    # Each window has two segments.
    large = Backlog(
        permit_windows_max=permit_windows_max, size_bytes=CLOUD_UPLOAD_BUFFER_BYTES // 4
    )
    assert len(large.run(is_put_from(first))) == 2


@pytest.mark.parametrize(
    ("cpu_cores", "memory_gib", "count"),
    [(0.5, 8, 1), (2, 1.9, 2), (4, 16, 2), (8, 16, 4), (64, 256, 6), (64, 0.5, 1), (64, 3, 3)],
)
def test_concurrent_builds_of_full_windows_scale_with_the_host(cpu_cores, memory_gib, count):
    pipeline = UploadPipeline()
    pipeline.concurrency = CLOUD_UPLOAD_WINDOWS_MAX
    pipeline.builds_max = expedited_builds_max(cpu_cores, int(memory_gib * GIB))
    for lsn in range(0, 10 * WINDOW_BYTES, WINDOW_BYTES):
        pipeline.add(LocalWindow(lsn, lsn + WINDOW_BYTES, START, START))
    steps = iter(lambda: pipeline.take(START, is_backing_off=False), None)
    assert [type(step) for step in steps] == [Build] * count


def test_later_windows_wait_for_a_failed_one_and_earlier_ones_do_not() -> None:
    backlog = Backlog()
    puts = backlog.run(is_put_from(0))
    for failing in (puts[3], puts[2]):
        backlog.fail(failing)
    for succeeding in (puts[1], puts[0]):
        backlog.succeed(succeeding)
    assert backlog.run(lambda _: False) == []
    assert backlog.committed() == [window(0), window(1)]
    assert backlog.planner.error == "refused"
    assert backlog.planner.wakes_ns(backlog.now_ns) == backlog.now_ns + CLOUD_RETRY_S_MIN * SECOND
    backlog.end_backoff()
    assert backlog.run(lambda _: True)[0] == Announce((window(2), window(3)))


def test_slow_puts_reduce_the_concurrency_to_one() -> None:
    backlog, held = Backlog(), list[Effect]()
    for _ in range(20):
        held += backlog.run(lambda step: isinstance(step, Put) and "data/" in step.built.key)
        backlog.now_ns += CLOUD_FAST_PUT_S * SECOND
        backlog.succeed(held.pop(0))
    assert held == []


def test_a_permit_covers_several_windows_and_commits_them_together() -> None:
    backlog = Backlog(permit_windows_max=3)
    backlog.run(lambda _: False)
    permits = [step.windows for step in backlog.done if isinstance(step, RequestPermit)]
    assert [step.windows for step in backlog.done if isinstance(step, Record)] == permits
    assert [len(windows) for windows in permits] == [3] * 13 + [1]
    assert backlog.committed() == [window(number) for number in range(40)]


def test_a_window_that_cannot_be_built_does_not_block_its_group() -> None:
    backlog = Backlog(permit_windows_max=32)
    for _ in range(6):
        (build,) = backlog.run(lambda step: isinstance(step, Build) and step.window == window(5))
        backlog.fail(build)
        backlog.end_backoff()
    assert backlog.committed() == [window(number) for number in range(5)]


def test_new_slots_restart_from_the_oldest_window_after_the_current_permit() -> None:
    backlog = Backlog(permit_windows_max=2)
    (record,) = backlog.run(lambda step: isinstance(step, Record))
    backlog.planner.receive(Assigned(), backlog.now_ns)
    backlog.succeed(record)
    assert backlog.run(lambda _: True) == [RequestPermit((window(0), window(1)))]


@pytest.mark.parametrize("permit_windows_max", [None, 32])
@pytest.mark.parametrize(
    ("is_filling", "put_s", "is_light"), [(True, 0, True), (False, 0, False), (True, 5, False)]
)
def test_compression_is_light_only_while_the_cpu_limits_uploads(
    permit_windows_max, is_filling, put_s, is_light
):
    backlog = Backlog(permit_windows_max=permit_windows_max)
    if is_filling:
        backlog.planner.receive(Expedited(), backlog.now_ns)
    while held := backlog.run(lambda effect: bool(put_s) and isinstance(effect, Put)):
        backlog.now_ns += put_s * SECOND
        for effect in held:
            backlog.succeed(effect)
    first, *_, last = backlog.committed()
    assert (first.compresses_lightly, last.compresses_lightly) == (False, is_light)
