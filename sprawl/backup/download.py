"""Copy every slot from its leader into the log of a backup."""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Final

from sprawl._native import StartOffsets
from sprawl.backup.archive import Digest
from sprawl.backup.base import BaseBackup
from sprawl.backup.client import BackupClient
from sprawl.backup.feature_level import LEVEL_STATE
from sprawl.backup.log_archive import CONSISTENT_CUT_STATE
from sprawl.backup.merged_log import MergedLog
from sprawl.backup.protocol import OVERTAKEN, LedSlots, old_cluster_error
from sprawl.cloud.tools.progress import Progress
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import SLOTS_COUNT, SNAPSHOT_HOLD_S
from sprawl.log.catalogue.manifest_records import SLOT_KEY, manifest_states
from sprawl.log.checkpoint.records import TOPIC_STATE, start_offset_states
from sprawl.log.checkpoint.slot_ends import resume_state
from sprawl.log.index.slot_entries import Batch
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import decode_counter


class SlotDownload:
    """One attempt to write a backup's log below ``folder``.

    ``store`` is empty and temporary, and receives the state records. ``report_corruption`` is called
    for each batch that no node can read.
    """

    def __init__(
        self,
        leaders: Sequence[BackupClient],
        folder: Path,
        store: LogStore,
        progress: Progress,
        report_corruption: Callable[[str], None],
    ) -> None:
        self._leaders: Final = leaders
        self._folder: Final = folder
        self._store: Final = store
        self._last_uploaded: Final = cache(self._find_last_uploaded)
        self._progress: Final = progress
        self._report_corruption: Final = report_corruption
        self._keep_alive_s = 0.0
        self._reused_base: BaseBackup | None = None
        # The batches that no node can read, by topic id, partition and base offset.
        self._missing_batches: Final[dict[tuple[int, int, int], Batch]] = {}

    def run(self, estimated_bytes: int, base: BaseBackup | None) -> tuple[dict[str, Digest], int]:
        """Return the files and the end of the log. Raises Unavailable to start over."""
        try:
            parts, watermarks = self._take_cut()
            log = MergedLog(self._folder, self._store, watermarks, estimated_bytes)
            self._store.state.put({CONSISTENT_CUT_STATE: b"1"})
            self._copy_cluster_data(parts, log, base)
            return log.finish()
        except BaseException:
            for leader in self._leaders:
                with suppress(SprawlError):
                    leader.abort()
            raise

    def _take_cut(self) -> tuple[list[LedSlots], dict[int, int]]:
        """Fix what each leader exports. Return their slots, and the upload watermarks."""
        leaders, watermarks = self._leaders, dict[int, int]()
        # Commits wait meanwhile, so the leaders run each step concurrently.
        with ThreadPoolExecutor(len(leaders)) as pool:
            # The coordinator may first have to wait for a write to the bucket.
            leaders[0].pause_commits()
            list(pool.map(BackupClient.pause_commits, leaders[1:]))
            # All progress is captured before any log ends, so it is never ahead of the messages.
            parts = list(pool.map(BackupClient.begin_export, leaders))
            if sorted(slot for part in parts for slot in part.slots) != list(range(SLOTS_COUNT)):
                raise Unavailable("some slots are changing leaders", retry_after_s=1)
            for of_leader in pool.map(BackupClient.seal_export, leaders):
                watermarks |= of_leader
            list(pool.map(BackupClient.keep_alive, leaders))
        return parts, watermarks

    def _copy_cluster_data(
        self, parts: Sequence[LedSlots], log: MergedLog, base: BaseBackup | None
    ) -> None:
        self._store.state.put(next(part.clock for part in parts if 0 in part.slots))
        self._copy_states(log)
        if self._store.state.get(LEVEL_STATE) is None:
            raise old_cluster_error()
        if base is not None:
            self._reuse_unchanged(parts, log, base)
        log.merge([self._read_batch_pages(leader, log) for leader in self._leaders])
        # A leader has newer start offsets and manifests if it deleted windows in the meantime.
        self._copy_states(log)
        for leader in self._leaders:
            leader.end_export()
        self._reserve_missing_offsets()

    def _reuse_unchanged(self, parts: Sequence[LedSlots], log: MergedLog, base: BaseBackup) -> None:
        """Take from the base each partition whose leader still has the same batches."""
        keep_alive = partial(self._report_progress_and_keep_alive, 0)
        ranges = base.summarize_log(cache(self._first_needed_offset), keep_alive)
        firsts: dict[tuple[int, int], int] = {}
        for leader, part in zip(self._leaders, parts, strict=True):
            slots = set(part.slots)
            if led := [
                one for one in ranges if one.slot in slots and self._has_topic(one.topic_id)
            ]:
                firsts |= {r.partition_id: r.first for r in leader.find_unchanged(led, keep_alive)}
        if firsts:
            self._reused_base, starts = base, StartOffsets.from_dict(firsts)
            for name in base.entry_files:
                log.reuse(base, name, starts)
                self._report_progress_and_keep_alive(base.files[name].size_bytes)

    def _has_topic(self, topic_id: int) -> bool:
        return self._store.state.get(TOPIC_STATE + topic_id.to_bytes(8, "big")) is not None

    def _copy_states(self, log: MergedLog) -> None:
        for leader in self._leaders:
            for page in leader.states():
                log.put_states(leader.node_id, page)
                self._report_progress_and_keep_alive(sum(len(value) for _, value in page))

    def _read_batch_pages(self, leader: BackupClient, log: MergedLog) -> Iterator[bytes]:
        for page in leader.batches():
            if page.watermarks:
                if self._reused_base is not None:
                    # The bucket now has some of the reused batches. The next attempt copies the log.
                    self._reused_base.entry_files.clear()
                    raise Unavailable(f"{OVERTAKEN} messages to the bucket", retry_after_s=1)
                log.restart(page.watermarks)
            for batch in filter(self._is_needed, page.missing):
                if self._missing_batches.setdefault(batch[3:6], batch) is batch:
                    self._report_corruption(
                        f"no node has offset {batch.base} of topic id {batch.topic_id:x}, "
                        f"partition {batch.partition}"
                    )
            self._report_progress_and_keep_alive(sum(map(len, page.entries)))
            yield b"".join(page.entries)

    def _reserve_missing_offsets(self) -> None:
        """Keep the restored node from reusing the offsets of a partition's missing last batch."""
        for batch in self._missing_batches.values():
            end = batch.base + batch.records
            states = resume_state(batch.slot, batch.topic_id, batch.partition, end)
            (name,) = states
            if (stored := self._store.state.get(name)) is None or decode_counter(
                name, stored
            ) < end:
                self._store.state.put(states)

    def _is_needed(self, batch: Batch) -> bool:
        """Return False if a batch is below the log start offset or in the bucket."""
        first = self._first_needed_offset(batch.slot, batch.topic_id, batch.partition)
        return first < batch.base + batch.records

    def _first_needed_offset(self, slot: int, topic_id: int, partition: int) -> int:
        """Return a partition's first offset that is neither removed nor in the bucket."""
        (name,) = start_offset_states([(topic_id, partition, 0)])
        stored = self._store.state.get(name)
        start_offset = 0 if stored is None else decode_counter(name, stored)
        return max(start_offset, self._last_uploaded(slot).get((topic_id, partition), -1) + 1)

    def _find_last_uploaded(self, slot: int) -> dict[tuple[int, int], int]:
        lasts: dict[tuple[int, int], int] = {}
        for part in manifest_states(self._store.state, SLOT_KEY.pack(slot)):
            for span in part.partitions:
                lasts[span.partition_id] = max(span.last, lasts.get(span.partition_id, -1))
        return lasts

    def _report_progress_and_keep_alive(self, size_bytes: int) -> None:
        self._progress.advance(size_bytes)
        if time.monotonic() >= self._keep_alive_s:
            self._keep_alive_s = time.monotonic() + SNAPSHOT_HOLD_S / 4
            for leader in self._leaders:
                leader.keep_alive()
