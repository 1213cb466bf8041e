"""Send a window to the worker process, which builds, uploads and verifies its objects."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

import msgspec

from sprawl._native import SegmentManifest, sift_envelopes
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.subscriptions_object import pack_states
from sprawl.cloud.plan.interfaces import LocalLog, Peers
from sprawl.cloud.plan.permits import Epochs, Sequences
from sprawl.cloud.plan.planner import BuiltObject, LocalWindow
from sprawl.cloud.plan.window_queries import ALL_SLOTS, INTERNAL_TOPIC_ID_MAX, WindowQueries
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import SUBSCRIPTIONS_KEY, TOPICS_PREFIX, build_name
from sprawl.cloud.upload.coordinator_client import HeldPermit
from sprawl.errors import LogDamaged, ObjectNotFound
from sprawl.limits import CLOUD_BUILD_TIMEOUT_S, CLOUD_OBJECT_BYTES_PER_S, CLOUD_OBJECT_TIMEOUT_S
from sprawl.log.catalogue.manifest_records import Record, slot_records
from sprawl.log.checkpoint.records import load_subscriptions
from sprawl.log.index.windows import Window
from sprawl.log.recovery.scan import corrupt_ranges
from sprawl.log.store.payloads import Corruption, LogBytes
from sprawl.worker.frames import Body

_log: Final = logging.getLogger("sprawl.log")
# Topics looked up per acquisition of the engine lock.
_TOPICS_PER_LOCK: Final = 200

# (start LSN, end LSN, replacement log entries) for each corrupt range of a window.
_Patches = Sequence[tuple[int, int, bytes]]


class BuildMismatch(LogDamaged):
    """Converting a log window again produced objects that differ from the pending manifests."""


@dataclass(frozen=True, slots=True)
class WindowBuild:
    """A build: the Parquet segments and metadata objects created from one sealed log window.

    ``epoch`` is the coordinator epoch when the build started.
    """

    epoch: int | None
    window: LocalWindow
    records: list[tuple[int, list[Record]]]
    """Manifest records by slot. Empty if the window holds only internal topics."""
    objects: tuple[BuiltObject, ...]
    permit: HeldPermit | None = None
    """Set for a replicated log, where the coordinator creates the manifest records."""

    @property
    def name(self) -> str:
        """The common prefix of the build's segment names, or "" if it has no segments."""
        return build_name(self.objects[0].key) if self.objects else ""


class _BuildResponse(msgspec.Struct):
    """The fields of the worker's response to ``segments.build``."""

    covers: list[tuple[int, int, int, int]]
    objects: list[tuple[str, int, str]]
    manifests: list[int]


