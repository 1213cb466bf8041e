"""Have the worker process build, upload and verify the objects of a window."""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import attrgetter, itemgetter
from typing import Final

import msgspec

from sprawl._native import SegmentManifest, last_entries
from sprawl.cloud.commit.lost_batches import LostBatches, OmittedBatch
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.subscriptions_object import pack_states
from sprawl.cloud.commit.transaction_scans import TransactionScanner
from sprawl.cloud.plan.interfaces import LocalLog, Peers
from sprawl.cloud.plan.permits import Epochs, Sequences
from sprawl.cloud.plan.pipeline import BuiltObject, LocalWindow
from sprawl.cloud.plan.window_queries import ALL_SLOTS, INTERNAL_TOPIC_ID_MAX, WindowQueries
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import build_name
from sprawl.cloud.upload.coordinator_client import HeldPermit
from sprawl.cloud.upload.pacing import UploadPacing
from sprawl.errors import LogDamaged, NotFound, ObjectNotFound, Unavailable
from sprawl.limits import (
    CLOUD_BUILD_TIMEOUT_S,
    CLOUD_MERGE_RANGE_BYTES_MAX,
    CLOUD_OBJECT_BYTES_PER_S,
    CLOUD_OBJECT_TIMEOUT_S,
)
from sprawl.log.catalogue.manifest_records import Record, slot_records
from sprawl.log.index.windows import PartitionBatch, Window
from sprawl.log.recovery.scan import find_corruption
from sprawl.log.store.payloads import Corruption, LogBytes, Range, StoredRanges
from sprawl.util.decoding import prepared
from sprawl.worker.frames import Body
from sprawl.worker.work import Response

_log: Final = logging.getLogger("sprawl.log")
# Topics looked up per acquisition of the engine lock.
_TOPICS_PER_LOCK: Final = 200

# (start LSN, end LSN, replacement log entries) for each corrupt range of a window.
_Patches = Sequence[tuple[int, int, bytes]]


class BuildLost(Unavailable):
    """The worker no longer has a window's objects, usually because it restarted, or has none yet."""


@dataclass(frozen=True, slots=True)
class WindowBuild:
    """A build: the Parquet segments and metadata objects created from sealed log windows.

    ``epoch`` is the coordinator epoch when the build started.
    """

    epoch: int | None
    window: LocalWindow
    records: list[tuple[int, list[Record]]]
    """Manifest records by slot. Empty if the window holds only internal topics."""
    objects: tuple[BuiltObject, ...]
    manifests: Sequence[SegmentManifest] = ()

    @property
    def name(self) -> str:
        """The common prefix of the build's segment names, or "" if it has no segments."""
        return build_name(self.objects[0].key) if self.objects else ""


class _BuildResponse(msgspec.Struct):
    """The fields of the worker's response to ``segments.build``."""

    covers: list[tuple[int, int, int, int]]
    objects: list[tuple[str, int]]
    manifests: list[int]


