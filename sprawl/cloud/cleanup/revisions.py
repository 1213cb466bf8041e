"""Replace a segment with a revision that has fewer rows.

Uploading the revision's manifest commits it: the highest revision with a manifest always wins, and
an interrupted replacement is rolled forward. Only lower revisions go to the trash, so even a deposed
coordinator cannot remove one that is needed.

SQL engines see both revisions from the upload of the new one until the old one is in the trash.
Followers apply the new manifest records when they seal a window, and read from the trash until
then. So do backups and forks.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.slot_requests import (
    Append,
    CountParts,
    LocateUpload,
    Removal,
    Slot,
)
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.store.layout import days_by_name, manifest_key, object_day, object_name
from sprawl.errors import LogDamaged, ObjectArchived, ObjectNotFound, SprawlError, Unavailable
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
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import NestedWire, PeerRequest

_log: Final = logging.getLogger("sprawl.log")

Obsolete = list[tuple[tuple[Annotated[int, msgspec.Meta(ge=0)], Slot], bytes]]
"""The offsets to remove from each (topic id, partition), packed as u64."""


class ReviseSegment(PeerRequest[None], frozen=True):
    """Run ``Revisions.replace`` on the coordinator."""

    # It downloads, rewrites and uploads a segment, after the requests of other leaders.
    wire = NestedWire(Channel.CLOUD, 600.0, tag=10)
    key: str
    obsolete: Obsolete


class _Change(NamedTuple):
    """The rows to remove from the revision ``key``, and the uncommitted revisions to supersede."""

    key: str
    obsolete: Obsolete | tuple[()] = ()
    removals: Sequence[Removal] = ()
    orphans: Sequence[str] = ()


class _Postponed(Unavailable):
    """A segment is intact, but cannot be rewritten yet."""


class _UnfinishedReplacement(NamedTuple):
    """A segment's committed revision, and the objects of lower and of uncommitted revisions."""

    key: str
    stale: list[str]
    orphans: list[str]