class SegmentBuilder:
    """Converts sealed log windows to Parquet, then uploads and verifies them, in the worker.

    The worker keeps only the objects of the most recently converted window.
    """

    def __init__(
        self,
        log: LocalLog,
        *,
        remote: RemoteStore,
        recorder: Recorder,
        window_queries: WindowQueries,
        peers: Callable[[], Peers | None],
    ) -> None:
        self._object_store: Final = remote
        self._recorder: Final = recorder
        self._engine: Final = log.engine
        self._disk: Final = log.disk
        self._log_store: Final = log.store
        self._windows: Final = log.windows
        self._catalogue: Final = log.catalogue
        self._window_queries: Final = window_queries
        self._peers: Final = peers

    async def pending_slots(self, window: LocalWindow, slots: Epochs) -> Sequences:
        """Map each of ``slots`` with data to upload in a log window to its last sequence there."""
        if not slots or (stored := self._find_window(window)) is None:
            return {}
        await self._require_intact_index(window)
        return await self._window_queries.query(
            self._window_queries.last_sequences_to_upload, stored, slots
        )

    async def build(self, window: LocalWindow, permit: HeldPermit | None = None) -> WindowBuild:
        """Convert a sealed log window to Parquet segments and metadata objects, in the worker.

        With an upload ``permit``, include only its slots. Corrupt ranges are replaced with the
        batches that other replicas have. Nothing is uploaded yet.
        """
        epoch = self._recorder.epoch
        if permit is None:
            # With a permit, ``pending_slots`` has checked the index.
            await self._require_intact_index(window)
        topics = await asyncio.to_thread(self._window_queries.topics, window.first_lsn)
        slots = ALL_SLOTS if permit is None else permit.assignment.slots
        ids = sorted({topic_id for topic_id, slot in topics if slot in slots})
        if not ids:
            return WindowBuild(epoch, window, [], ())
        try:
            return await self._request_build(epoch, window, ids, (), permit)
        except LogDamaged:
            corrupt = await asyncio.to_thread(
                corrupt_ranges, self._log_store.payloads, window.first_lsn, window.end_lsn
            )
            if not corrupt:
                raise
            # Omit the batches that no replica can read, and upload the rest.
            patches = [
                (start, end, await self._fetch_from_peers(window, start, end))
                for start, end in corrupt
            ]
            return await self._request_build(epoch, window, ids, patches, permit)

    async def put(self, built: BuiltObject, rebuild: Callable[[], Awaitable[WindowBuild]]) -> None:
        """Upload one object, calling ``rebuild`` first if the worker restarted and lost it."""
        fields = self._object_fields(built)
        try:
            await self._object_store.call("segments.put", fields, timeout_s=_timeout_s(built))
        except ObjectNotFound:
            if built not in (await rebuild()).objects and not _is_state_object(built):
                raise BuildMismatch(f"{built.key} changed when it was rebuilt") from None
            await self._object_store.call("segments.put", fields, timeout_s=_timeout_s(built))

    async def verify(self, built: BuiltObject) -> bool:
        """Read an uploaded object back and return whether it matches the worker's copy."""
        fields = self._object_fields(built)
        try:
            response = await self._object_store.call(
                "segments.check", fields, timeout_s=_timeout_s(built)
            )
        except ObjectNotFound:
            # The worker restarted. The planner uploads and verifies the object again.
            return False
        return response.members["is_equal"] is True

    def _object_fields(self, built: BuiltObject) -> dict[str, str]:
        sha256 = "" if _is_state_object(built) else built.sha256.hex()
        return {"prefix": self._recorder.prefix.path, "key": built.key, "sha256": sha256}

    def _find_window(self, window: LocalWindow) -> Window | None:
        return next((one for one in self._windows.all if one.first_lsn == window.first_lsn), None)

    async def _require_intact_index(self, window: LocalWindow) -> None:
        # A build from an incomplete index would omit topics.
        stored = self._find_window(window)
        if stored is not None and not await self._disk.verify_index(stored):
            raise LogDamaged(f"index of window {window.first_lsn} was corrupt and has been rebuilt")

    async def _fetch_from_peers(self, window: LocalWindow, start: int, end: int) -> bytes:
        """Fetch the batches of a corrupt LSN range from other replicas, in log order.

        Replicas drop their copies after the upload, so this raises Unavailable if a peer that may
        have a batch does not respond.
        """
        peers, stored = self._peers(), self._find_window(window)
        if peers is None or stored is None:
            return b""
        entries = await asyncio.to_thread(
            lambda: sorted(self._windows.batches_at(stored, start, end), key=itemgetter(4))
        )
        intact: list[bytes] = []
        for topic_id, partition, offset, _, _, length in entries:
            if topic_id > INTERNAL_TOPIC_ID_MAX:
                data = await peers.read_entry(topic_id, partition, offset)
                if len(data) == length:
                    intact.append(data)
        _log.warning(
            "log positions %d to %d are corrupt on this node; other nodes have %d of %d batches",
            start,
            end,
            len(intact),
            len(entries),
        )
        return b"".join(intact)

    async def _request_build(
        self,
        epoch: int | None,
        window: LocalWindow,
        ids: list[int],
        patches: _Patches,
        permit: HeldPermit | None,
    ) -> WindowBuild:
        if permit is None:
            self._recorder.require_leading(epoch)
            # A standalone node always builds the whole window.
            is_replica = self._disk.is_replica
            covered = await asyncio.to_thread(self._catalogue.watermarks) if is_replica else []
            scope = {"covered": covered, "epoch": epoch}
        else:
            scope = {"covered": permit.covered, "epoch": permit.number}
        slots = ALL_SLOTS if permit is None else permit.assignment.slots
        async with self._disk.with_pruned_batches(window.first_lsn, slots) as dead:
            patches = sorted([*patches, *((start, end, b"") for start, end in dead)])
            body, sizes = await asyncio.to_thread(self._request_body, window, ids, patches, permit)
        response = await self._object_store.call(
            "segments.build", {**sizes, **scope}, *body, timeout_s=CLOUD_BUILD_TIMEOUT_S
        )
        return await asyncio.to_thread(
            _decode_build, epoch, window, response.members, response.body
        )

    def _request_body(
        self, window: LocalWindow, ids: list[int], patches: _Patches, permit: HeldPermit | None
    ) -> tuple[list[Body], dict[str, int]]:
        """Return the body chunks of a ``segments.build`` request, and its metadata sizes.

        The chunks are the names and states of the topics in ``ids``, subscription states and then
        the log entries. ``patches`` has (start LSN, end LSN, replacement) for corrupt ranges; any
        other unreadable range raises LogDamaged. An upload ``permit`` limits entries to its slots.
        """
        names, states = [], []
        for at in range(0, len(ids), _TOPICS_PER_LOCK):
            page = ids[at : at + _TOPICS_PER_LOCK]
            names += self._engine.topics_for_segment(page)
            states += self._engine.topic_states(page)
        # With a permit, the coordinator uploads the subscription states.
        subscriptions = load_subscriptions(self._log_store.state) if permit is None else {}
        sections = {
            "topics_bytes": msgspec.json.encode(names),
            "states_bytes": pack_states(states),
            "subscriptions_bytes": pack_states(list(subscriptions.items())),
        }
        sizes = {name: len(value) for name, value in sections.items()}
        chunks = self._read_window(window, patches)
        if permit is not None:
            chunks = _filter_slots(chunks, [*permit.assignment.slots])
        return [*sections.values(), *chunks], sizes

    def _read_window(self, window: LocalWindow, patches: _Patches) -> Iterator[Body]:
        at = window.first_lsn
        for start, end, replacement in (*patches, (window.end_lsn, window.end_lsn, b"")):
            for part in self._log_store.payloads.iter_range(at, start):
                if isinstance(part, Corruption):
                    raise LogDamaged(
                        f"log positions {part.lsn} to {part.end_lsn}: {part.why}",
                        members={"lsn": part.lsn, "end_lsn": part.end_lsn},
                    )
                if isinstance(part, LogBytes):
                    yield part.data
            yield replacement
            at = max(at, end)