class SegmentBuilder:
    """Converts sealed log windows to Parquet, then uploads and verifies them, in the worker."""

    def __init__(
        self,
        log: LocalLog,
        *,
        remote: RemoteStore,
        recorder: Recorder,
        window_queries: WindowQueries,
        peers: Callable[[], Peers | None],
        transactions: TransactionScanner,
        pacing: UploadPacing,
        lost_batches: LostBatches,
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
        self._transactions: Final = transactions
        self._pacing: Final = pacing
        self._lost_batches: Final = lost_batches
        # More requests that carry a whole window could exceed `WORKER_REQUEST_BYTES_MAX`.
        self._window_copies: Final = asyncio.Semaphore(2)

    async def pending_slots(self, window: LocalWindow, slots: Epochs) -> Sequences:
        """Map each of ``slots`` with data to upload in a log window to its last sequence there."""
        if not slots:
            return {}
        await self._require_intact_index(window)
        queries = self._window_queries
        return await queries.query(
            queries.last_sequences_of_build, self._find_windows(window), slots
        )

    async def build(
        self,
        window: LocalWindow,
        permit: HeldPermit | None = None,
        keep: Sequence[LocalWindow] = (),
        only_slots: Collection[int] | None = None,
    ) -> WindowBuild:
        """Convert a sealed log window to Parquet segments and metadata objects, in the worker.

        Include only the slots of an upload ``permit``, or ``only_slots``. Corrupt ranges are replaced
        with the batches that other replicas have. The worker discards all other builds but those
        that are in ``keep`` when the request is sent. Nothing is uploaded yet.
        """
        epoch = self._recorder.epoch
        await self._require_intact_index(window)
        topics: set[tuple[int, int]] = set()
        for stored in self._find_windows(window):
            topics |= await asyncio.to_thread(self._window_queries.topics, stored.first_lsn)
        slots = ALL_SLOTS if permit is None else permit.assignment.slots
        if only_slots is not None:
            slots = {slot: slots[slot] for slot in sorted(only_slots)}
        ids = sorted({topic_id for topic_id, slot in topics if slot in slots})
        if not ids:
            return WindowBuild(epoch, window, [], ())
        # Only a merge would compress the values later.
        is_mergeable = window.used_bytes < CLOUD_MERGE_RANGE_BYTES_MAX * len(topics)
        request = partial(
            self._request_build,
            epoch,
            window,
            ids,
            permit=permit,
            keep=keep,
            slots=slots,
            compresses_lightly=window.compresses_lightly and is_mergeable,
        )
        try:
            return await request(())
        except LogDamaged:
            # Omit the batches that no replica can read, and upload the rest.
            find_corrupt = partial(find_corruption, self._log_store.payloads)
            omitted: list[OmittedBatch] = []
            patches = [
                (one.lsn, one.end_lsn, await self._fetch_from_peers(stored, one, omitted))
                for stored in self._find_windows(window)
                for one in await asyncio.to_thread(find_corrupt, stored.first_lsn, stored.end_lsn)
            ]
            if not patches:
                raise
            build = await request(patches)
            await self._lost_batches.record(omitted, slots)
            return build

    def has_removed_rows(self, build: WindowBuild) -> bool:
        """Return whether a purge or retention has removed rows of a build since it was made. Blocks."""
        for manifest in build.manifests:
            ids = {span.topic_id for span in manifest.partitions}
            removals = [(*start, 0) for start in self._retention(ids)[0]]
            if manifest.usage(removals)[1] or not all(map(self._engine.topics.is_known, ids)):
                return True
        return False

    async def put(self, window: LocalWindow, built: BuiltObject) -> None:
        """Upload one object of a window's build. Raises BuildLost."""
        await self._transfer("segments.put", window, built)

    async def verify(self, window: LocalWindow, built: BuiltObject) -> bool:
        """Return whether an uploaded object equals the worker's copy. Raises BuildLost."""
        return (await self._transfer("segments.check", window, built)).members["is_equal"] is True

    async def _transfer(self, name: str, window: LocalWindow, built: BuiltObject) -> Response:
        fields = {
            "prefix": self._recorder.prefix.path,
            "window": window.first_lsn,
            "key": built.key,
            **self._pacing.request_fields(built.size_bytes),
        }
        # Allow for the transfer time on a slow link.
        timeout_s = CLOUD_OBJECT_TIMEOUT_S + built.size_bytes / CLOUD_OBJECT_BYTES_PER_S
        try:
            return await self._object_store.call(name, fields, timeout_s=timeout_s)
        except ObjectNotFound as error:
            raise BuildLost(error.detail, retry_after_s=1) from error

    def _find_windows(self, window: LocalWindow | Window) -> Sequence[Window]:
        """Return the sealed windows in the range of ``window`` that are still on disk."""
        windows = self._windows.all
        find = partial(bisect_left, windows, key=attrgetter("first_lsn"))
        return windows[find(window.first_lsn) : find(window.end_lsn)]

    def _require_windows(self, window: LocalWindow | Window) -> Sequence[Window]:
        if not (windows := self._find_windows(window)):
            raise BuildLost(f"window {window.first_lsn} has been deleted", retry_after_s=1)
        return windows

    async def _require_intact_index(self, window: LocalWindow) -> None:
        # A build from an incomplete index would omit topics.
        for stored in self._find_windows(window):
            if not await self._disk.verify_index(stored):
                raise LogDamaged(
                    f"index of window {stored.first_lsn} was corrupt and has been rebuilt"
                )

    async def _fetch_from_peers(
        self, stored: Window, corrupt: Corruption, omitted: list[OmittedBatch]
    ) -> bytes:
        """Fetch the batches of a corrupt LSN range from other replicas, in log order.

        Add those that none has to ``omitted``. Replicas drop their copies after the upload, so this
        raises Unavailable if a peer that may have a batch does not respond. It also does if a single
        node lacks a log file.
        """
        peers, start, end = self._peers(), corrupt.lsn, corrupt.end_lsn
        has_missing_file = self._log_store.files.has_missing_file
        if not self._disk.is_replica and await asyncio.to_thread(has_missing_file, start, end):
            paths = ", ".join(map(str, self._log_store.missing_files()))
            raise Unavailable(
                f"log files are missing: {paths}; put them back, or create empty files with these "
                "names to accept the loss, and restart the node",
                retry_after_s=1,
            )
        if not self._find_windows(stored):
            return b""
        entries = await asyncio.to_thread(
            lambda: sorted(self._windows.batches_at(stored, start, end), key=itemgetter(4))
        )
        intact: list[bytes] = []
        for entry in entries:
            topic_id, partition, offset, _, _, length = entry
            if topic_id > INTERNAL_TOPIC_ID_MAX:
                data = b"" if peers is None else await peers.read_entry(topic_id, partition, offset)
                if len(data) == length:
                    intact.append(data)
                else:
                    omitted.append(await asyncio.to_thread(self._describe_omitted, stored, entry))
        read_header = partial(self._disk.range_from_entry_header, corrupt.header, corrupt.why)
        if not entries and (lost := await asyncio.to_thread(read_header)):
            omitted.append((lost.topic_id, lost.partition, lost.first, lost.end, stored.newest_ns))
        _log.warning(
            "log positions %d to %d are corrupt on this node; other nodes have %d of %d batches",
            start,
            end,
            len(intact),
            len(entries),
        )
        return b"".join(intact)

    def _describe_omitted(self, stored: Window, batch: PartitionBatch) -> OmittedBatch:
        topic_id, partition, offset, records, _, _ = batch
        found = next(self._windows.batches_in(stored, topic_id, partition, offset), None)
        append_ns = stored.newest_ns if found is None else found.append_ns
        return topic_id, partition, offset, offset + records, append_ns

    async def _request_build(
        self,
        epoch: int | None,
        window: LocalWindow,
        ids: list[int],
        patches: _Patches,
        *,
        permit: HeldPermit | None,
        keep: Sequence[LocalWindow],
        slots: Epochs,
        compresses_lightly: bool,
    ) -> WindowBuild:
        if permit is None:
            self._recorder.require_leading(epoch)
            # A standalone node repeats the whole of a partly committed build.
            is_replica = self._disk.is_replica
            covered = await asyncio.to_thread(self._catalogue.watermarks) if is_replica else []
            scope: dict[str, object] = {"covered": covered, "epoch": epoch}
        else:
            scope = {"covered": permit.covered, "epoch": permit.number}
        if slots is not ALL_SLOTS:
            scope["slots"] = [*slots]
        settled = await self._window_queries.query(self._settled_ranges, window)
        sections = await asyncio.to_thread(self._topic_sections, ids, settled)
        sections["aborted_bytes"] = await self._window_queries.query(
            self._encode_aborted, window, slots
        )
        windows = self._require_windows(window)
        transactions = await self._transactions.entries_with_markers(windows, slots)
        if transactions is not None:
            sections["transactions_bytes"] = transactions
        fields = {
            "window": window.first_lsn,
            "compresses_lightly": compresses_lightly,
            **self._pacing.request_fields(window.used_bytes),
            **{name: len(value) for name, value in sections.items()},
            **scope,
        }

        async def request(*entries: Body, has_file_ranges: bool) -> Response:
            kept = [one.first_lsn for one in keep if one != window]
            members = {**fields, "keep": kept, "has_file_ranges": has_file_ranges}
            body = *sections.values(), *entries
            return await self._object_store.call(
                "segments.build", members, *body, timeout_s=CLOUD_BUILD_TIMEOUT_S
            )

        sends_entries = patches or window.is_combined
        response = None if sends_entries else await self._build_from_files(window, slots, request)
        if response is None:
            async with self._window_copies:
                entries = await self._read_entries(window, slots, patches)
                response = await request(*entries, has_file_ranges=False)
        return await asyncio.to_thread(
            _decode_build, epoch, window, response.members, response.body
        )

    async def _build_from_files(
        self, window: LocalWindow, slots: Epochs, request: Callable[..., Awaitable[Response]]
    ) -> Response | None:
        """Have the worker read the log files. Return None if they are corrupt or change meanwhile."""
        async with self._disk.with_pruned_batches(window.first_lsn, slots) as dead:
            stored = await asyncio.to_thread(self._locate, window, dead)
        if stored is None or not stored.ranges:
            return None
        try:
            response = await request(msgspec.msgpack.encode(stored), has_file_ranges=True)
        except LogDamaged:
            return None
        is_unchanged = stored == await asyncio.to_thread(self._locate, window, dead)
        return response if is_unchanged else None

    def _locate(self, window: LocalWindow, dead: Sequence[Range]) -> StoredRanges | None:
        """Locate a window's data outside the ``dead`` ranges. Return None if some of it is lost."""
        live, at = [], window.first_lsn
        for start, end in (*sorted(dead), (window.end_lsn, window.end_lsn)):
            if at < start:
                live.append((at, start))
            at = max(at, end)
        return self._log_store.payloads.locate(live)

    def _encode_aborted(self, window: LocalWindow, slots: Epochs) -> bytes:
        """Encode the ranges of a window's aborted batches. Raises BuildLost if ``slots`` have open ones."""
        windows, aborted = self._require_windows(window), []
        for value in (value for one in windows for value in self._windows.partition_values(one)):
            # A snapshot can bring an open transaction after the window was found stable.
            if not self._is_stable(value, slots):
                detail = f"window {window.first_lsn} has records of an open transaction"
                raise BuildLost(detail, retry_after_s=1)
            aborted += self._engine.transactions.aborted_batches(value)
        return msgspec.msgpack.encode(aborted)

    def _is_stable(self, index_value: bytes, slots: Epochs) -> bool:
        """Return whether the batches of ``slots`` are below their last stable offsets."""
        log = self._engine.transactions
        for last in () if log.is_stable(index_value) else last_entries(index_value):
            if last.slot in slots and last.topic_id > INTERNAL_TOPIC_ID_MAX:
                with suppress(NotFound):
                    if last.end > log.last_stable_offset(*last.partition_id):
                        return False
        return True

    def _retention(
        self, ids: Iterable[int]
    ) -> tuple[list[tuple[int, int, int]], list[tuple[int, int]]]:
        """Return the ``start_offsets`` and ``classes`` of topics, for ``build_segments``."""
        starts: list[tuple[int, int, int]] = []
        classes = []
        for topic_id in ids:
            number, offsets = self._engine.topics.segment_retention(topic_id) or (0, [])
            starts += ((topic_id, at, offset) for at, offset in enumerate(offsets) if offset)
            classes.append((topic_id, number))
        return starts, classes

    def _settled_ranges(self, window: LocalWindow) -> list[tuple[int, int, int, int]]:
        """Return the settled ranges of a window's partitions, for ``build_segments``."""
        found: list[tuple[int, int, int, int]] = []
        if not (partitions := {one.id for one in self._engine.settled.partitions()}):
            return found
        for stored in self._require_windows(window):
            lasts = (
                it for one in self._windows.partition_values(stored) for it in last_entries(one)
            )
            ends = {it.partition_id: it.end for it in lasts if it.partition_id in partitions}
            for partition, end in ends.items():
                first = self._windows.first_offset_in(stored, *partition) or 0
                ranges = self._engine.settled.ranges(partition, first, end)
                found += ((*partition, *one) for one in ranges)
        return found

    def _topic_sections(
        self, ids: list[int], settled: list[tuple[int, int, int, int]]
    ) -> dict[str, bytes]:
        """Encode the retention, names and states of topics, by the request field that has their size."""
        names, states = [], []
        for at in range(0, len(ids), _TOPICS_PER_LOCK):
            page = ids[at : at + _TOPICS_PER_LOCK]
            names += self._engine.topics.for_segment(page)
            states += self._engine.topics.states(page)
        return {
            "retention_bytes": msgspec.msgpack.encode((*self._retention(ids), settled)),
            "topics_bytes": msgspec.json.encode(names),
            "states_bytes": pack_states(states),
        }

    async def _read_entries(
        self, window: LocalWindow, slots: Epochs, patches: _Patches
    ) -> list[Body]:
        """Read the entries of a build, except those of dropped slots."""
        entries: list[Body] = []
        for stored in self._require_windows(window):
            async with self._disk.with_pruned_batches(stored.first_lsn, slots) as dead:
                self._require_windows(stored)
                own = [one for one in patches if stored.first_lsn <= one[0] < stored.end_lsn]
                own += ((start, end, b"") for start, end in dead)
                entries += await asyncio.to_thread(list, self._read_window(stored, sorted(own)))
        return entries

    def _read_window(self, window: Window, patches: _Patches) -> Iterator[Body]:
        """Yield a window's entries. An unreadable range without a patch raises LogDamaged."""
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


def _decode_build(
    epoch: int | None, window: LocalWindow, fields: object, body: Body
) -> WindowBuild:
    response = msgspec.convert(fields, prepared(_BuildResponse))
    manifests, at = [], 0
    for length in response.manifests:
        manifests.append(SegmentManifest(bytes(body[at : at + length])))
        at += length
    objects = tuple(BuiltObject(key, size) for key, size in response.objects)
    return WindowBuild(epoch, window, slot_records(response.covers, manifests), objects, manifests)
