"""Runs the real cloud tier against a simulated object store, on the virtual clock.

Upload planning, object building and verification, and manifest storage are production code. The
event loop, links and disk tier are simulated. A log segment may be deleted only when the bucket has
all of its messages, and in the end the bucket must have each message exactly once.
"""

import asyncio
import hashlib
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final, cast

import orjson

from sprawl._native import SegmentManifest
from sprawl.clock import SECOND_NS, SystemClock
from sprawl.cloud.plan.interfaces import LocalLog, Membership
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import DATA_PREFIX, HISTORY_KEY, MANIFESTS_PREFIX, cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Bytes, Deadline, ObjectInfo, Upload
from sprawl.cloud.store.worker import ObjectHandlers
from sprawl.cloud.tier import CloudTier
from sprawl.cloud.upload.worker import SegmentBuildHandlers
from sprawl.cluster.links import Channel
from sprawl.cluster.tiering_rpc import TieringRpc
from sprawl.errors import (
    ConnectionFailed,
    ObjectExists,
    ObjectNotFound,
    SprawlError,
    StoreUnreachable,
    Timeout,
    Unavailable,
    error_for,
)
from sprawl.limits import START_OFFSETS_TAKEN_MAX
from sprawl.log.catalogue.bucket_identity import CLUSTER_STATE, HISTORY_STATE
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.records import (
    start_offset_states,
    states_of_windows,
    subscription_changes,
    subscription_records,
)
from sprawl.log.cleanup.deletion import FindLostSpans
from sprawl.log.index.windows import Window, Windows, window_of
from sprawl.log.seal.manifest_apply import plan_catalogue_update
from sprawl.log.store.log_store import LogStore
from sprawl.worker.frames import Body
from sprawl.worker.work import Call, Response
from tests.sim.loop import Loop

if TYPE_CHECKING:
    from sprawl.cluster.links import Links
    from sprawl.worker.host import Worker
    from tests.sim.host import Host

# The fraction of runs that have a cloud tier. They are three times as expensive.
share = 1 / 64
CLUSTER_ID: Final = "c" * 32
PREFIX: Final = cluster_prefix(CLUSTER_ID)
_PLACE: Final = StoreLocation("simulated", "bucket")
_SNAPSHOT: Final = 4
_REQUEST, _RESPONSE, _FAILURE = 0, 1, 2
# Followers send this request every second; it is not a step of an upload.
_SYNC_OWNERSHIP: Final = b"\x92\x09"
_HEAD: Final = struct.Struct("<BQ")
# How long a listing may omit a new object.
_STALE_S: Final = 2
_SEAL_S: Final = 10.0
_ASK_S: Final = 40.0

Offsets = Counter[tuple[int, int, int]]
"""The number of copies of each message, by topic id, partition and offset."""


