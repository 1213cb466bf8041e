"""Replace a segment with a revision that has fewer rows.

Uploading the revision's manifest commits it: the highest revision with a manifest always wins, and
an interrupted replacement is rolled forward. Only lower revisions go to the trash, so even a deposed
coordinator cannot remove one that is needed.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from sprawl._native import SegmentManifest
from sprawl.errors import LogDamaged, ObjectDamaged, ObjectNotFound
from sprawl.limits import CLOUD_BUILD_TIMEOUT_S, CLOUD_OBJECT_BYTES_PER_S, MANIFEST_PIECE_BYTES
from sprawl.log.catalogue import PIECE_KEY, Catalogue, Record
from sprawl.log.cloud.interfaces import Engine
from sprawl.log.cloud.layout import manifest_key, object_name
from sprawl.log.cloud.recorder import Recorder
from sprawl.log.revision_keys import next_revision_key, original_key

_log: Final = logging.getLogger("sprawl.log")


class Revisions:
    """Writes segment revisions. ``owner_epoch`` is None unless this node may write to the bucket."""

    def __init__(
        self,
        recorder: Recorder,
        catalogue: Catalogue,
        engine: Engine,
        *,
        owner_epoch: Callable[[], int | None],
        now_ns: Callable[[], int],
    ) -> None:
        self._recorder: Final = recorder
        self._prefix: Final = recorder.prefix
        self._catalogue: Final = catalogue
        self._engine: Final = engine
        self._owner_epoch: Final = owner_epoch
        self._now_ns: Final = now_ns
        # The coordinator epoch, while no replacement is unfinished.
        self._recovered_epoch: int | None = None

    async def recover(self) -> bool:
        """Finish interrupted replacements. Return False if this node may not replace segments."""
        epoch = self._owner_epoch()
        if epoch is not None and epoch != self._recovered_epoch:
            async with self._recorder.exclusive(epoch):
                objects = [info.key for info in await self._prefix.objects()]
                for key, stale in await asyncio.to_thread(self._unfinished, objects):
                    try:
                        manifest = SegmentManifest(await self._manifest(key))
                    except (LogDamaged, ObjectNotFound) as error:
                        _log.warning("ignoring segment revision %s: %s", key, error.detail)
                    else:
                        await self._install(manifest, stale, epoch)
            self._recovered_epoch = epoch
        return epoch is not None

    def _unfinished(self, objects: Sequence[str]) -> list[tuple[str, list[str]]]:
        """Return each highest revision that has predecessors left, with the keys of their objects."""
        referenced: dict[str, set[str]] = {}
        for _, piece in self._catalogue.pieces():
            referenced.setdefault(original_key(piece.key), set()).add(piece.key)
        listed: dict[str, list[str]] = {}
        for key in objects:
            listed.setdefault(original_key(key), []).append(key)
        unfinished = []
        for original, keys in referenced.items():
            segments, manifests = listed.get(original, []), listed.get(manifest_key(original), [])
            newest = max(keys.union(key for key in segments if manifest_key(key) in manifests))
            stale = [key for key in segments + manifests if object_name(key) < object_name(newest)]
            if stale or keys != {newest}:
                unfinished.append((newest, stale))
        return unfinished

    async def replace(
        self,
        key: str,
        obsolete: Sequence[tuple[tuple[int, int], bytes]],
        confirm: Callable[[], None],
    ) -> None:
        """Replace the segment ``key``, unless ``confirm`` raises first.

        ``obsolete`` has the offsets to remove from each (topic id, partition), packed as u64.
        """
        epoch, recorder = self._owner_epoch(), self._recorder
        async with recorder.exclusive(epoch):
            encoded = await self._manifest(key)
            old = SegmentManifest(encoded)
            ids = sorted({topic_id for topic_id, *_ in old.partitions})
            body = await asyncio.to_thread(
                lambda: msgspec.msgpack.encode(
                    (encoded, self._engine.topics_for_segment(ids), obsolete)
                )
            )
            confirm()
            # The next pass lists the bucket, and also finds what an earlier failure left there.
            self._recovered_epoch = None
            await recorder.ownership.acquire(mark={object_name(key)})
            new_key = next_revision_key(key, self._now_ns())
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
            if await self._manifest(new_key) != manifest:
                raise ObjectDamaged(f"the manifest of {new_key} differs from what was uploaded")
            await self._install(SegmentManifest(manifest), [key, manifest_key(key)], epoch)

    async def _manifest(self, key: str) -> bytes:
        return bytes(await self._prefix.remote.get(self._prefix.path + manifest_key(key)))

    async def _install(
        self, manifest: SegmentManifest, stale: Sequence[str], epoch: int | None
    ) -> None:
        """Point every slot to a revision, then move the ``stale`` objects to the trash."""
        recorder = self._recorder
        await recorder.ownership.acquire()
        await recorder.replace_records(*await asyncio.to_thread(self._records, manifest), epoch)
        await recorder.publish_commits()
        await recorder.discard(stale, ())
        await recorder.ownership.acquire(unmark=set(map(object_name, stale)))

    def _records(
        self, manifest: SegmentManifest
    ) -> tuple[list[tuple[int, list[Record]]], dict[int, int]]:
        """Return the records that overwrite a segment's pieces, and each slot's window end."""
        lasts = {slot: last for slot, _, _, last in manifest.covers}
        recorded, ends = [], {}
        for slot, pieces in manifest.slots(MANIFEST_PIECE_BYTES):
            segment = slot, lasts[slot], manifest.part[0]
            if stored := self._catalogue.stored_pieces(*segment):
                # Replicas take a deleted piece to mean expired data, so surplus ones are emptied.
                padded = pieces + [manifest.empty_piece(slot)] * (len(stored) - len(pieces))
                recorded.append(
                    (slot, [(PIECE_KEY.pack(*segment, n), piece) for n, piece in enumerate(padded)])
                )
                ends[slot] = stored[0][0]
        return recorded, ends
