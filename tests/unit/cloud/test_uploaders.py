"""Two nodes with real logs and peer connections, each uploading the slots it leads."""

import asyncio
import dataclasses
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from sprawl._native import SlotTable, slot_of
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.plan.pipeline import BuiltObject, LocalWindow
from sprawl.cloud.plan.planner import List, Listed
from sprawl.cloud.store.client import WORK_MODULE, RemoteStore
from sprawl.cloud.store.layout import SUBSCRIPTIONS_KEY
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.upload.steps import UploadSteps
from sprawl.errors import StoreUnreachable
from sprawl.limits import SLOTS_COUNT
from sprawl.system.clock import SystemClock
from sprawl.worker.host import Worker
from tests.unit.cloud.replica_pair import (
    ONE,
    THEIRS,
    TWO,
    Side,
    apply_table,
    is_equal,
    publish_all,
    replicating,
    two,
)
from tests.unit.cloud.tiering import EACH, TOPICS, cancel_tasks, in_bucket, is_uploaded, until

pytestmark = [pytest.mark.parametrize("kind", ["folder"]), pytest.mark.timeout(120)]
OURS = TOPICS[len(THEIRS) :]
Pair = tuple[Side, Side]


@pytest.fixture
async def pair(worker: Worker, place: StoreLocation, tmp_path: Path) -> AsyncIterator[Pair]:
    """The coordinator and a peer, each with its own worker and a replica of all topics."""
    own = Worker(
        [WORK_MODULE],
        spawn=lambda name, work: asyncio.get_running_loop().create_task(work, name=name),
        clock=SystemClock(),
        rng=random.Random(8),
    )
    async with two(worker, place, tmp_path) as sides, replicating(*sides):
        one, other = sides
        other.cloud._uploads.builder._object_store = RemoteStore(own, place, timeout_s=30)
        await publish_all(one, other)
        await until(lambda: is_equal(one, other))
        await one.storage.tier.evict_memory()
        one.cloud.lead(1)
        moving = [asyncio.ensure_future(side.cloud.run()) for side in sides]
        clock = asyncio.ensure_future(_keep_time(sides))
        try:
            yield sides
        finally:
            await cancel_tasks(*moving, clock)
            await own.stop()


async def until_healthy_peers(side, expected: list[str]) -> None:
    """Poll from a disconnected node. A bucket check begun before the fault can still succeed."""
    async with asyncio.timeout(60):
        while True:
            assert await side.cloud.session.check_writable()
            if await side.cloud.outage._poll_peers() == expected:
                return
            await asyncio.sleep(0.05)


async def _keep_time(sides: Pair) -> None:
    """Advance the clocks so that failed steps are retried."""
    while True:
        await asyncio.sleep(0.01)
        for side in sides:
            side.storage.now_ns += 20_000_000


def halt_after_puts(side: Side) -> tuple[asyncio.Event, asyncio.Event]:
    """Pause a node after each put. Return the events that signal the pause and resume it."""
    has_put, resume = asyncio.Event(), asyncio.Event()

    async def put(window: LocalWindow, built: BuiltObject) -> None:
        await UploadSteps._put(side.cloud._uploads.steps, window, built)
        has_put.set()
        await resume.wait()

    side.cloud._uploads.steps._put = put  # type: ignore[method-assign]
    return has_put, resume


def objects(place: StoreLocation, pattern: str) -> set[Path]:
    return set(Path(place.folder).rglob(pattern))


def segments(place: StoreLocation) -> set[Path]:
    return objects(place, "*.parquet")


def has_uploaded(side: Side, topics: tuple[str, ...] = TOPICS) -> Callable[[], bool]:
    return lambda: all(is_uploaded(side.storage, topic) for topic in topics)


def is_there_once(place: StoreLocation) -> bool:
    return sorted(in_bucket(place).values()) == [1] * len(TOPICS) * EACH


@pytest.mark.long
async def test_request_on_one_node_makes_every_leader_upload(
    pair: Pair, place: StoreLocation
) -> None:
    one, other = pair
    one.cloud.request_sealed_upload()
    await until(has_uploaded(one))
    assert is_there_once(place)
    pieces = [manifest for _, manifest in one.cloud.catalogue.manifest_parts()]
    slots = {
        frozenset(piece.covers[0][0] for piece in pieces if piece.key == key)
        for key in {piece.key for piece in pieces}
    }
    assert slots == {frozenset(slot_of(topic, 0) for topic in some) for some in (OURS, THEIRS)}
    assert one.cloud.stats().uploaded_bytes > 0 and other.cloud.stats().uploaded_bytes > 0
    assert objects(place, SUBSCRIPTIONS_KEY)
    await until(lambda: one.cloud.stats().waiting_windows == 0)
    assert not one.cloud.stats().is_degraded and not other.cloud.stats().is_degraded


@pytest.mark.long
async def test_non_coordinator_frees_disk_space(pair: Pair) -> None:
    _, other = pair
    await other.storage.tier.evict_memory()
    end_lsn = other.storage.tier.windows.all[-1].end_lsn

    def has_room() -> bool:
        left = [one for one in other.storage.tier.windows.all if one.end_lsn <= end_lsn]
        if left:
            other.cloud.make_room()
        return not left

    await until(has_room)
    assert has_uploaded(other)()


