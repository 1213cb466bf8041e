"""Replace a segment with a revision that has fewer rows.

Uploading the revision's manifest commits it: the highest revision with a manifest always wins, and
an interrupted replacement is rolled forward. Only lower revisions go to the trash, so even a deposed
coordinator cannot remove one that is needed.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from sprawl._native import Engine, SegmentManifest
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.slot_requests import (
    Append,
    CountParts,
    ListSegments,
    Slot,
    decode_message,
)
from sprawl.cloud.store.layout import manifest_key, object_name
from sprawl.errors import LogDamaged, ObjectDamaged, ObjectNotFound, Unavailable
from sprawl.limits import (
    CLOUD_BUILD_TIMEOUT_S,
    CLOUD_OBJECT_BYTES_PER_S,
    MANIFEST_BATCH_BYTES,
    MANIFEST_PART_BYTES,
)
from sprawl.log.catalogue.manifest_records import (
    MANIFEST_PART_KEY,
    Record,
    next_revision_key,
    original_key,
)

_log: Final = logging.getLogger("sprawl.log")

Obsolete = list[tuple[tuple[Annotated[int, msgspec.Meta(ge=0)], Slot], bytes]]
"""The offsets to remove from each (topic id, partition), packed as u64."""


class _ReplaceRequest(msgspec.Struct, array_like=True):
    key: str
    obsolete: Obsolete


class _UnfinishedReplacement(NamedTuple):
    """A segment's committed revision, and the objects of lower and of uncommitted revisions."""

    key: str
    stale: list[str]
    orphans: list[str]


class Revisions:
    """Writes segment revisions. ``owner_epoch`` is None unless this node may write to the bucket."""

    def __init__(
        self,
        recorder: Recorder,
        engine: Engine,
        *,
        owner_epoch: Callable[[], int | None],
        now_ns: Callable[[], int],
    ) -> None:
        self.is_backup_running: Callable[[], bool] = lambda: False
        self._recorder: Final = recorder
        self._prefix: Final = recorder.prefix
        self._engine: Final = engine
        self._owner_epoch: Final = owner_epoch
        self._now_ns: Final = now_ns
        # The coordinator epoch, while no replacement is unfinished.
        self._recovered_epoch: int | None = None
        self.has_stray_revisions = False
        """Whether cleanup has found the leftovers of a replacement."""

    def invalidate(self) -> None:
        """Make the next ``recover`` list the bucket."""
        self._recovered_epoch, self.has_stray_revisions = None, True

    async def recover(self) -> None:
        """Finish interrupted replacements, if this node may write to the bucket."""
        epoch = self._owner_epoch()
        if epoch is not None and epoch != self._recovered_epoch:
            await self._recorder.require_all_leaders(epoch)
            async with self._recorder.exclusive(epoch):
                await self._recover(epoch)

    async def _recover(self, epoch: int | None) -> None:
        if epoch == self._recovered_epoch:
            return
        objects = [info.key for info in await self._prefix.objects()]
        report = await self._recorder.leaders.require(ListSegments(), epoch)
        for key, stale, orphans in await asyncio.to_thread(
            _find_unfinished_replacements, report.segments, objects
        ):
            try:
                await self._install_revision(
                    SegmentManifest(await self._download_manifest(key)), stale, epoch
                )
                if orphans:
                    # Their manifests may still arrive, so only a higher revision makes them stale.
                    await self._write_revision(key, [], orphans, epoch)
            except (LogDamaged, ObjectNotFound) as error:
                _log.warning("ignoring segment revision %s: %s", key, error.detail)
        self._recovered_epoch, self.has_stray_revisions = epoch, False

    async def handle(self, body: bytes) -> bytes:
        """Serve a slot leader's encoded request for ``replace``."""
        request = decode_message(body, _ReplaceRequest)
        await self.replace(request.key, request.obsolete, lambda: None)
        return b""

    async def replace(self, key: str, obsolete: Obsolete, confirm: Callable[[], None]) -> None:
        """Remove rows from the newest revision of a segment, unless ``confirm`` raises first."""
        epoch = self._owner_epoch()
        await self._recorder.require_all_leaders(epoch)
        async with self._recorder.exclusive(epoch):
            if self.is_backup_running():
                # The backup may lack the newer records that made these rows obsolete.
                raise Unavailable("a backup is copying the log", retry_after_s=1)
            await self._recover(epoch)
            if newest := (await self._recorder.segments(epoch)).get(original_key(key)):
                confirm()
                self._recovered_epoch = None
                await self._write_revision(newest, obsolete, [], epoch)
                self._recovered_epoch = epoch

    async def _write_revision(
        self, key: str, obsolete: Obsolete, orphans: Sequence[str], epoch: int | None
    ) -> None:
        recorder = self._recorder
        encoded = await self._download_manifest(key)
        old = SegmentManifest(encoded)
        ids = sorted({topic_id for topic_id, *_ in old.partitions})
        body = await asyncio.to_thread(
            lambda: msgspec.msgpack.encode(
                (encoded, self._engine.topics_for_segment(ids), obsolete)
            )
        )
        new_key = next_revision_key(max([key, *orphans]), self._now_ns())
        # If the segment is deleted before a recovery, cleanup removes what is left of both.
        await recorder.ownership.acquire(mark={object_name(key), object_name(new_key)})
        response = await self._prefix.remote.call(
            "segments.revise",
            {"prefix": self._prefix.path, "key": new_key},
            body,
            timeout_s=CLOUD_BUILD_TIMEOUT_S + 3 * old.size / CLOUD_OBJECT_BYTES_PER_S,
        )
        if not (manifest := bytes(response.body)):
            _log.info("postponed the compaction of %s until more of it is obsolete", key)
            return
        await recorder.ownership.acquire()
        recorder.require_leading(epoch)
        await self._prefix.put(manifest_key(new_key), manifest)
        if await self._download_manifest(new_key) != manifest:
            raise ObjectDamaged(f"the manifest of {new_key} differs from what was uploaded")
        await self._install_revision(
            SegmentManifest(manifest), [key, manifest_key(key), *orphans], epoch
        )

    async def _download_manifest(self, key: str) -> bytes:
        return bytes(await self._prefix.remote.get(self._prefix.path + manifest_key(key)))

    async def _install_revision(
        self, manifest: SegmentManifest, stale: Sequence[str], epoch: int | None
    ) -> None:
        """Point every slot to a revision, then move the ``stale`` objects to the trash."""
        recorder = self._recorder
        await recorder.ownership.acquire()
        lasts = {slot: last for slot, _, _, last in manifest.covers}
        report = await recorder.leaders.require(CountParts(lasts, manifest.part[0]), epoch, lasts)
        for batch in await asyncio.to_thread(_record_batches, manifest, report.part_counts):
            await recorder.leaders.require(Append(batch), epoch, batch)
        await recorder.segments(epoch)
        await recorder.register_committed_segments([manifest.key])
        await recorder.discard(stale, ())
        await recorder.ownership.acquire(unmark=set(map(object_name, stale)))


