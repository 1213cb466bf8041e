"""Create a self-contained backup from a running node.

Its log is assembled from the slot leaders. The cloud objects that the log refers to are then
downloaded.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple, Protocol

from sprawl._native import SegmentManifest
from sprawl.backup import archive
from sprawl.backup.archive import OBJECTS_PREFIX, Manifest
from sprawl.backup.client import BackupClient
from sprawl.backup.download import SlotDownload
from sprawl.backup.progress import Progress
from sprawl.backup.protocol import Started
from sprawl.backup.segment_trim import SegmentTrimmer
from sprawl.clock import Clock, rfc3339
from sprawl.cloud.store.layout import (
    build_name,
    locate_objects,
    manifest_key,
    object_name,
    segment_name,
)
from sprawl.errors import LogDamaged, NotFound, Unavailable
from sprawl.log.catalogue.manifest_records import manifest_states
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.store.log_store import LogStore

_BACKUP_ATTEMPTS_MAX: Final = 5
_RETRY_DELAY_S: Final = 2


class CopiedLog(NamedTuple):
    """The log of a backup, and the cloud segments and partly recorded builds that it refers to."""

    format: int
    files: list[str]
    end_lsn: int
    segments: dict[str, archive.Digest]
    open_build: str


class CopyRawLog(Protocol):
    """Copies the log of a node that names no leaders."""

    def __call__(
        self,
        client: BackupClient,
        started: Started,
        folder: Path,
        *,
        progress: Progress,
        clock: Clock,
        report_corruption: Callable[[str], None],
    ) -> CopiedLog:
        """Write the log's files below ``folder``. Raises Unavailable to start over."""


def list_segments(parts: Iterable[SegmentManifest]) -> dict[str, archive.Digest]:
    """Return the size and checksum of each cloud segment, by key."""
    return {segment.key: archive.Digest(segment.size, segment.sha256.hex()) for segment in parts}


def create_backup(
    url: str,
    path: Path,
    progress: Progress,
    clock: Clock,
    *,
    skip_damaged: bool,
    copy_raw_log: CopyRawLog,
) -> Manifest:
    """Back up the node at ``url`` into the empty or absent directory ``path``.

    Start over if the node is unavailable or its log changes too much. Raise LogDamaged for corrupt
    source data unless ``skip_damaged`` is set. A failed backup leaves no files.
    """

    def attempt() -> Manifest:
        with archive.staging_directory(path) as staging:
            manifest = _Backup(url, staging, progress, clock, skip_damaged=skip_damaged).run(
                copy_raw_log
            )
            archive.commit(staging, manifest)
            return manifest

    for _ in range(_BACKUP_ATTEMPTS_MAX - 1):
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
        self._client = BackupClient(url)
        self._folder = folder
        self._progress = progress
        self._clock = clock
        self._skip_corrupt = skip_damaged
        self._skipped_descriptions: list[str] = []
        self._url = url

    def run(self, copy_raw_log: CopyRawLog) -> Manifest:
        started = self._client.begin()
        self._progress.start("Copying the log", started.estimated_bytes)
        if started.leaders:
            log = self._copy_slots(started)
        else:
            log = copy_raw_log(
                self._client,
                started,
                self._folder,
                progress=self._progress,
                clock=self._clock,
                report_corruption=self._report_corruption,
            )
        open_build = log.open_build if started.has_cloud else ""
        files = self._compute_file_digests(
            [*log.files, *self._copy_objects(log.segments, open_build)]
        )
        for key, expected in log.segments.items():
            if files.get(OBJECTS_PREFIX + key) != expected:
                self._report_corruption(f"cloud object {key} is missing or corrupt")
        # The release that wrote the data must be able to restore it, and older ones cannot pause.
        if log.segments and started.can_pause:
            files |= self._trim_segments(log.segments, files)
        return Manifest(
            format=log.format,
            origin=started.origin,
            recovery_point=rfc3339(started.time_ns),
            is_replica=started.is_replica,
            end_lsn=log.end_lsn,
            files=files,
            skipped=self._skipped_descriptions,
        )

    def _copy_slots(self, started: Started) -> CopiedLog:
        leaders = [
            BackupClient(self._url, node_id, relays_ranges=started.serves_ranges)
            for node_id in started.leaders
        ]
        with (
            TemporaryDirectory(dir=self._folder) as scratch,
            LogStore(
                Path(scratch), disk_bytes_max=0, is_new=True, clock=self._clock, is_volatile=True
            ) as store,
        ):
            files, end_lsn = SlotDownload(
                leaders, self._folder, store, self._progress, self._report_corruption
            ).run(started.estimated_bytes, can_pause=started.can_pause)
            segments = list_segments(manifest_states(store.state))
            open_build = Catalogue(store).open_build()
        return CopiedLog(archive.FORMAT, files, end_lsn, segments, open_build)

    def _copy_objects(self, segments: dict[str, archive.Digest], open_build: str) -> list[str]:
        """Download cloud segments and their metadata, and return their paths within the backup.

        ``open_build`` names the uploads that the log has only partly recorded, which are copied too.
        """
        if not (segments or open_build):
            return []
        total_bytes = sum(digest.size_bytes for digest in segments.values())
        self._progress.start("Copying cloud objects", total_bytes)
        wanted = {*map(segment_name, segments), *map(build_name, segments)}
        files = []
        # Compaction may have moved segments to the trash since the log was copied.
        located = locate_objects(self._client.object_keys())
        if not located.keys() >= {*segments, *map(manifest_key, segments)}:
            # A listing can miss an object that is being moved, but each one moves only once.
            located |= locate_objects(self._client.object_keys())
        for key, source in located.items():
            name = object_name(key)
            if name in wanted or (key == source and name.startswith(tuple(open_build.split()))):
                files.append(OBJECTS_PREFIX + key)
                archive.write_file(self._folder / files[-1], self._download_object(key))
        return files

    def _trim_segments(
        self, segments: dict[str, archive.Digest], files: dict[str, archive.Digest]
    ) -> dict[str, archive.Digest]:
        """Remove purged rows from the intact segments. Return the digests of the changed files."""
        total_bytes = sum(digest.size_bytes for digest in segments.values())
        self._progress.start("Removing purged messages", total_bytes)
        trimmer, changed = SegmentTrimmer(self._folder), []
        for key, digest in segments.items():
            try:
                if files.get(OBJECTS_PREFIX + key) == digest:
                    changed += trimmer.trim(key)
            except (FileNotFoundError, LogDamaged):
                self._report_corruption(f"cloud object {manifest_key(key)} is missing or corrupt")
            self._progress.advance(digest.size_bytes)
        return self._compute_file_digests([*changed, *trimmer.finish()]) if changed else {}

    def _download_object(self, key: str) -> Iterator[bytes]:
        for chunk in self._client.read_object(key):
            self._progress.advance(len(chunk))
            yield chunk

    def _compute_file_digests(self, names: list[str]) -> dict[str, archive.Digest]:
        total_bytes = sum((self._folder / name).stat().st_size for name in names)
        self._progress.start("Computing checksums", total_bytes)
        return {name: archive.digest_of(self._folder / name, self._progress) for name in names}

    def _report_corruption(self, description: str) -> None:
        if not self._skip_corrupt:
            raise LogDamaged(f"{description}; pass --skip-damaged to back up the rest")
        self._skipped_descriptions.append(description)
