"""Replace the inputs of a merge with its staged outputs, and finish that after a failure.

Invariants:

- No output leaves the trash before the merge record is stored and the coordinator has then proved
  that it is not deposed. Every later coordinator thus finds the record before it changes a segment.
- A merge is discarded only while no slot references an output. Otherwise it is rolled forward.
- An input goes to the trash only after no slot references it.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.slot_requests import Append
from sprawl.cloud.store.layout import (
    DATA_PREFIX,
    MANIFESTS_PREFIX,
    TOPICS_PREFIX,
    build_name,
    is_merge_record_key,
    manifest_key,
    object_day,
    object_name,
    topics_key,
    trash_key,
)
from sprawl.cloud.store.merge_record import MergeRecord, decode_merge_record
from sprawl.errors import LogDamaged, ObjectDamaged, ObjectNotFound, Unavailable
from sprawl.limits import MANIFEST_BATCH_BYTES, REVISION_SLOT_BYTES_MAX
from sprawl.log.catalogue.manifest_records import (
    Record,
    original_key,
    replacement_records,
    slot_records,
)
from sprawl.util.concurrency import map_concurrently

_BACKUP_POLL_S: Final = 1.0
# If the store cannot copy an object, the worker holds it in memory twice.
_SEGMENT_COPIES_MAX: Final = 4


class MergeCommitter:
    """Commits merges on the coordinator. ``erasure_lock`` is held during a full pass."""

    def __init__(
        self,
        recorder: Recorder,
        *,
        erasure_lock: asyncio.Lock,
        is_backup_running: Callable[[], bool],
        now_ns: Callable[[], int],
    ) -> None:
        self._recorder: Final = recorder
        self._ownership: Final = recorder.ownership
        self._prefix: Final = recorder.prefix
        self._erasure_lock: Final = erasure_lock
        self._is_backup_running: Final = is_backup_running
        self._now_ns: Final = now_ns
        self._last_installed_ns = 0
        # The merges that were announced, but had no record when this node looked.
        self._unrecorded_keys: set[str] = set()

    @property
    def has_unfinished(self) -> bool:
        """Whether a merge may be waiting for ``finish_interrupted``."""
        return not self._unrecorded_keys.issuperset(self._announced_keys())

    async def are_current(self, keys: Collection[str], epoch: int | None) -> bool:
        """Return whether the slots reference exactly these segments of their builds."""
        referenced = await self._recorder.inventory.referenced(_days_of(keys), epoch)
        return _of_builds(referenced, set(map(build_name, keys))) == set(keys)

    async def are_unchanged(self, segments: Sequence[SegmentManifest], epoch: int | None) -> bool:
        """Like ``are_current``, but accept segments that exist although no slot references them."""
        keys = {one.key for one in segments}
        referenced = await self._recorder.inventory.referenced(_days_of(keys), epoch)
        return _of_builds(referenced, set(map(build_name, keys))) <= keys and all(
            await map_concurrently(self._prefix.has, keys)
        )

    async def commit(
        self,
        inputs: Sequence[SegmentManifest],
        outputs: Sequence[SegmentManifest],
        epoch: int,
        *,
        stale_keys: Mapping[int, list[str]] | None = None,
    ) -> bool:
        """Commit a staged merge. Return False if an input has changed since it was selected.

        In a repair, ``stale_keys`` has the segments that some slots reference instead of ``inputs``.
        """
        record = MergeRecord([one.key for one in inputs], [one.key for one in outputs])
        await asyncio.to_thread(_require_records_fit, inputs, outputs)
        while True:
            # A full pass would miss the rows that move to another segment after its scan.
            async with self._erasure_lock, self._recorder.maintenance(epoch):
                if not self._is_backup_running():
                    return await self._commit(record, inputs, stale_keys or {}, epoch)
            await asyncio.sleep(_BACKUP_POLL_S)

    async def finish_interrupted(self, epoch: int | None) -> None:
        """Finish or discard the recorded merges. ``Recorder.maintenance`` calls this."""
        unrecorded = set()
        for key in self._announced_keys():
            if (data := await self._prefix.get(key)) is None:
                # The record may still arrive. The janitor removes its name after a day.
                unrecorded.add(key)
            else:
                await self._finish(decode_merge_record(key, data), (), {}, epoch)
        self._unrecorded_keys = unrecorded

    def _announced_keys(self) -> list[str]:
        days = self._ownership.disposable_days
        keys = (f"{MANIFESTS_PREFIX}day={day}/{name}" for name, day in days.items())
        return [key for key in keys if is_merge_record_key(key)]

    async def _commit(
        self,
        record: MergeRecord,
        inputs: Sequence[SegmentManifest],
        stale_keys: Mapping[int, list[str]],
        epoch: int,
    ) -> bool:
        if stale_keys:
            is_current = await self.are_unchanged(inputs, epoch)
        else:
            is_current = await self.are_current(record.inputs, epoch)
        if not is_current:
            await self._delete_staged(record)
            return False
        await self._recorder.begin_upload([record.key])
        try:
            await self._prefix.put_verified(record.key, record.encode())
        except ObjectDamaged:
            # A corrupt record would block all maintenance.
            await self._prefix.put_verified(record.key, record.encode())
        return await self._finish(record, inputs, stale_keys, epoch)

    async def _finish(
        self,
        record: MergeRecord,
        inputs: Sequence[SegmentManifest],
        stale_keys: Mapping[int, list[str]],
        epoch: int | None,
    ) -> bool:
        """Roll a recorded merge forward, or else discard it and return False."""
        recorder, days = self._recorder, _days_of(record.inputs)
        await self._ownership.acquire()
        referenced = await recorder.inventory.referenced(days, epoch)
        remaining = _of_builds(referenced, record.input_builds)
        await recorder.confirm_leadership(epoch)
        if _of_builds(referenced, {record.build}):
            is_committed = True  # A slot references an output, so it cannot be discarded.
        elif stale_keys or remaining == set(record.inputs):
            # This is the commit point.
            is_committed = await self._publish(record)
        else:
            is_committed = False  # An input has changed.

        if is_committed:
            if remaining or stale_keys:
                inputs = inputs or await map_concurrently(self._download_input_manifest, remaining)
                await self._replace_inputs(record, inputs, stale_keys, epoch)
            await self._update_inventory(record, epoch)
            await self._trash_builds(record.inputs)
            await self._delete_staged(record)
        else:
            # The staged objects are also missing if a later coordinator has finished the merge.
            await recorder.confirm_leadership(epoch)
            await self._trash_builds(record.outputs)
        await self._prefix.delete(record.key)
        await self._ownership.acquire(unmark={object_name(record.key)})
        return is_committed

    async def _replace_inputs(
        self,
        record: MergeRecord,
        inputs: Sequence[SegmentManifest],
        stale_keys: Mapping[int, list[str]],
        epoch: int | None,
    ) -> None:
        outputs = await map_concurrently(self._prefix.manifest, record.outputs)
        keys_by_slot = await asyncio.to_thread(_keys_by_slot, inputs)
        for slot, keys in stale_keys.items():
            keys_by_slot.setdefault(slot, []).extend(keys)
        await self.install(keys_by_slot, outputs, epoch)

    async def _publish(self, record: MergeRecord) -> bool:
        """Copy the outputs out of the trash. Return False if one has expired there."""
        path, remote = self._prefix.path, self._prefix.remote

        async def publish(key: str) -> bool:
            return await self._prefix.has(key) or await remote.copy(
                path + trash_key(key), path + key, may_clone=True
            )

        if not all(await map_concurrently(publish, record.outputs, _SEGMENT_COPIES_MAX)):
            return False
        if not all(await map_concurrently(publish, map(manifest_key, record.outputs))):
            return False
        # From here on, a restore takes the outputs instead of the inputs.
        return await publish(topics_key(record.outputs[0]))

    async def _download_input_manifest(self, key: str) -> SegmentManifest:
        try:
            return await self._prefix.manifest(key)
        except ObjectNotFound:
            # This log is a copy from before the replacement.
            if (data := await self._prefix.get(trash_key(manifest_key(key)))) is None:
                raise
            return SegmentManifest(data)

    async def install(
        self,
        keys_by_slot: Mapping[int, list[str]],
        outputs: Sequence[SegmentManifest],
        epoch: int | None,
    ) -> None:
        """Have each slot replace its inputs. Uploads can commit between two requests."""
        recorder, days = self._recorder, _days_of(one.key for one in outputs)
        self._last_installed_ns = max(self._last_installed_ns + 1, self._now_ns())
        batches = _record_batches(keys_by_slot, outputs, self._last_installed_ns)
        for batch in await asyncio.to_thread(list, batches):
            async with recorder.commit_lock:
                recorder.inventory.invalidate(days)
                await recorder.leaders.require(Append(batch), epoch, batch)

    async def _update_inventory(self, record: MergeRecord, epoch: int | None) -> None:
        """Unlist the inputs. Raises Unavailable if a slot still references one."""
        recorder, days = self._recorder, _days_of(record.inputs)
        async with recorder.commit_lock:
            recorder.inventory.invalidate(days)
            for day in days:
                keys = await recorder.inventory.newest(day, epoch)
                if remaining := _of_builds(keys, record.input_builds):
                    detail = f"a slot still references the merged segment {min(remaining)}"
                    raise Unavailable(detail, retry_after_s=1)
            await recorder.update_inventory(days, epoch)
            recorder.commits_count += 1

    async def _trash_builds(self, segments: Sequence[str]) -> None:
        """Move all objects of the segments' builds to the trash, including other revisions."""
        builds = set(map(build_name, segments))
        listed = await self._prefix.build_objects(_days_of(segments))
        keys = {one.key for one in listed if object_name(one.key).partition("-")[0] in builds}
        keys.update(segments, map(manifest_key, segments), map(topics_key, segments))
        # A build without its topics object is ignored. SQL engines see only the segments.
        for prefix in (TOPICS_PREFIX, MANIFESTS_PREFIX, DATA_PREFIX):
            await map_concurrently(
                lambda key: self._recorder.discard([key], ()),
                sorted(k for k in keys if k.startswith(prefix) and not is_merge_record_key(k)),
            )

    async def _delete_staged(self, record: MergeRecord) -> None:
        keys = [*record.outputs, *map(manifest_key, record.outputs), topics_key(record.outputs[0])]
        await map_concurrently(self._prefix.delete, map(trash_key, keys))