class Bucket:
    """An object store with errors before or after a request, partial writes and stale listings."""

    def __init__(self, rng: Random, now_ns: Callable[[], int]) -> None:
        self._rng: Final = rng
        self._now_ns: Final = now_ns
        # The first node would have written this before replication started.
        history = f'{{"version":1,"cluster_id":"{CLUSTER_ID}","history":"{CLUSTER_ID}"}}'
        self._objects: Final = {PREFIX + HISTORY_KEY: (history.encode(), 0)}
        self.fault_rate = 0.05
        """The probability of each kind of fault."""

    def _may_fail(self) -> None:
        if self._rng.random() < self.fault_rate:
            raise StoreUnreachable("the store answered 503")

    def put(
        self, key: str, data: Bytes, deadline: Deadline, *, create_only: bool = False
    ) -> ObjectInfo:
        self._may_fail()
        if create_only and key in self._objects:
            raise ObjectExists(f"{key} is there")
        is_whole = create_only or self._rng.random() >= self.fault_rate
        kept = bytes(data) if is_whole else bytes(data)[: len(data) // 2]
        self._objects[key] = kept, self._now_ns()
        self._may_fail()
        return self.head(key, deadline)

    def put_unverified(
        self, key: str, data: Bytes, deadline: Deadline, *, sha256: bytes | None = None
    ) -> None:
        del sha256
        self.put(key, data, deadline)

    def has_content(self, key: str, data: Bytes, deadline: Deadline) -> bool:
        return self.get(key, deadline) == bytes(data)

    def clone(self, key: str, target: str, deadline: Deadline) -> None:
        self._objects[target] = self.get(key, deadline), self._now_ns()
        self._may_fail()

    def supports_conditional_put(self, key: str, deadline: Deadline) -> bool:
        del key, deadline
        return True

    def get(
        self, key: str, deadline: Deadline, *, start: int = 0, length: int | None = None
    ) -> bytes:
        del deadline
        self._may_fail()
        if key not in self._objects:
            raise ObjectNotFound(f"{key} is not there")
        return self._objects[key][0][start : None if length is None else start + length]

    def head(self, key: str, deadline: Deadline) -> ObjectInfo:
        del deadline
        if key not in self._objects:
            raise ObjectNotFound(f"{key} is not there")
        data, modified_ns = self._objects[key]
        return ObjectInfo(key, len(data), "", modified_ns)

    def page(
        self, prefix: str, deadline: Deadline, *, after: str = "", limit: int = 1_000
    ) -> Sequence[ObjectInfo]:
        self._may_fail()
        is_stale = self._rng.random() < self.fault_rate
        until_ns = self._now_ns() - is_stale * _STALE_S * SECOND_NS
        keys = sorted(key for key in self._objects if key.startswith(prefix) and key > after)
        shown = [key for key in keys if self._objects[key][1] <= until_ns]
        return [self.head(key, deadline) for key in shown[:limit]]

    def delete(self, key: str, deadline: Deadline) -> None:
        del deadline
        self._may_fail()
        self._objects.pop(key, None)

    def uploads(self, prefix: str, deadline: Deadline) -> Sequence[Upload]:
        del prefix, deadline
        return ()

    def abort(self, upload: Upload, deadline: Deadline) -> None:
        raise AssertionError(f"{upload} was never begun")

    def prepare(self, deadline: Deadline, *, may_create: bool = True) -> None:
        del deadline, may_create
        self._may_fail()

    def check_creatable(self, deadline: Deadline) -> None:
        del deadline

    def close(self) -> None:
        """Do nothing, because there are no resources to release."""

    def messages(self) -> Offsets:
        """Count the messages in all segment objects that match their manifest's checksum."""
        found: Offsets = Counter()
        for key, (data, _) in self._objects.items():
            if key.startswith(PREFIX + MANIFESTS_PREFIX):
                try:
                    manifest = SegmentManifest(data)
                except SprawlError:
                    # A partial write that has not been retried yet.
                    continue
                segment, _ = self._objects.get(PREFIX + manifest.key, (b"", 0))
                if hashlib.sha256(segment).digest() == manifest.sha256:
                    for topic_id, partition, _, first, last, *_ in manifest.partitions:
                        found.update((topic_id, partition, at) for at in range(first, last + 1))
        return found

    def segments_count(self) -> int:
        """Return the number of data objects."""
        return sum(key.startswith(PREFIX + DATA_PREFIX) for key in self._objects)


class _Objects(ObjectHandlers):
    """The worker's object store handlers, connected to a simulated bucket."""

    def __init__(self, bucket: Bucket) -> None:
        super().__init__()
        self._store = bucket

    def load(self, call: Call) -> Response:
        return Response()


class Shelf:
    """A node's log segments and state records in a real ``LogStore``, which survives crashes."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self.store: Final = LogStore(folder, disk_bytes_max=0, is_new=True, clock=SystemClock())
        # A snapshot from the first node would contain these records.
        ours = bytes.fromhex(CLUSTER_ID)
        self.store.state.put({HISTORY_STATE: ours, CLUSTER_STATE: ours})
        self.windows: Final = Windows(self.store.index)
        self.begin_process()

    def begin_process(self) -> None:
        """Reload the catalogue from the store, as at startup."""
        self.catalogue = Catalogue(self.store)

    def seal(self, header: Any, items: Any, data: bytes) -> None:
        """Store a sealed log segment, and apply the cloud manifest records in it."""
        window = window_of(header)
        snapshot = (bytes(value) for key, value in items if key[8] == _SNAPSHOT)
        learned = plan_catalogue_update(self.store, self.catalogue, self.windows.all, window, items)
        self.store.payloads.append(window.first_lsn, [data])
        self.store.put_index(items)
        for states, deletes in subscription_changes(subscription_records(snapshot), window.end_lsn):
            self.store.state.put(states, deletes)
        if learned is not None:
            self.catalogue.apply(learned.slots)
            self.catalogue.remove_parts(learned.removed_keys)
        self.windows.append(window)


class _Disk:
    """The disk tier interface that the cloud tier uses."""

    def __init__(self, host: "Host", bucket: Bucket, shelf: Shelf) -> None:
        self._host: Final = host
        self._bucket: Final = bucket
        self._shelf: Final = shelf

    @property
    def is_replica(self) -> bool:
        return self._host.disk.is_replica

    async def verify_index(self, window: Window) -> bool:
        self._shelf.windows.verify_window_index(window)
        return True

    def with_pruned_batches(
        self, first_lsn: int, slots: Iterable[int]
    ) -> AbstractAsyncContextManager[tuple]:
        """Do nothing, because the simulation never prunes replicas."""
        return nullcontext(())

    async def has_corruption(self) -> bool:
        return False  # The simulated disk never corrupts data.

    async def wait_until_synced(self, end_lsn: int) -> None:
        self._host.turn()
        while len(self._host.disk.log) < end_lsn:
            await asyncio.sleep(0.01)

    async def put_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> None:
        self._shelf.store.state.put(states, deletes)

    async def run_transaction(self, action):
        action()

    async def save_start_offsets(self) -> None:
        while lows := self._host.engine.take_start_offsets(START_OFFSETS_TAKEN_MAX):
            await self.put_states(start_offset_states(lows))

    async def evict_memory(self) -> None:
        await self.seal_until_now()

    async def seal_until_now(self) -> int:
        head_lsn = self._host.engine.head_lsn()
        try:
            async with asyncio.timeout(_SEAL_S):
                await self.wait_until_synced(head_lsn)
                while self._host.disk.sealed_lsn < head_lsn:
                    self._host.seal(1)
                    await asyncio.sleep(0.1)
        except TimeoutError as error:
            raise Unavailable("the newest of the log is not committed", retry_after_s=1) from error
        return self._host.disk.sealed_lsn

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        raise AssertionError(f"unexpected repair read of offset {offset} in topic {topic_id}")

    async def release_to_cloud(self, window: Window, lost: FindLostSpans | None = None) -> None:
        """Delete a local log segment, asserting that the bucket has all of its messages."""
        shelf, name = self._shelf, self._host.name
        held = self._host.disk.offsets(window.first_lsn, window.end_lsn)
        missing = held - self._bucket.messages().keys()
        assert not missing, f"{name} deletes {missing}, which the bucket does not have"
        assert lost is None or not lost(window), (
            f"{name} deletes data that is unreadable in the bucket"
        )
        for states in states_of_windows(shelf.store, [window], lambda _: True):
            await self.put_states(states)
        for _ in shelf.store.drop_window(window.first_lsn, window.end_lsn):
            pass
        shelf.windows.drop_oldest()
        self._host.world.moved_count += 1


class _Worker:
    """The worker process. Calls run after a delay, even if the node has crashed meanwhile."""

    is_stopped = False

    def __init__(self, host: "Host", loop: Loop, bucket: Bucket) -> None:
        self._world: Final = host.world
        self._host: Final = host
        self._loop: Final = loop
        self._bucket: Final = bucket
        objects = _Objects(bucket)
        self._handlers: Final = {**objects.handlers(), **SegmentBuildHandlers(objects).handlers()}

    async def call(
        self,
        name: str,
        members: Mapping[str, object],
        *body: Body,
        timeout_s: float,
        urgency: int = 0,
    ) -> Response:
        del urgency
        world, future = self._world, self._loop.create_future()
        call = Call(members, b"".join(body), lambda: timeout_s)

        def act() -> None:
            try:
                answer: Response | SprawlError = self._handlers[name](call)
            except SprawlError as error:
                answer = error
            world.at(self._host, 0, _settle, future, answer)

        is_slow = world.rng.random() < self._bucket.fault_rate / 2
        world.later(world.rng.uniform(1, 4) if is_slow else world.rng.uniform(0.001, 0.05), act)
        answer: Response = await future
        return answer


class _Links:
    """Request/response calls between nodes on the cloud channel."""

    def __init__(self, host: "Host", loop: Loop, bucket: Bucket) -> None:
        self._host: Final = host
        self._loop: Final = loop
        self._bucket: Final = bucket
        self._open: Final[dict[int, tuple[str, asyncio.Future[bytes]]]] = {}
        self._numbers: Final = count(1)
        self._answer: Callable[[str, bytes], Awaitable[bytes]]

    def on_request(
        self, channel: Channel, answer: Callable[[str, bytes], Awaitable[bytes]]
    ) -> None:
        assert channel == Channel.CLOUD
        self._answer = answer

    def call(
        self, node_id: str, channel: Channel, body: bytes, timeout_s: float
    ) -> "asyncio.Future[bytes]":
        number, future, world = next(self._numbers), self._loop.create_future(), self._host.world
        is_poll = body.startswith(_SYNC_OWNERSHIP)
        if not is_poll and world.rng.random() < 4 * self._bucket.fault_rate:
            # Crash mid-upload, when only some slots may have recorded the manifest.
            world.later(world.rng.uniform(0, 0.01), world.kill_at_once, self._host)
        if not self._host.send(node_id, channel, _HEAD.pack(_REQUEST, number) + body):
            raise ConnectionFailed(f"there is no link to node {node_id}")
        self._open[number] = node_id, future
        self._loop.call_later(timeout_s, self._end, number, Timeout("the request timed out"))
        return future

    def _end(self, number: int, answer: object) -> None:
        if number in self._open:
            _settle(self._open.pop(number)[1], answer)

    def lose(self, peer: str) -> None:
        """Fail all pending calls to a disconnected peer."""
        for number in [number for number, (asked, _) in self._open.items() if asked == peer]:
            self._end(number, ConnectionFailed(f"the link to node {peer} ended"))

    def handle_message(self, peer: str, body: bytes) -> None:
        kind, number = _HEAD.unpack_from(body)
        rest = body[_HEAD.size :]
        if kind == _REQUEST:
            self._loop.create_task(self._serve(peer, number, rest))
        else:
            self._end(number, rest if kind == _RESPONSE else error_for(*orjson.loads(rest)))

    async def _serve(self, peer: str, number: int, body: bytes) -> None:
        try:
            kind, found = _RESPONSE, await self._answer(peer, body)
        except SprawlError as error:
            kind, found = _FAILURE, orjson.dumps((error.code, error.detail))
        self._host.send(peer, Channel.CLOUD, _HEAD.pack(kind, number) + found)


class Cloud:
    """One node's cloud tier, which starts once the log is replicated."""

    def __init__(self, host: "Host", bucket: Bucket, shelf: Shelf) -> None:
        self._host: Final = host
        self._loop: Final = Loop(host)
        self._links: Final = _Links(host, self._loop, bucket)
        self._worker: Final = _Worker(host, self._loop, bucket)
        self._disk: Final = _Disk(host, bucket, shelf)
        self._shelf: Final = shelf
        self._tier: CloudTier | None = None

    def start(self) -> None:
        """Start the tier unless it is running."""
        if self._tier is None:
            self._loop.within(self._start)

    def _start(self) -> None:
        shelf, host, worker = self._shelf, self._host, cast("Worker", self._worker)
        shelf.begin_process()
        tier = self._tier = CloudTier(
            LocalLog(
                engine=host.engine,
                disk=self._disk,
                store=shelf.store,
                windows=shelf.windows,
                catalogue=shelf.catalogue,
                positions=host.log.positions,
                now_ns=host.node_ns,
            ),
            RemoteStore(worker, _PLACE, timeout_s=5),
            Membership(peers=lambda: moves),
            cluster_id=CLUSTER_ID,
            age_s=1,
            local_bytes_max=1 << 30,
            run=_unexpected_read,
            locate=_unexpected_read,
        )
        ownership = tier.recorder.ownership
        # Both reach the links, and a seed must send the same bytes in every run.
        ownership._writer_id = f"{host.world.rng.getrandbits(128):032x}"
        ownership.location = (shelf.store.path.parent.name, "boot")  # type: ignore[misc]
        ownership.member_locations.add(ownership.location)
        ownership.set_fence = _never_fenced  # type: ignore[method-assign]
        moves = TieringRpc(host.name, cast("Links", self._links), lambda: host.state, tier)
        self._loop.create_task(_run_tier(tier, host.world.rng)).add_done_callback(
            lambda task: task.result()
        )

    def lead(self) -> None:
        """Tell the tier that this node has become the coordinator."""
        if self._tier is not None:
            epochs = sum(position.epoch for position in self._host.log.positions())
            self._loop.within(partial(self._tier.lead, epochs))

    def follow(self) -> None:
        """Tell the tier that this node is no longer the coordinator."""
        if self._tier is not None:
            self._loop.within(self._tier.follow)

    def handle_message(self, peer: str, body: bytes) -> None:
        """Handle a peer's message on the cloud channel."""
        if self._tier is not None:
            self._loop.within(partial(self._links.handle_message, peer, body))

    def lose(self, peer: str) -> None:
        """Handle the loss of a peer connection."""
        self._loop.within(partial(self._links.lose, peer))


async def _run_tier(tier: CloudTier, rng: Random) -> None:
    await tier.open()
    await asyncio.gather(tier.run(), _request_uploads(tier, rng))


async def _request_uploads(tier: CloudTier, rng: Random) -> None:
    """Request an immediate upload of all slots at random intervals."""
    while True:
        await asyncio.sleep(rng.uniform(0, _ASK_S))
        tier.request_sealed_upload()


def _never_fenced(reason: str) -> None:
    assert not reason, f"crashes and failovers fenced the cluster: {reason}"


def _unexpected_read(*_: object) -> Any:
    raise AssertionError("unexpected read from the cloud tier")


def _settle(future: "asyncio.Future[Any]", answer: object) -> None:
    if future.done():
        # The caller was cancelled.
        return
    if isinstance(answer, SprawlError):
        future.set_exception(answer)
    else:
        future.set_result(answer)
