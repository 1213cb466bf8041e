"""Create a self-contained backup from a running node.

Its log is assembled from the slot leaders. The cloud objects that the log refers to are then
downloaded. An incremental backup takes what is unchanged from its base instead.
"""

import shutil
import time
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from sprawl.backup import archive
from sprawl.backup.archive import Manifest
from sprawl.backup.base import BaseBackup
from sprawl.backup.catalogue_files import split_catalogue
from sprawl.backup.client import BackupClient
from sprawl.backup.download import SlotDownload
from sprawl.backup.objects import ObjectCopy
from sprawl.backup.protocol import OVERTAKEN, Started
from sprawl.backup.segment_trim import SegmentTrimmer
from sprawl.cloud.tools.progress import Progress
from sprawl.errors import LogDamaged, NotFound, SprawlError, Unavailable
from sprawl.log.catalogue.manifest_records import manifest_states
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SECOND_NS, Clock, rfc3339

_BACKUP_ATTEMPTS_MAX: Final = 5
_RETRY_DELAY_S: Final = 2


class _CopiedLog(NamedTuple):
    """The log of a backup, and the cloud segments and partly recorded builds that it refers to."""

    files: dict[str, archive.Digest]
    end_lsn: int
    segments: dict[str, archive.Digest]
    open_build: str


def create_backup(
    url: str,
    path: Path,
    progress: Progress,
    clock: Clock,
    *,
    skip_damaged: bool,
    base: BaseBackup | None = None,
) -> Manifest:
    """Back up the node at ``url`` into the empty or absent directory ``path``.

    Start over if the node is unavailable or its log changes too much. If uploads caused that, the leaders
    then keep their windows until they are copied. Raise LogDamaged for corrupt source data unless
    ``skip_damaged`` is set. A failed backup leaves no files.
    """

    def attempt(staging: Path, *, holds_log: bool) -> Manifest:
        backup = _Backup(url, staging, progress, clock, skip_damaged=skip_damaged)
        manifest = backup.run(base, holds_log=holds_log)
        archive.commit(staging, manifest)
        return manifest

    def attempt_repeatedly(staging: Path) -> Manifest:
        holds_log = False
        for _ in range(_BACKUP_ATTEMPTS_MAX - 1):
            try:
                return attempt(staging, holds_log=holds_log)
            except (Unavailable, NotFound) as error:  # NotFound: the session expired.
                holds_log |= OVERTAKEN in error.detail
                for folder in (
                    (staging / archive.STATES_FILE).parent,
                    staging / archive.OBJECTS_PREFIX,
                ):
                    shutil.rmtree(folder, ignore_errors=True)
                progress.start(f"Retrying in {_RETRY_DELAY_S} s: {error.detail}")
                time.sleep(_RETRY_DELAY_S)
        return attempt(staging, holds_log=holds_log)

    with archive.staging_directory(path) as staging:
        manifest = attempt_repeatedly(staging)
    if not manifest.skipped:
        point_ns = int(datetime.fromisoformat(manifest.recovery_point).timestamp()) * SECOND_NS
        # The backup is complete, even if the node has stopped.
        with suppress(SprawlError):
            BackupClient(url).report_completion(point_ns)
    return manifest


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

    def run(self, base: BaseBackup | None, *, holds_log: bool) -> Manifest:
        started = self._client.begin()
        self._progress.start("Copying the log", started.estimated_bytes)
        log = self._copy_slots(started, base, holds_log=holds_log and started.can_hold)
        objects = self._copy_objects(started, log, base)
        files = log.files | objects.files
        if log.segments:
            files |= split_catalogue(self._folder, base)
        return Manifest(
            format=archive.FORMAT,
            origin=started.origin,
            recovery_point=rfc3339(started.time_ns),
            is_replica=started.is_replica,
            end_lsn=log.end_lsn,
            files=files,
            skipped=self._skipped_descriptions,
            trimmed=objects.trimmed,
        )

    def _copy_slots(
        self, started: Started, base: BaseBackup | None, *, holds_log: bool
    ) -> _CopiedLog:
        leaders = [
            BackupClient(self._url, node_id, holds_log=holds_log) for node_id in started.leaders
        ]
        with (
            TemporaryDirectory(dir=self._folder) as scratch,
            LogStore(
                Path(scratch), disk_bytes_max=0, is_new=True, clock=self._clock, is_volatile=True
            ) as store,
        ):
            files, end_lsn = SlotDownload(
                leaders, self._folder, store, self._progress, self._report_corruption
            ).run(started.estimated_bytes, base)
            segments = {
                part.key: archive.segment_digest(part) for part in manifest_states(store.state)
            }
            open_build = Catalogue(store).open_build()
        return _CopiedLog(files, end_lsn, segments, open_build)

    def _copy_objects(
        self, started: Started, log: _CopiedLog, base: BaseBackup | None
    ) -> ObjectCopy:
        objects = ObjectCopy(log.segments, self._folder, self._progress, self._report_corruption)
        trimmer = SegmentTrimmer(self._folder) if log.segments else None
        if trimmer is not None and base is not None:
            objects.reuse(base, trimmer)
        open_build = log.open_build if started.has_cloud else ""
        if log.segments or open_build:
            try:
                objects.download(self._client, open_build)
            except Unavailable:
                objects.retain_segments()
                raise
        if trimmer is not None:
            objects.trim(trimmer)
        return objects

    def _report_corruption(self, description: str) -> None:
        if not self._skip_corrupt:
            raise LogDamaged(f"{description}; pass --skip-damaged to back up the rest")
        self._skipped_descriptions.append(description)
