"""The planner against a model bucket and log, with failures and crashes at every step."""

import hashlib
import random
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import pytest

from sprawl.clock import SECOND_NS as SECOND
from sprawl.cloud.plan.planner import (
    Build,
    Built,
    BuiltObject,
    Check,
    Delete,
    Done,
    Drop,
    Effect,
    Event,
    Failed,
    List,
    Listed,
    ListUploads,
    LocalWindow,
    Mismatch,
    Put,
    Record,
    Requested,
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
    CLOUD_MISMATCHES_MAX,
    CLOUD_RETRY_S_MAX,
    CLOUD_RETRY_S_MIN,
    JANITOR_INTERVAL_S,
    JANITOR_LATE_S,
    JANITOR_OBJECT_AGE_S,
    UPLOAD_AGE_S,
    UPLOADS_INTERVAL_S,
)
from sprawl.log.index.windows import Window

DAY = 86_400 * SECOND
START = 20_000 * DAY
AGE_S = 60


def window(number: int) -> LocalWindow:
    """Windows of 100 bytes, one second each, from ``START`` on."""
    newest = START + number * SECOND
    return LocalWindow(number * 100, number * 100 + 100, newest - SECOND, newest)


def built(of: LocalWindow) -> dict[str, bytes]:
    """Return a window's objects by key: two segments and their manifests."""
    stem = hashlib.sha256(str(of.first_lsn).encode()).hexdigest()[:32]
    objects = {}
    for part in range(2):
        data = f"{stem} {part}".encode()
        objects[f"data/day=2024-10-04/{stem}-{part:04}.parquet"] = data
        objects[f"_sprawl/manifest/day=2024-10-04/{stem}-{part:04}"] = b"manifest of " + data
    return objects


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
        for gone in self.dropped:
            assert gone in self.recorded, gone
            for key, data in built(gone).items():
                assert self.bucket.get(key) == data, key


FAULTS = ("none", "before", "after", "differs", "dies before", "dies after")


class Crashed(Exception):
    """A simulated crash, which leaves the ``World`` intact."""


class Node:
    """A planner and a driver that performs its effects."""

    def __init__(self, world: World, faults: Iterator[str], now_ns: int) -> None:
        self.world, self.faults, self.now_ns = world, faults, now_ns
        self.planner = UploadPlanner(age_s=AGE_S, local_bytes_max=10_000)
        for known in world.local:
            self.planner.receive(Sealed(known, known in world.recorded), now_ns)

    def step(self) -> bool:
        """Perform one effect or advance to the next deadline. Return False when finished."""
        effect = self.planner.take()
        if effect is None:
            if not self.world.local:
                return False
            self.now_ns = max(self.now_ns + 1, self.planner.wakes_ns(self.now_ns))
            self.planner.receive(Tick(), self.now_ns)
            return True
        fault = next(self.faults, "none")
        if fault == "dies before":
            raise Crashed
        if fault == "before":
            self.planner.receive(Failed("no connection"), self.now_ns)
            return True
        event = self.perform(effect, is_corrupt=fault == "differs")
        self.world.assert_safe()
        if fault == "dies after":
            raise Crashed
        self.planner.receive(Failed("timed out") if fault == "after" else event, self.now_ns)
        return True

    def perform(self, effect: Effect, *, is_corrupt: bool) -> Event:
        world = self.world
        match effect:
            case Build():
                assert effect.window in world.local
                return Built(
                    tuple(
                        BuiltObject(key, len(data), hashlib.sha256(data).digest())
                        for key, data in built(effect.window).items()
                    )
                )
            case Put():
                data = built(effect.window)[effect.built.key]
                world.bucket[effect.built.key] = data[:-1] if is_corrupt else data
                world.modified[effect.built.key] = self.now_ns
            case Check():
                data = world.bucket.get(effect.built.key, b"")
                if is_corrupt or hashlib.sha256(data).digest() != effect.built.sha256:
                    return Mismatch()
            case Record():
                world.recorded.add(effect.window)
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


def run(world: World, faults: Iterator[str], steps_max: int = 5_000) -> int:
    """Restart the node until all windows are uploaded. Return the number of starts."""
    now_ns, lives = START, 0
    while True:
        lives += 1
        node = Node(world, faults, now_ns)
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
    uploads = tuple(BuiltObject(key, len(data), b"") for key, data in built(window(0)).items())
    while (effect := planner.take()) is not None:
        assert planner.take() is None
        seen.append(effect)
        planner.receive(Built(uploads) if isinstance(effect, Build) else Done(), now_ns)
    steps = [
        step for upload in uploads for step in (Put(window(0), upload), Check(window(0), upload))
    ]
    assert seen == [Build(window(0)), *steps, Record(window(0)), Drop(window(0))]
    assert planner.droppable is None


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("at", range(24))
def test_one_fault_at_any_step_loses_nothing(fault: str, at: int) -> None:
    world = World(local=[window(number) for number in range(2)])
    faults = iter(["none"] * at + [fault])
    lives = run(world, faults)
    assert lives == (2 if fault.startswith("dies") and at < 22 else 1)
    assert_all_moved(world, 2)


