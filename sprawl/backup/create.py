"""Create a self-contained backup from a running node.

The log is copied and checked as it is for a new replica. Batches that the node has pruned are then
written back into the copy, and the cloud objects that the copy refers to are downloaded.
"""

import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from sprawl.backup import archive
from sprawl.backup.archive import LOG_FILE, OBJECTS_PREFIX, Manifest
from sprawl.backup.progress import Progress
from sprawl.backup.session import BackupSession
from sprawl.clock import Clock, rfc3339
from sprawl.errors import LogDamaged, NotFound, SprawlError, Unavailable
from sprawl.log.backup_protocol import PrunedRange, Started
from sprawl.log.catalogue import Catalogue
from sprawl.log.checkpoint import low_states
from sprawl.log.cloud.layout import build_name, locate_objects, object_name, segment_name
from sprawl.log.journal import JOURNAL_NAME
from sprawl.log.pruning.state import (
    PrunedWindows,
    PruneState,
    prune_state_key,
    prune_state_record,
)
from sprawl.log.recovery import Found, damaged_bytes, find_log, unapplied_manifest_states
from sprawl.log.snapshot.receive import LogCopy, install_copy
from sprawl.log.sparse import plan_step
from sprawl.log.starts import Starts
from sprawl.log.store import Database, LogStore, counter_of

_ATTEMPTS: Final = 5
_RETRY_DELAY_S: Final = 2
# The start number recorded in the copy. A restore replaces it.
_START: Final = 1


def create_backup(
    url: str, path: Path, progress: Progress, clock: Clock, *, skip_damaged: bool
) -> Manifest:
    """Back up the node at ``url`` into the empty or absent directory ``path``.

    Start over if the node is unavailable or cannot keep the snapshot. Raise LogDamaged for corrupt
    source data unless ``skip_damaged`` is set. A failed backup leaves no files.
    """

    def attempt() -> Manifest:
        with archive.staging_directory(path) as staging:
            manifest = _Backup(url, staging, progress, clock, skip_damaged=skip_damaged).run()
            archive.commit(staging, manifest)
            return manifest

    for _ in range(_ATTEMPTS - 1):
        try:
            return attempt()
        except (Unavailable, NotFound) as error:  # NotFound: the session expired.
            progress.start(f"Retrying in {_RETRY_DELAY_S} s: {error.detail}")
            time.sleep(_RETRY_DELAY_S)
    return attempt()


