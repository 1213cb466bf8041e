"""Copy the cloud objects that a backup's log refers to, from the base backup or through the node."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.backup.archive import OBJECTS_PREFIX, Digest, write_file
from sprawl.backup.base import BaseBackup
from sprawl.backup.client import BackupClient
from sprawl.backup.segment_trim import SegmentTrimmer
from sprawl.cloud.store.layout import (
    TOPICS_PREFIX,
    build_name,
    first_part,
    locate_objects,
    manifest_key,
    object_day,
    object_name,
    segment_name,
)
from sprawl.cloud.tools.concurrency import run_concurrently
from sprawl.cloud.tools.progress import Progress
from sprawl.errors import LogDamaged

# The node relays each download, next to its own uploads and reads.
_DOWNLOADS_MAX: Final = 16
# The segments of failed attempts, named by their checksums.
_RETAINED_FOLDER: Final = "retained"


class ObjectCopy:
    """Adds ``segments``, their manifests and their topics objects to the backup in ``folder``."""

    def __init__(
        self,
        segments: Mapping[str, Digest],
        folder: Path,
        progress: Progress,
        report_corruption: Callable[[str], None],
    ) -> None:
        self.files: Final[dict[str, Digest]] = {}
        """The files that were added or changed."""
        self.trimmed: Final[dict[str, str]] = {}
        """The fingerprint of each rewritten segment."""
        self._segments: Final = segments
        self._folder: Final = folder
        self._progress: Final = progress
        self._report_corruption: Final = report_corruption

    def reuse(self, base: BaseBackup, trimmer: SegmentTrimmer) -> None:
        """Take the unchanged objects from an earlier backup."""
        self._progress.start("Reusing cloud objects", len(self._segments), "segments")
        builds = set()
        for key in self._segments:
            self._progress.advance(1)
            if self._reuse_segment(key, base, trimmer):
                builds.add(build_name(key))
        for name in base.files:
            key = name.removeprefix(OBJECTS_PREFIX)
            if key.startswith(TOPICS_PREFIX) and object_name(key) in builds:
                self.files[name] = base.link(name, self._folder / name)

    def _reuse_segment(self, key: str, base: BaseBackup, trimmer: SegmentTrimmer) -> bool:
        names = data_name, manifest_name = OBJECTS_PREFIX + key, OBJECTS_PREFIX + manifest_key(key)
        if data_name not in base.files or manifest_name not in base.files:
            return False
        if base.files[data_name] != self._segments[key]:
            if key not in base.trimmed:
                return False
            manifest = SegmentManifest(base.read(manifest_name))
            if base.trimmed[key] != trimmer.fingerprint(self._segments[key], manifest):
                return False
            trimmer.record_trimmed(manifest)
            self.trimmed[key] = base.trimmed[key]
        self.files.update((name, base.link(name, self._folder / name)) for name in names)
        return True

    def download(self, client: BackupClient, open_build: str) -> None:
        """Download the remaining objects.

        ``open_build`` names the uploads that the log has only partly recorded, which are copied too.
        """
        missing = {k: v for k, v in self._segments.items() if OBJECTS_PREFIX + k not in self.files}
        self._progress.start("Copying cloud objects", sum(v.size_bytes for v in missing.values()))
        wanted = {*map(segment_name, missing), *map(build_name, self._segments)}
        # Compaction or merging may have moved segments to the trash since the log was copied.
        located = locate_objects(client.object_keys())
        if not located.keys() >= {*missing, *map(manifest_key, missing)}:
            # A listing can miss an object that is being moved, but each one moves only once.
            located |= locate_objects(client.object_keys())

        def is_needed(key: str) -> bool:
            name = object_name(key)
            is_open = key == located[key] and name.startswith(tuple(open_build.split()))
            return (name in wanted or is_open) and OBJECTS_PREFIX + key not in self.files

        def read(key: str) -> Iterator[bytes]:
            for chunk in client.read_object(key):
                self._progress.advance(len(chunk))
                yield chunk

        def copy(key: str) -> Digest:
            target, expected = self._folder / OBJECTS_PREFIX / key, missing.get(key)
            if expected is not None:
                target.parent.mkdir(parents=True, exist_ok=True)
                with suppress(FileNotFoundError):
                    (self._folder / _RETAINED_FOLDER / expected.checksum).rename(target)
                    self._progress.advance(expected.size_bytes)
                    return expected
            return write_file(target, read(key), like=expected)

        def urgency(key: str) -> tuple[bool, bool, str]:
            # A replaced object is deleted after a day, and recent uploads are merged soon.
            is_merged = first_part(object_name(key).partition("-")[0])
            return key != located[key], not is_merged, object_day(key)

        for key, digest in run_concurrently(
            copy,
            sorted(filter(is_needed, located), key=urgency, reverse=True),
            threads_count=_DOWNLOADS_MAX,
        ):
            self.files[OBJECTS_PREFIX + key] = digest.result()
        for key, expected in missing.items():
            if self.files.get(OBJECTS_PREFIX + key) != expected:
                self._report_corruption(f"cloud object {key} is missing or corrupt")

    def retain_segments(self) -> None:
        """Keep the finished segments for the next attempt in the same folder."""
        (retained := self._folder / _RETAINED_FOLDER).mkdir(exist_ok=True)
        for key, digest in self._segments.items():
            if self.files.get(OBJECTS_PREFIX + key) == digest:
                (self._folder / OBJECTS_PREFIX / key).replace(retained / digest.checksum)

    def trim(self, trimmer: SegmentTrimmer) -> None:
        """Remove purged rows from the intact segments."""
        self._progress.start("Removing purged messages", len(self._segments), "segments")
        for key, digest in self._segments.items():
            self._progress.advance(1)
            if self.files.get(OBJECTS_PREFIX + key) != digest:
                continue
            try:
                changed = trimmer.trim(key)
            except FileNotFoundError, LogDamaged:
                self._report_corruption(f"cloud object {manifest_key(key)} is missing or corrupt")
                continue
            if changed:
                self.files.update(changed)
                encoded = (self._folder / OBJECTS_PREFIX / manifest_key(key)).read_bytes()
                self.trimmed[key] = trimmer.fingerprint(digest, SegmentManifest(encoded))
        self.files.update(trimmer.finish())