def _filter_slots(chunks: Iterable[Body], slots: Sequence[int]) -> Iterator[Body]:
    """Yield only the log entries of ``slots``, to send less to the worker. Raises LogDamaged."""
    rest = b""
    for chunk in chunks:
        kept, rest = sift_envelopes(rest, memoryview(chunk), slots)
        yield kept
    if rest:
        raise LogDamaged(f"the last log entry of a window is incomplete: {len(rest)} bytes")


def _decode_build(
    epoch: int | None, window: LocalWindow, fields: object, body: Body
) -> WindowBuild:
    response = msgspec.convert(fields, _BuildResponse)
    manifests, at = [], 0
    for length in response.manifests:
        manifests.append(SegmentManifest(bytes(body[at : at + length])))
        at += length
    objects = tuple(
        BuiltObject(key, size, bytes.fromhex(digest)) for key, size, digest in response.objects
    )
    return WindowBuild(epoch, window, slot_records(response.covers, manifests), objects)


def _timeout_s(built: BuiltObject) -> float:
    """Return the timeout for one object: a base value plus its transfer time on a slow link."""
    return CLOUD_OBJECT_TIMEOUT_S + built.size_bytes / CLOUD_OBJECT_BYTES_PER_S


def _is_state_object(built: BuiltObject) -> bool:
    """Return whether an object holds topic or subscription state, which a rebuild may change."""
    return built.key.startswith((TOPICS_PREFIX, SUBSCRIPTIONS_KEY))