class _Backup:
    """One attempt to copy a node's log and cloud objects into the backup's staging folder."""

    def __init__(
        self, url: str, folder: Path, progress: Progress, clock: Clock, *, skip_damaged: bool
    ) -> None:
        self._session = BackupSession(url)
        self._folder = folder
        self._progress = progress
        self._clock = clock
        self._skip_damaged = skip_damaged
        self._skipped: list[str] = []
        self._pruned_files: dict[int, list[Path]] = {}

    def run(self) -> Manifest:
        try:
            started = self._session.begin()
            self._copy_log(started)
        except BaseException:
            with suppress(SprawlError):
                self._session.abort()
            raise
        with LogStore(self._folder, disk_bytes_max=0, is_new=False, clock=self._clock) as store:
            log = find_log(store, Starts(_START + 1, _START, was_clean=True))
            catalogue = Catalogue(store)
            if started.has_cloud:
                store.state_put(unapplied_manifest_states(store, log, catalogue))
            self._fill_pruned(store, log, catalogue)
            for damage in damaged_bytes(store, store.cut_lsn(), log.end_lsn):
                self._report_damage(f"log positions {damage.lsn} to {damage.end_lsn} are corrupt")
            segments = {
                segment.key: archive.Digest(segment.size, segment.sha256.hex())
                for _, segment in catalogue.pieces()
            }
            open_build = catalogue.open_build() if started.has_cloud else ""
            (store.path / JOURNAL_NAME).unlink()
        files = self._digests([LOG_FILE, *self._copy_objects(segments, open_build)])
        for key, expected in segments.items():
            if files.get(OBJECTS_PREFIX + key) != expected:
                self._report_damage(f"cloud object {key} is missing or corrupt")
        return Manifest(
            format=archive.FORMAT,
            origin=started.origin,
            recovery_point=rfc3339(started.time_ns),
            is_replica=started.is_replica,
            end_lsn=log.end_lsn,
            files=files,
            skipped=self._skipped,
        )

    def _copy_log(self, started: Started) -> None:
        self._progress.start("Copying the log", started.estimated_bytes)
        with closing(LogCopy(self._folder, _START, self._clock)) as copy:
            self._copy_database(copy, "state")
            end_lsn = self._session.seal()
            # Peers do not pause retention or tiering, so their batches are fetched first.
            for pruned in self._session.pruned_ranges():
                file = self._folder / f"pruned-{pruned.positions[0]}"
                self._progress.advance(file.write_bytes(msgspec.msgpack.encode(pruned)))
                self._pruned_files.setdefault(pruned.window_lsn, []).append(file)
            self._copy_database(copy, "index")
            self._copy_database(copy, "log")
            self._copy_database(copy, "state")
            clock_state = self._session.end()
            self._progress.start("Checking the log")
            copy.finish(started.subscriptions_lsn, end_lsn, clock_state)
        install_copy(self._folder)

    def _copy_database(self, copy: LogCopy, database: Database) -> None:
        for page in self._session.entries(database):
            copy.put(database, page)
            self._progress.advance(sum(len(value) for _, value in page))

    def _fill_pruned(self, store: LogStore, log: Found, catalogue: Catalogue) -> None:
        """Write the batches that the source node had pruned back into the backup's copy of the log.

        They were fetched from peers earlier and return to their original log positions.
        """
        lacks = PrunedWindows(store)
        for window in log.windows:
            if window.first_lsn not in self._pruned_files:
                continue
            absent_bytes = lacks.of(window).shed_bytes
            for file in self._pruned_files[window.first_lsn]:
                pruned = msgspec.msgpack.decode(file.read_bytes(), type=PrunedRange)
                file.unlink()
                self._account_for_absent(store, catalogue, pruned)
                if pruned.found and (plan := plan_step(store, pruned.positions, (), pruned.found)):
                    store.grow_map_if_needed()
                    store.rewrite(plan[0])
                    absent_bytes += plan[1]
            if absent_bytes:
                store.state_put(prune_state_record(window, PruneState(shed_bytes=absent_bytes)))
            else:
                store.put_commit((), state_deletes=[prune_state_key(window.first_lsn)])

    def _account_for_absent(
        self, store: LogStore, catalogue: Catalogue, pruned: PrunedRange
    ) -> None:
        """Handle the batches that the source node pruned and no peer returned.

        Reports lost batches as corruption and advances log start offsets past expired ones. Raises
        Unavailable if a batch moved to the cloud tier after the snapshot.
        """
        for batch in pruned.lost:
            self._report_damage(
                f"no node has offset {batch.base} of topic id {batch.topic_id:x}, "
                f"partition {batch.partition}"
            )
        for batch in pruned.moved:
            if catalogue.last(batch.slot, batch.topic_id, batch.partition) < batch.base:
                raise Unavailable("pruned messages moved to the cloud tier during the backup")
        starts = low_states((b.topic_id, b.partition, b.base + b.records) for b in pruned.expired)
        for name, start in list(starts.items()):
            current = store.state_get(name)
            if current is not None and counter_of(name, current) >= counter_of(name, start):
                del starts[name]
        store.state_put(starts)

    def _copy_objects(self, segments: dict[str, archive.Digest], open_build: str) -> list[str]:
        """Download cloud segments and their metadata, and return their paths within the backup.

        ``open_build`` is the name prefix of an upload that the log has only partly recorded, or
        empty. All objects of that upload are copied too.
        """
        if not (segments or open_build):
            return []
        total_bytes = sum(digest.size_bytes for digest in segments.values())
        self._progress.start("Copying cloud objects", total_bytes)
        wanted = {*map(segment_name, segments), *map(build_name, segments)}
        files = []
        # Compaction may have moved segments to the trash since the log was copied.
        for key, source in locate_objects(self._session.object_keys()).items():
            name = object_name(key)
            if name in wanted or (open_build and key == source and name.startswith(open_build)):
                files.append(OBJECTS_PREFIX + key)
                archive.write_file(self._folder / files[-1], self._download(source))
        return files

    def _download(self, key: str) -> Iterator[bytes]:
        for chunk in self._session.read_object(key):
            self._progress.advance(len(chunk))
            yield chunk

    def _digests(self, names: list[str]) -> dict[str, archive.Digest]:
        total_bytes = sum((self._folder / name).stat().st_size for name in names)
        self._progress.start("Computing checksums", total_bytes)
        return {name: archive.digest_of(self._folder / name, self._progress) for name in names}

    def _report_damage(self, description: str) -> None:
        if not self._skip_damaged:
            raise LogDamaged(f"{description}; pass --skip-damaged to back up the rest")
        self._skipped.append(description)