@pytest.mark.long
async def test_cleanup_keeps_objects_that_a_peer_is_uploading(
    pair: Pair, place: StoreLocation
) -> None:
    one, other = pair
    has_put, resume = halt_after_puts(other)
    one.cloud.request_sealed_upload()
    await has_put.wait()
    await until(has_uploaded(one, OURS))
    listed = await one.cloud._uploads.uploader._perform(List())
    assert isinstance(listed, Listed)
    assert len(segments(place)) == 2
    assert {path.stem for path in segments(place)} <= listed.named
    resume.set()
    await until(has_uploaded(one))
    assert is_there_once(place)


@pytest.mark.long
async def test_stale_leader_cannot_commit(pair: Pair, place: StoreLocation) -> None:
    one, other = pair
    has_put, resume = halt_after_puts(other)
    one.cloud.request_sealed_upload()
    await has_put.wait()
    await until(has_uploaded(one, OURS))
    before = segments(place)
    table = SlotTable([ONE, TWO], [(0, 2, [0, 1], 3)] * SLOTS_COUNT, 2)
    for side in pair:
        apply_table(side, table)
    one.state = dataclasses.replace(one.state, table=table)
    await until(has_uploaded(one))
    assert len(before - segments(place)) == 1
    assert is_there_once(place)
    answers: list[bool] = []

    async def commit(node_id: str, number: int) -> bool:
        answers.append(await Recorder.commit(one.cloud.recorder, node_id, number))
        return answers[-1]

    one.cloud.recorder.commit = commit  # type: ignore[method-assign]
    resume.set()
    await until(lambda: bool(answers) and not one.cloud.recorder.permits.is_busy)
    assert answers == [False]
    assert is_there_once(place)


@pytest.mark.long
async def test_warning_names_the_leader_that_cannot_upload(
    pair: Pair, place: StoreLocation, caplog: pytest.LogCaptureFixture
) -> None:
    one, other = pair

    async def put(window: LocalWindow, built: BuiltObject) -> None:
        raise StoreUnreachable("connection refused")

    other.cloud._uploads.steps._put = put  # type: ignore[method-assign]
    one.cloud.request_sealed_upload()
    warning = "because node two cannot upload the slots it leads: uploading: connection refused"
    await until(lambda: warning in caplog.text)
    await until(has_uploaded(one, OURS))
    assert one.cloud.stats().waiting_windows > 0
    del other.cloud._uploads.steps._put
    await until(has_uploaded(one))
    assert is_there_once(place)


async def test_only_a_disconnected_node_prefers_connected_peers(
    pair: Pair, place: StoreLocation
) -> None:
    one, other = pair
    assert await other.cloud.outage._poll_peers() == []
    other.cloud.session._object_store = RemoteStore(
        other.cloud.session._object_store.worker,
        dataclasses.replace(place, bucket="another"),
        timeout_s=30,
    )
    await until_healthy_peers(other, [ONE])
    (history,) = objects(place, "history")
    history.unlink()
    # The peer has not noticed the missing marker yet.
    assert not one.cloud.stats().is_degraded
    assert await other.cloud.outage._poll_peers() == []


@pytest.mark.parametrize("is_coordinator", [True, False])
async def test_disconnected_coordinator_ignores_upload_errors_of_peers(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, is_coordinator: bool
) -> None:
    requester, peer = pair if is_coordinator else pair[::-1]
    monkeypatch.setattr(
        requester.cloud.session, "_connect", AsyncMock(side_effect=StoreUnreachable("away"))
    )
    monkeypatch.setattr(
        peer.cloud.early_uploader,
        "handle_request",
        AsyncMock(return_value="recording manifests: away"),
    )
    await until_healthy_peers(requester, [TWO] if is_coordinator else [])
    requester.cloud.outage._healthy_peers.nodes = frozenset({peer.node.node_id})
    await until_healthy_peers(requester, [peer.node.node_id])


@pytest.mark.long
async def test_failed_commit_for_a_peer_reveals_the_coordinators_outage(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pair
    has_put, resume = halt_after_puts(other)
    one.cloud.request_sealed_upload()
    await has_put.wait()
    await until(
        lambda: has_uploaded(one, OURS)() and not one.cloud._connection.planner.is_uploading
    )
    monkeypatch.setattr(
        one.cloud.session._object_store, "get", AsyncMock(side_effect=StoreUnreachable("away"))
    )
    monkeypatch.setattr("sprawl.cloud.connection.outage.CLOUD_OUTAGE_POLL_S", 0.05)
    monkeypatch.setattr("sprawl.cloud.connection.outage.CLOUD_LOCAL_OUTAGE_S", 0)
    seeking = asyncio.ensure_future(one.cloud.outage.run())
    resume.set()
    await until(lambda: one.cloud.outage.preferred_leaders == {TWO})
    await cancel_tasks(seeking)


@pytest.mark.long
async def test_one_permit_commits_several_windows(pair: Pair, place: StoreLocation) -> None:
    one, other = pair
    topic, rounds = THEIRS[0], 4
    for _ in range(rounds):
        await other.storage.publish(topic, EACH)
        await until(lambda: is_equal(one, other))
        await other.storage.tier.evict_memory()
    before = one.cloud.recorder.commits_count
    await other.cloud.flush()
    await until(lambda: other.cloud.catalogue.segments_count >= rounds)
    await until(lambda: not one.cloud.recorder.permits.is_busy)
    assert one.cloud.recorder.commits_count - before < rounds
    found = in_bucket(place)
    assert set(found.values()) == {1}
    assert max(offset for _, offset in found) == (rounds + 1) * EACH - 1
