"""One node's part of a full compaction, which erases all removed messages from its disk.

Both phases are idempotent, and raise Unavailable if they have to be repeated later.

Removed bytes can remain in several places, which ``erase`` clears in this order: the windows, an
extent that starts in a deleted window, the journal, spare files and released extents, and LMDB's
unused pages. With a cloud tier, the windows are uploaded and deleted instead of rewritten. Objects
from the bucket are cached only in memory.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from sprawl._native import topic_id_text
from sprawl.errors import LogDamaged, Unavailable
from sprawl.log.cleanup.erasure import WindowEraser
from sprawl.log.cleanup.reclaim import stage_rewrite
from sprawl.log.index.windows import IndexCorrupted, Window
from sprawl.log.recovery.staged_log import QUARANTINE_NAME
from sprawl.log.store.unused_pages import UnusedPageEraser
from sprawl.log.tier import DiskTier
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.log")
# A follower that still lacks an entry after this time needs a snapshot if the entry is removed.
_FOLLOWER_WAIT_S: Final = 5.0
# A follower that lags for this long leaves the compaction incomplete.
_REPLICATION_WAIT_S: Final = 60.0
_NAMED_TOPICS_MAX: Final = 20

ReleaseWindows = Callable[[int], str]
"""Starts to upload and delete the windows below an LSN. Returns why uploads fail, or ""."""


class FullCompaction:
    """Erases what was removed before ``apply_retention``. With a cloud tier, pass ``release``."""

    def __init__(self, disk: DiskTier, release: ReleaseWindows | None) -> None:
        self.errors: Final[list[str]] = []
        """The places that may still hold removed messages."""
        self.warnings: list[str] = []
        """The topics in which key compaction may have had to keep older values."""
        self._disk: Final = disk
        self._release: Final = release
        self._eraser: Final = WindowEraser(disk, disk.maintenance)
        # The windows in this range have yet to be erased.
        self._next_lsn = self._end_lsn = 0
        self._release_lsn: int | None = None
        self._are_keys_compacted = False
        self._followers_deadline_s: float | None = None
        # What ``apply_retention`` has appended is below this LSN.
        self._retention_end_lsn = 0
        self._replication_deadline_s = 0.0

    @property
    def remaining_bytes(self) -> int:
        """The size of the windows that have yet to be processed."""
        return sum(w.end_lsn - w.first_lsn - w.cleaned_bytes for w in self._remaining_windows())

    async def apply_retention(self) -> None:
        """Apply the retention limits of the led partitions, and commit their start offsets."""
        disk = self._disk
        # Expiry times on disk are rounded up to whole seconds.
        await asyncio.sleep(-disk.now_ns() % SECOND_NS / SECOND_NS)
        disk.engine.retention.recheck()
        has_more = True
        while has_more:
            has_more = disk.engine.sweep(disk.now_ns())
            await asyncio.sleep(0)
        await self._update_start_offsets()
        self._retention_end_lsn = await disk.sealer.seal_until_now()
        self._replication_deadline_s = asyncio.get_running_loop().time() + _REPLICATION_WAIT_S

    def require_replicated(self) -> None:
        """Raise Unavailable while a follower lacks an entry from before ``apply_retention`` ended."""
        if self._disk.engine.storage.shared_lsn() >= self._retention_end_lsn:
            return
        if asyncio.get_running_loop().time() < self._replication_deadline_s:
            raise _waiting_for("the followers to catch up")
        self.errors.append(
            "a follower of this node lags, and may keep removed messages; see sprawlctl doctor"
        )

    async def erase(self) -> None:
        """Erase the log. All leaders should have completed ``apply_retention``."""
        disk = self._disk
        if self._followers_deadline_s is None:
            await self._update_start_offsets()
            self._followers_deadline_s = asyncio.get_running_loop().time() + _FOLLOWER_WAIT_S
        if (
            disk.engine.storage.shared_lsn() < self._end_lsn
            and asyncio.get_running_loop().time() < self._followers_deadline_s
        ):
            raise _waiting_for("the followers to catch up")
        if await disk.pool.run(partial(disk.store.payloads.first_adopted_range, 1)):
            raise _waiting_for("the import of an earlier release's log")
        if self._release is None:
            # A refill accepts only the original bytes of a batch, and otherwise reports it as lost.
            if disk.replica.is_replica and (peers := await disk.pruning.refilling_peers()):
                raise _waiting_for(f"node {peers[0]} to refill its pruned batches")
            await self._compact_keys()
            await self._rewrite_windows()
        else:
            await self._release_windows(self._release)
            self._warn_of_older_values(self._list_protected_cloud_topics())
        await self._erase_unused_space()
        await self._report_remaining_data()

    def _remaining_windows(self) -> tuple[Window, ...]:
        end_lsn = self._end_lsn if self._release_lsn is None else self._release_lsn
        return self._disk.windows.overlapping(self._next_lsn, end_lsn)

    async def _update_start_offsets(self) -> None:
        """Move all current messages to evicted windows, and apply retention to them."""
        disk = self._disk
        if not disk.engine.replicas.is_caught_up:
            raise _waiting_for("this replica to catch up with the leaders of all slots")
        self._end_lsn = await disk.sealer.seal_until_now()
        await disk.evict_memory()
        if disk.engine.storage.tail_lsn() < self._end_lsn:
            raise _waiting_for("the eviction of the memory tier")
        async with disk.maintenance.suspended():
            await disk.maintenance.retention.run_round(is_full=True)

    def _require_unpinned(self) -> None:
        pins = self._disk.pins
        if pins.is_pinned():
            raise _waiting_for("a backup" if pins.is_backup_running() else "a snapshot transfer")

    async def _compact_keys(self) -> None:
        disk, compactor = self._disk, self._disk.compactor
        if self._are_keys_compacted:
            return
        self._require_unpinned()
        # Deleting a window is cheaper than rewriting it.
        await disk.maintenance.step()
        disk.window_rewriter.forced_lsn = self._end_lsn
        await compactor.compact(is_requested=True)
        if await disk.index_repair.run(self._list_uncompacted_topics):
            # Only another scan shows whether the deleted values are gone.
            await compactor.compact(is_requested=True)
        self._warn_of_older_values(await disk.index_repair.run(self._list_uncompacted_topics))
        self._are_keys_compacted = True

    def _warn_of_older_values(self, topics: list[str]) -> None:
        self.warnings = self._describe_repartitioned_topics() + [
            f"topic {name} may keep older values, for example because of min_compaction_lag_s, "
            "a retention hold, an open transaction, a delayed message or a replica that is down"
            for name in topics
        ]

    def _describe_repartitioned_topics(self) -> list[str]:
        """Warn of the compacted topics in which one key can have values in several partitions."""
        engine = self._disk.engine
        topic_ids = {one.id[0] for one in engine.windows.compacted_partitions(self._disk.now_ns())}
        names = [
            name
            for name in self._names_of_compacted(topic_ids)
            if (topic := engine.topics.get(name))
            and (changed_ns := topic.get("repartitioned_ns"))
            and any((one["oldest_ns"] or changed_ns) < changed_ns for one in topic["partitions"])
        ]
        if not names:
            return []
        more = f" and {len(names) - _NAMED_TOPICS_MAX} more" * (len(names) > _NAMED_TOPICS_MAX)
        return [
            (
                "these topics have values from before their keys moved to other partitions: "
                f"{', '.join(names[:_NAMED_TOPICS_MAX])}{more}; to erase a key, publish its "
                "tombstone to each partition with: "
                "sprawlctl pub TOPIC --key KEY --tombstone --partition N"
            )
        ]

    def _list_protected_cloud_topics(self) -> list[str]:
        """List the compacted topics whose segments a lag or a hold may exempt from compaction."""
        now_ns = self._disk.now_ns()
        return self._names_of_compacted(
            {
                one.id[0]
                for one in self._disk.engine.windows.compacted_partitions(now_ns)
                if one.start_offset < one.cloud_end
                and (one.end < one.cloud_end or one.cutoff_ns < now_ns)
            }
        )

    def _list_uncompacted_topics(self) -> list[str]:
        """List the compacted topics with unscanned records, or with values of deleted keys."""
        disk, topic_ids = self._disk, set()
        for partition in disk.compactor.partitions():
            offset = disk.compactor.clean_offset(partition)
            batch = next(disk.windows.batches(*partition.id, offset, 1), None)
            if batch is not None and batch.lsn < self._end_lsn:
                topic_ids.add(partition.id[0])
        return self._names_of_compacted(topic_ids)

    def _names_of_compacted(self, topic_ids: set[int]) -> list[str]:
        disk = self._disk
        return sorted(
            name
            for topic_id, name, _ in disk.engine.topics.for_segment(list(topic_ids))
            if name
            and (topic := disk.engine.topics.get(name))
            and topic["topic_id"] == topic_id_text(topic_id)
            and topic["config"].get("compaction")
        )

    async def _rewrite_windows(self) -> None:
        while windows := self._remaining_windows():
            self._require_unpinned()
            try:
                await self._eraser.erase(windows[0])
            except LogDamaged as error:
                if isinstance(error, IndexCorrupted):
                    await self._disk.index_repair.rebuild(error.window)
                    if error.window not in self._disk.windows:
                        raise _waiting_for("the rebuild of a corrupt index") from error
                self.errors.append(f"cannot rewrite window {windows[0].first_lsn}: {error.detail}")
            self._next_lsn = windows[0].end_lsn

    async def _release_windows(self, release: ReleaseWindows) -> None:
        """Move the log to the bucket, up to the last window that has removed records."""
        if self._release_lsn is None:
            self._release_lsn = await self._disk.pool.run(self._find_release_lsn)
        if self._remaining_windows():
            self._require_unpinned()
            reason = release(self._release_lsn)
            raise _waiting_for(f"uploads: {reason}" if reason else "uploads to the bucket")

    def _find_release_lsn(self) -> int:
        for window in reversed(self._remaining_windows()):
            try:
                if self._eraser.may_have_removed_records(window):
                    return window.end_lsn
            except IndexCorrupted:
                # The window has just been deleted, or its upload will rebuild the index.
                return window.end_lsn
        return 0

    async def _erase_unused_space(self) -> None:
        disk = self._disk
        async with disk.windows.rewriting:
            rewrite = await stage_rewrite(disk, disk.store.stage_start_trim)
            if rewrite is not None and not await disk.committer.rewrite(rewrite, {}):
                raise _waiting_for("disk space")
        # This truncates the recycled files that are open. The next transaction releases the rest of
        # any file that the writer has already left.
        await disk.pool.run(disk.store.return_reclaimable_space)
        if not await disk.committer.erase_journal():
            raise _waiting_for("disk space")
        self.errors.extend(await disk.pool.run(disk.store.erase_unused_space))
        await self._erase_unused_pages()

    async def _erase_unused_pages(self) -> None:
        """Overwrite the deleted state records and index values in LMDB."""
        eraser = UnusedPageEraser(self._disk.store.environment)
        while not eraser.is_done:
            if not await self._disk.committer.execute_unless_full(eraser.step):
                raise _waiting_for("disk space")
        if eraser.error:
            self.errors.append(eraser.error)

    async def _report_remaining_data(self) -> None:
        disk, directory = self._disk, self._disk.store.path.parent
        for path in await disk.pool.run(lambda: sorted(directory.glob(f"{QUARANTINE_NAME}*"))):
            self.errors.append(f"{path} holds a quarantined log")
        if disk.corruption.count:
            self.errors.append("the log has corrupt ranges; GET /v1/tiers lists them")
        for topic_id, partition, base, records, *_ in sorted(self._eraser.skipped):
            self.errors.append(
                f"a compressed batch of topic id {topic_id_text(topic_id)} does not shrink without "
                f"its removed messages; purge partition {partition} below offset {base + records}"
            )
        if self.errors:
            _log.warning("full compaction is incomplete: %s", self.errors[0])


def _waiting_for(what: str) -> Unavailable:
    return Unavailable(f"waiting for {what}", retry_after_s=1)