def _days_of(keys: Iterable[str]) -> set[str]:
    return set(map(object_day, keys))


def _of_builds(segments: Iterable[str], builds: Collection[str]) -> set[str]:
    return {key for key in segments if build_name(key) in builds}


def _keys_by_slot(inputs: Iterable[SegmentManifest]) -> dict[int, list[str]]:
    """Return the segments that each slot may reference."""
    keys: dict[int, list[str]] = {}
    for manifest in inputs:
        key, slots = manifest.key, {span.slot for span in manifest.partitions}
        if original_key(key) != key:
            # Compaction leaves an empty part in a slot whose ranges it removes.
            slots.update(slot for slot, *_ in manifest.covers)
        for slot in slots:
            keys.setdefault(slot, []).append(key)
    return keys


def _record_batches(
    keys_by_slot: Mapping[int, list[str]], outputs: Sequence[SegmentManifest], merged_ns: int
) -> Iterator[dict[int, list[Record]]]:
    """Yield the replacement records by slot. No slot spans two batches."""
    batch: dict[int, list[Record]] = {}
    size = 0
    for slot, (*parts, _watermark) in slot_records(outputs[0].covers, outputs):
        if slot in keys_by_slot:
            batch[slot] = replacement_records(slot, merged_ns, keys_by_slot[slot], parts)
            size += sum(len(value) for _, value in batch[slot])
        if size >= MANIFEST_BATCH_BYTES:
            yield batch
            batch, size = {}, 0
    if batch:
        yield batch


def _require_records_fit(
    inputs: Sequence[SegmentManifest], outputs: Sequence[SegmentManifest]
) -> None:
    for batch in _record_batches(_keys_by_slot(inputs), outputs, 0):
        for slot, records in batch.items():
            if (size := sum(len(value) for _, value in records)) > REVISION_SLOT_BYTES_MAX:
                raise LogDamaged(f"slot {slot} needs {size} bytes, over {REVISION_SLOT_BYTES_MAX}")
