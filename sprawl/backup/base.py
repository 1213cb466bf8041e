"""Reuse the files of an earlier backup, the base of an incremental one.

A file is reused through a hard link, or else copied, so no backup depends on another's directory.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from msgspec import msgpack

from sprawl._native import StartOffsets, summarize_entries
from sprawl.backup import archive
from sprawl.backup.archive import Digest
from sprawl.backup.protocol import RangeSummary
from sprawl.cloud.tools.progress import Progress
from sprawl.errors import ObjectDamaged
from sprawl.util.decoding import prepared

_CHECKSUM_MODULUS: Final = 1 << 64


class BaseBackup:
    """A complete backup. Its missing and modified files are ignored.

    With ``verify``, every file is read, so files with silent corruption are ignored too.
    The methods raise ObjectDamaged if they find any other corruption.
    """

    def __init__(self, path: Path, progress: Progress, *, verify: bool = False) -> None:
        manifest = archive.read_manifest(path)
        self._path: Final = path
        self.link_error: str | None = None
        self.trimmed: Final = manifest.trimmed or {}
        self.files: Final = dict(_find_unmodified_files(path, manifest, progress, verify=verify))
        self.entry_files: Final = [
            name
            for name in manifest.entry_files
            if name in self.files and archive.summary_name(name) in self.files
        ]

    def link(self, name: str, target: Path) -> Digest:
        """Create ``target`` with the contents of a file."""
        target.parent.mkdir(parents=True, exist_ok=True)
        try:
            target.hardlink_to((self._path / name).resolve())
        except OSError as error:
            self.link_error = error.strerror
            archive.write_file(target, [self.read(name)])
        return self.files[name]

    def read(self, name: str) -> bytes:
        """Read and verify a file."""
        data = (self._path / name).read_bytes()
        if archive.digest_of([data], like=self.files[name]) != self.files[name]:
            raise ObjectDamaged(
                f"backup {self._path} is corrupt: {name}: checksum mismatch; "
                "take a backup without --no-verify-base, or without --base"
            )
        return data

    def summarize_log(
        self, start_of: Callable[[int, int, int], int], keep_alive: Callable[[], None]
    ) -> list[RangeSummary]:
        """Return each partition's range from ``start_of(slot, topic id, partition)`` on."""
        totals: dict[tuple[int, int], RangeSummary] = {}
        for name in self.entry_files:
            ranges = self._read_summary(name)
            starts = {r.partition_id: start_of(r.slot, *r.partition_id) for r in ranges}
            if any(one.first < starts[one.partition_id] < one.end for one in ranges):
                entries = StartOffsets.from_dict(starts).filter(self.read(name))
                ranges = list(map(RangeSummary._make, summarize_entries(entries)))
            for one in ranges:
                key = one.partition_id
                if starts[key] < one.end:
                    checksum = one.checksum + (totals[key].checksum if key in totals else 0)
                    totals[key] = one._replace(
                        first=starts[key], checksum=checksum % _CHECKSUM_MODULUS
                    )
            keep_alive()
        return list(totals.values())

    def filter_entries(self, name: str, starts: StartOffsets) -> bytes | None:
        """Return a file's records from ``starts`` on, or None if those are all of them."""
        ranges = self._read_summary(name)
        if all(starts.is_needed(*one.partition_id, one.first + 1) for one in ranges):
            return None
        if not any(starts.is_needed(*one.partition_id, one.end) for one in ranges):
            return b""
        entries = self.read(name)
        kept = starts.filter(entries)
        return None if kept == entries else kept

    def _read_summary(self, name: str) -> list[RangeSummary]:
        return msgpack.decode(
            self.read(archive.summary_name(name)), type=prepared(list[RangeSummary])
        )


def _find_unmodified_files(
    path: Path, manifest: archive.Manifest, progress: Progress, *, verify: bool
) -> Iterator[tuple[str, Digest]]:
    """Check each file's size, and its checksum if ``verify`` is set or the file was modified."""
    progress.start("Checking the base backup")
    completed_ns = (path / archive.MANIFEST_NAME).stat().st_mtime_ns
    for name, digest in manifest.files.items():
        try:
            status = (path / name).stat()
        except FileNotFoundError:
            continue
        is_trusted = not verify and status.st_mtime_ns < completed_ns
        if status.st_size == digest.size_bytes and (
            is_trusted
            or archive.digest_of(archive.read_file(path / name, progress), like=digest) == digest
        ):
            yield name, digest