@pytest.mark.parametrize("seed", range(60))
def test_many_faults_lose_nothing(seed: int) -> None:
    choose = random.Random(seed)
    world = World(local=[window(number) for number in range(5)])
    weights = [choose.random() for _ in FAULTS]
    faults = choose.choices(FAULTS, weights, k=400)
    run(world, iter(faults))
    assert_all_moved(world, 5)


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
        planner.receive(Failed("refused"), now_ns)
        assert planner.error == "refused"
        assert planner.take() is None
        waits.append((planner.wakes_ns(now_ns) - now_ns) // SECOND)
        now_ns = planner.wakes_ns(now_ns)
        planner.receive(Tick(), now_ns)
    assert waits == [1, 2, 4, 8, 16, 32, CLOUD_RETRY_S_MAX, CLOUD_RETRY_S_MAX, CLOUD_RETRY_S_MAX]
    planner.receive(Built(()), now_ns) if planner.take() else None
    assert planner.error is None


def test_mismatched_object_is_uploaded_again_and_then_reported() -> None:
    planner, now_ns = UploadPlanner(age_s=0, local_bytes_max=0), START
    planner.receive(Sealed(window(0)), now_ns)
    upload = BuiltObject("data/x", 1, b"")
    assert planner.take() == Build(window(0))
    planner.receive(Built((upload,)), now_ns)
    for times in range(CLOUD_MISMATCHES_MAX):
        assert planner.error is None, times
        assert planner.take() == Put(window(0), upload)
        planner.receive(Done(), now_ns)
        assert planner.take() == Check(window(0), upload)
        planner.receive(Mismatch(), now_ns)
    assert planner.error is not None and "data/x" in planner.error
    assert planner.take() is None


def test_upload_of_a_deleted_window_is_abandoned() -> None:
    planner = UploadPlanner(age_s=0, local_bytes_max=0)
    planner.receive(Sealed(window(0)), START)
    planner.receive(Sealed(window(1)), START)
    assert planner.take() == Build(window(0))
    planner.receive(WindowsDeleted(100), START)
    planner.receive(Failed("the window is gone"), START)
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
        effect = node.planner.take()
        assert isinstance(effect, expected)
        node.planner.receive(node.perform(effect, is_corrupt=False), node.now_ns)
    assert world.bucket == {}
    assert node.planner.take() is None


def test_failed_cleanup_is_retried_within_minutes() -> None:
    world, node = janitor_due()
    for expected in (ListUploads, List):
        effect = node.planner.take()
        assert isinstance(effect, expected)
        node.planner.receive(node.perform(effect, is_corrupt=False), node.now_ns)
    assert isinstance(node.planner.take(), Delete)
    node.planner.receive(Failed("no response"), node.now_ns)
    again_ns = node.now_ns + JANITOR_LATE_S * SECOND
    node.planner.receive(Tick(), again_ns - 1)
    assert node.planner.take() is None
    node.planner.receive(Tick(), again_ns)
    for expected in (List, Delete):
        effect = node.planner.take()
        assert isinstance(effect, expected)
        node.planner.receive(node.perform(effect, is_corrupt=False), again_ns)
    assert world.bucket == {}


def test_stale_uploads_are_aborted_despite_a_backlog() -> None:
    world = World(local=[window(number) for number in range(3)])
    node = Node(world, iter(()), START + DAY)
    due_ns = node.now_ns + UPLOADS_INTERVAL_S * SECOND
    looked_ns = due_ns + CLOUD_RETRY_S_MIN * SECOND
    old_ns = looked_ns - UPLOAD_AGE_S * SECOND
    world.uploads = {"data/left": old_ns - 1, "data/new": old_ns}
    assert isinstance(node.planner.take(), Build)
    node.planner.receive(Failed("no room"), due_ns)
    assert node.planner.wakes_ns(due_ns) == looked_ns
    node.planner.receive(Tick(), looked_ns)
    for expected in (ListUploads, Delete, Build):
        effect = node.planner.take()
        assert isinstance(effect, expected)
        node.planner.receive(node.perform(effect, is_corrupt=False), looked_ns)
    assert set(world.uploads) == {"data/new"}