def _record_batches(
    manifest: SegmentManifest, counts: dict[int, int]
) -> list[dict[int, list[Record]]]:
    """Return the records that overwrite each slot's ``counts`` parts. No slot spans two batches."""
    lasts = {slot: last for slot, _, _, last in manifest.covers}
    batches: list[dict[int, list[Record]]] = [{}]
    size = 0
    for slot, parts in manifest.slots(MANIFEST_PART_BYTES):
        if not counts[slot]:
            continue
        if size >= MANIFEST_BATCH_BYTES:
            batches.append({})
            size = 0
        # Replicas take a deleted part to mean expired data, so surplus ones are emptied.
        padded = parts + [manifest.empty_part(slot)] * (counts[slot] - len(parts))
        segment = slot, lasts[slot], manifest.part[0]
        batches[-1][slot] = [
            (MANIFEST_PART_KEY.pack(*segment, n), one) for n, one in enumerate(padded)
        ]
        size += sum(map(len, padded))
    return batches


def _find_unfinished_replacements(
    referenced: Sequence[str], objects: Sequence[str]
) -> list[_UnfinishedReplacement]:
    """Find the referenced segments that have more than one revision."""
    listed, unfinished = _group_by_original_key(objects), []
    for original, keys in _group_by_original_key(referenced).items():
        segments, manifests = listed.get(original, []), listed.get(manifest_key(original), [])
        newest = max(keys + [key for key in segments if manifest_key(key) in manifests])
        stale = [key for key in segments + manifests if object_name(key) < object_name(newest)]
        orphans = [key for key in segments if key > newest]
        if stale or orphans or keys != [newest]:
            unfinished.append(_UnfinishedReplacement(newest, stale, orphans))
    return unfinished


def _group_by_original_key(keys: Iterable[str]) -> dict[str, list[str]]:
    grouped: dict[str, list[str]] = {}
    for key in keys:
        grouped.setdefault(original_key(key), []).append(key)
    return grouped