class Revisions:
    """Writes segment revisions. ``owner_epoch`` is None unless this node may write to the bucket."""

    def __init__(
        self, log: LocalLog, recorder: Recorder, *, owner_epoch: Callable[[], int | None]
    ) -> None:
        self.is_backup_running: Callable[[], bool] = lambda: False
        self._recorder: Final = recorder
        self._prefix: Final = recorder.prefix
        self._engine: Final = log.engine
        self._disk: Final = log.disk
        self._owner_epoch: Final = owner_epoch
        self._now_ns: Final = log.now_ns
        # The coordinator epoch, while no replacement is unfinished.
        self._recovered_epoch: int | None = None
        # The epoch in which a recovery has listed all days.
        self._fully_recovered_epoch: int | None = None
        self.stray_days: Final[set[str]] = set()
        """The days in which cleanup has found the leftovers of a replacement."""

    @property
    def is_writable(self) -> bool:
        """Whether this node is the coordinator and may replace segments."""
        return self._owner_epoch() is not None

    def require_recovered(self) -> None:
        """Raise Unavailable unless this node may replace segments, and none is partly replaced."""
        if not self.is_writable:
            reason = self._recorder.ownership.fence_reason or "ownership is not confirmed yet"
            raise Unavailable(f"cannot write to the bucket: {reason}", retry_after_s=1)
        if self._recovered_epoch != self._owner_epoch():
            raise Unavailable("a segment is being replaced", retry_after_s=1)

    def invalidate(self, days: Iterable[str]) -> None:
        """Make the next ``recover`` list these days."""
        self._recovered_epoch = None
        self.stray_days.update(days)

    async def recover(self, *, is_full: bool = False) -> None:
        """Finish interrupted replacements, if this node may write to the bucket.

        With ``is_full``, also find those that earlier releases left without a disposable name.
        """
        if (epoch := self._owner_epoch()) is None:
            return
        is_full &= epoch != self._fully_recovered_epoch
        if is_full or epoch != self._recovered_epoch:
            await self._recorder.require_all_leaders(epoch)
            async with self._recorder.exclusive(epoch):
                await self._recover(epoch, is_full=is_full)

    async def recover_day(self, day: str, epoch: int) -> None:
        """Point every slot to the newest revisions of a day's segments. Raises SprawlError."""
        await self._recorder.require_all_leaders(epoch)
        async with self._recorder.exclusive(epoch):
            self.invalidate([day])
            await self._recover(epoch)

    async def _recover(self, epoch: int | None, *, is_full: bool = False) -> None:
        if epoch == self._recovered_epoch and not is_full:
            return
        self._recovered_epoch = None
        other_days = self.stray_days.union(await self._recorder.recent_days())
        days = None if is_full else self._recorder.ownership.unfinished_days(other_days)
        objects = [info.key for info in await self._prefix.build_objects(days)]
        referenced = await self._recorder.inventory.referenced(days, epoch)
        for key, stale, orphans in await asyncio.to_thread(
            _find_unfinished_replacements, referenced, objects
        ):
            try:
                manifest = await self._prefix.manifest(key)
                await self._install_revisions([(manifest, stale)], epoch)
                if orphans:
                    # Their manifests may still arrive, so only a higher revision makes them stale.
                    _raise_failure(
                        await self._write_revisions([_Change(key, orphans=orphans)], epoch)
                    )
            except (LogDamaged, ObjectArchived, ObjectNotFound) as error:
                _log.warning("ignoring segment revision %s: %s", key, error.detail)
        self._recovered_epoch = epoch
        self.stray_days.clear()
        if is_full:
            self._fully_recovered_epoch = epoch

    async def replace(self, key: str, obsolete: Obsolete, confirm: Callable[[], None]) -> None:
        """Remove rows from the newest revision of a segment, unless ``confirm`` raises first."""
        if not (results := await self._replace_newest([_Change(key, obsolete)], confirm)):
            raise Unavailable(f"{key} has been merged or deleted", retry_after_s=1)
        _raise_failure(results)

    async def remove_rows(
        self, removals: Mapping[str, Sequence[Removal]]
    ) -> dict[str, int | SprawlError]:
        """Replace several segments at once, given by key. Raises Unavailable during a backup.

        Return each one's new size, or why it was left alone. Deleted segments are omitted.
        """
        changes = [_Change(key, removals=rows) for key, rows in removals.items()]
        return await self._replace_newest(changes, lambda: None)

    async def _replace_newest(
        self, changes: Sequence[_Change], confirm: Callable[[], None]
    ) -> dict[str, int | SprawlError]:
        epoch = self._owner_epoch()
        await self._recorder.require_all_leaders(epoch)
        async with self._recorder.exclusive(epoch):
            if self.is_backup_running():
                # The backup may lack the newer records that made these rows obsolete.
                raise Unavailable("a backup is copying the log", retry_after_s=1)
            await self._recover(epoch)
            current = {}
            for change in changes:
                segments = await self._recorder.inventory.newest(object_day(change.key), epoch)
                if newest := segments.get(original_key(change.key)):
                    current[change.key] = change._replace(key=newest)
            confirm()
            self._recovered_epoch = None
            results = await self._write_revisions([*current.values()], epoch)
            self._recovered_epoch = epoch
        return {key: results[change.key] for key, change in current.items()}

    async def _write_revisions(
        self, changes: Sequence[_Change], epoch: int | None
    ) -> dict[str, int | SprawlError]:
        """Commit a revision for each change. Return its size or its error, by the old key."""
        recorder, now_ns = self._recorder, self._now_ns()
        new_keys = {c.key: next_revision_key(max([c.key, *c.orphans]), now_ns) for c in changes}
        results: dict[str, int | SprawlError] = {}
        committed: list[tuple[SegmentManifest, Sequence[str]]] = []

        async def write(change: _Change) -> None:
            key = change.key
            try:
                encoded = await self._upload_segment(change, new_keys[key], epoch)
            except (LogDamaged, ObjectArchived, ObjectNotFound, _Postponed) as error:
                results[key] = error
                return
            manifest = await self._upload_manifest(encoded, epoch)
            results[key] = manifest.size
            committed.append((manifest, [key, manifest_key(key), *change.orphans]))

        # If a segment is deleted before a recovery, cleanup removes what is left of both revisions.
        await recorder.ownership.acquire(mark=days_by_name([*new_keys, *new_keys.values()]))
        await _run_all(map(write, changes))
        if committed:
            await self._install_revisions(committed, epoch)
        return results

    async def _upload_segment(self, change: _Change, new_key: str, epoch: int | None) -> bytes:
        """Upload a revision's Parquet file, and return its manifest."""
        old = await self._prefix.manifest(change.key)
        if not self._disk.is_replica:
            lasts = {slot: last for slot, _, _, last in old.covers}
            if (await self._recorder.leaders.require(LocateUpload(lasts), epoch, lasts)).pending:
                raise _Postponed("its upload was interrupted and will be repeated", retry_after_s=1)
        ids = sorted({topic_id for topic_id, *_ in old.partitions})
        body = await asyncio.to_thread(
            lambda: msgspec.msgpack.encode(
                (
                    old.encode(),
                    self._engine.topics.for_segment(ids),
                    change.obsolete,
                    change.removals,
                )
            )
        )
        response = await self._prefix.remote.call(
            "segments.revise",
            {"prefix": self._prefix.path, "key": new_key},
            body,
            timeout_s=CLOUD_BUILD_TIMEOUT_S + 3 * old.size / CLOUD_OBJECT_BYTES_PER_S,
        )
        if not response.body:
            raise _Postponed(str(response.members["reason"]), retry_after_s=1)
        return bytes(response.body)

    async def _upload_manifest(self, encoded: bytes, epoch: int | None) -> SegmentManifest:
        manifest = SegmentManifest(encoded)
        await self._recorder.ownership.acquire()
        self._recorder.require_leading(epoch)
        await self._prefix.put_verified(manifest_key(manifest.key), encoded)
        return manifest

    async def _install_revisions(
        self, revisions: Sequence[tuple[SegmentManifest, Sequence[str]]], epoch: int | None
    ) -> None:
        """Point every slot to each revision, then move the objects listed with it to the trash."""
        recorder = self._recorder
        await recorder.ownership.acquire()
        for manifest, _ in revisions:
            lasts = {slot: last for slot, _, _, last in manifest.covers}
            report = await recorder.leaders.require(
                CountParts(lasts, manifest.part[0]), epoch, lasts
            )
            for batch in await asyncio.to_thread(_record_batches, manifest, report.part_counts):
                await recorder.leaders.require(Append(batch), epoch, batch)
        keys = [manifest.key for manifest, _ in revisions]
        recorder.commits_count += 1
        recorder.inventory.add(keys)
        await recorder.update_inventory(set(map(object_day, keys)), epoch)
        await _run_all(recorder.discard(stale, ()) for _, stale in revisions)
        names = {object_name(key) for _, stale in revisions for key in stale}
        await recorder.ownership.acquire(unmark=names)


async def _run_all(steps: Iterable[Awaitable[None]]) -> None:
    """Run steps concurrently. Raise the first failure only after all of them have finished."""
    for result in await asyncio.gather(*steps, return_exceptions=True):
        if result is not None:
            raise result


def _raise_failure(results: Mapping[str, int | SprawlError]) -> None:
    for key, result in results.items():
        if isinstance(result, _Postponed):
            _log.info("postponed the compaction of %s: %s", key, result.detail)
        elif isinstance(result, SprawlError):
            raise result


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
