"""Read, write and verify the files of a backup.

A backup is a directory with a log below ``log/``, cloud objects below ``objects/``, and
``backup.json``, which lists the size and checksum of each file. The manifest is written last, so
a backup that has one is complete.
"""

import hashlib
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
import xxhash
from msgspec import UNSET, Struct, UnsetType, structs

from sprawl._native import SegmentManifest
from sprawl.backup.protocol import Origin
from sprawl.cloud.store.layout import object_name
from sprawl.cloud.tools.concurrency import run_concurrently
from sprawl.cloud.tools.progress import Progress
from sprawl.errors import InvalidRequest, ObjectDamaged
from sprawl.limits import MIB, WINDOW_BYTES_MAX
from sprawl.log.store.filesystem import sync_folder
from sprawl.system.portable import fsync
from sprawl.util.decoding import prepared

FORMAT: Final = 4
"""The format of 0.6.0 and later, which adds a record of the feature level."""

INCREMENTAL_FORMAT: Final = 3
"""The format of 0.5.0, which adds the summaries that let a later backup reuse its log."""

LMDB_FORMAT: Final = 1
"""The format of 0.2.0, whose log is the single file ``LMDB_FILE``."""

MANIFEST_NAME: Final = "backup.json"
LMDB_FILE: Final = "log/data.mdb"
STATES_FILE: Final = "log/states"
CATALOGUE_PREFIX: Final = "log/catalogue-"
ENTRIES_PREFIX: Final = "log/entries-"
SUMMARY_PREFIX: Final = "log/summary-"
OBJECTS_PREFIX: Final = "objects/"

_MANIFEST_BYTES_MAX: Final = 256 * MIB
_ENTRIES_FILE: Final = re.compile(ENTRIES_PREFIX + "[0-9]{20}")
_CATALOGUE_FILE: Final = re.compile(CATALOGUE_PREFIX + "[0-9]{4}-[0-9]{2}-[0-9]{2}")
_VERIFY_THREADS_COUNT: Final = 8
_STAGING_NAME: Final = "incomplete"
_VOLUME_FOLDER: Final = "lost+found"


class Digest(Struct, frozen=True, omit_defaults=True):
    """The size and checksum of one file. A cloud segment has the same checksum as in its manifest."""

    size_bytes: int
    sha256: str = ""
    xxh3_128: str = ""

    @property
    def checksum(self) -> str:
        """Return the file's one checksum, in hexadecimal."""
        return self.xxh3_128 or self.sha256


class _Versioned(Struct, frozen=True):
    format: int


class Manifest(_Versioned, frozen=True):
    """The contents of ``backup.json``. ``skipped`` describes data that was corrupt at the source."""

    origin: Origin
    recovery_point: str
    is_replica: bool
    end_lsn: int
    files: dict[str, Digest]
    skipped: list[str]
    checksum: str = ""
    trimmed: dict[str, str] | UnsetType = UNSET
    """For each rewritten segment, a hash of its source and of the offsets that were removed."""

    @property
    def size_bytes(self) -> int:
        """Return the total size of the files."""
        return sum(digest.size_bytes for digest in self.files.values())

    @property
    def object_keys(self) -> list[str]:
        """Return the keys of the cloud objects, relative to a cluster's prefix."""
        names = (name for name in self.files if name.startswith(OBJECTS_PREFIX))
        return [name.removeprefix(OBJECTS_PREFIX) for name in names]

    @property
    def log_files(self) -> list[str]:
        """Return the names of the log's files."""
        return [name for name in self.files if not name.startswith(OBJECTS_PREFIX)]

    @property
    def state_files(self) -> list[str]:
        """Return the names of the files with state records."""
        return [STATES_FILE, *filter(_CATALOGUE_FILE.fullmatch, self.files)]

    @property
    def entry_files(self) -> list[str]:
        """Return the names of the files with log entries, in log order."""
        return sorted(name for name in self.files if name.startswith(ENTRIES_PREFIX))

    @property
    def log_bytes(self) -> int:
        """Return the total size of the log's files."""
        return sum(self.files[name].size_bytes for name in self.log_files)


def summary_name(entries_name: str) -> str:
    """Return the name of the file that lists the offset ranges in a file of entries."""
    return SUMMARY_PREFIX + entries_name.removeprefix(ENTRIES_PREFIX)


@contextmanager
def staging_directory(path: Path) -> Iterator[Path]:
    """Reserve an empty or absent directory and yield a temporary folder inside it.

    On failure, leave ``path`` as it was found.
    """
    is_new = not path.exists()
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    if any(entry.name != _VOLUME_FOLDER for entry in path.iterdir()):
        raise InvalidRequest(f"{path} is not empty; choose a new or empty directory")
    staging = path / _STAGING_NAME
    staging.mkdir(mode=0o700)
    try:
        yield staging
    finally:
        shutil.rmtree(staging, ignore_errors=True)
        if is_new and not any(path.iterdir()):
            path.rmdir()


def commit(staging: Path, manifest: Manifest) -> None:
    """Move a finished backup out of its staging folder and make it durable."""
    folders = {parent for name in manifest.files for parent in Path(name).parents}
    for folder in folders:
        sync_folder(staging / folder)
    encoded = msgspec.json.encode(structs.replace(manifest, checksum=_checksum(manifest)))
    write_file(staging / MANIFEST_NAME, [msgspec.json.format(encoded), b"\n"])
    for name in (*{Path(name).parts[0] for name in manifest.files}, MANIFEST_NAME):
        (staging / name).rename(staging.parent / name)
        sync_folder(staging.parent)
    sync_folder(staging.parent.parent)


def read_manifest(path: Path) -> Manifest:
    """Load the manifest of the backup at ``path``. Raise ObjectDamaged if it is not usable."""
    file = path / MANIFEST_NAME
    if not file.is_file():
        raise ObjectDamaged(f"{path} is not a complete backup: {MANIFEST_NAME} is missing")
    if file.stat().st_size > _MANIFEST_BYTES_MAX:
        raise ObjectDamaged(f"{file} is larger than {_MANIFEST_BYTES_MAX} bytes")
    data = file.read_bytes()
    try:
        found = msgspec.json.decode(data, type=prepared(_Versioned)).format
        if not LMDB_FORMAT <= found <= FORMAT:
            raise ObjectDamaged(
                f"{path} has backup format {found}; this version reads {LMDB_FORMAT} to {FORMAT}, "
                "so use a newer sprawlctl"
            )
        manifest = msgspec.json.decode(data, type=prepared(Manifest))
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ObjectDamaged(f"{file} is corrupt: {error}") from error
    if wrong := manifest.files.keys() ^ _expected_files(manifest):
        raise ObjectDamaged(f"{file} is corrupt: unexpected or missing entry {min(wrong)!r}")
    if manifest.checksum != _checksum(manifest):
        raise ObjectDamaged(f"{file} is corrupt: checksum mismatch")
    return manifest


def find_faults(path: Path, manifest: Manifest, progress: Progress) -> Iterator[str]:
    """Read every file of a backup and describe each one that differs from the manifest."""
    progress.start("Verifying the backup", manifest.size_bytes)
    for name, digest in run_concurrently(
        lambda name: digest_of(read_file(path / name, progress), like=manifest.files[name]),
        manifest.files,
        threads_count=_VERIFY_THREADS_COUNT,
    ):
        try:
            found, expected = digest.result(), manifest.files[name]
        except OSError as error:
            yield f"{name}: {error.strerror}"
            continue
        if found.size_bytes != expected.size_bytes:
            yield f"{name}: size is {found.size_bytes} bytes, expected {expected.size_bytes}"
        elif found != expected:
            yield f"{name}: checksum mismatch"


def read_file(file: Path, progress: Progress) -> Iterator[bytes]:
    """Yield a file in chunks."""
    with file.open("rb") as stream:
        while chunk := stream.read(MIB):
            progress.advance(len(chunk))
            yield chunk


def write_file(file: Path, chunks: Iterable[bytes], *, like: Digest | None = None) -> Digest:
    """Create a file that only its owner can read, and fsync it. See ``digest_of`` for ``like``."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(mode=0o600, exist_ok=False)
    with file.open("wb") as stream:

        def write(chunk: bytes) -> bytes:
            stream.write(chunk)
            return chunk

        digest = digest_of(map(write, chunks), like=like)
        stream.flush()
        fsync(stream.fileno())
    return digest


def digest_of(chunks: Iterable[bytes], *, like: Digest | None = None) -> Digest:
    """Compute the size and checksum of a file, with the hash function of ``like`` or SHA-256."""
    uses_xxh3 = like is not None and bool(like.xxh3_128)
    hasher, size = xxhash.xxh3_128() if uses_xxh3 else hashlib.sha256(), 0
    for chunk in chunks:
        hasher.update(chunk)
        size += len(chunk)
    checksum = hasher.hexdigest()
    return Digest(size, xxh3_128=checksum) if uses_xxh3 else Digest(size, checksum)


def segment_digest(manifest: SegmentManifest) -> Digest:
    """Return the size and checksum that a cloud segment must have."""
    size, checksum = manifest.size, manifest.digest.hex()
    return Digest(size, xxh3_128=checksum) if manifest.uses_xxh3 else Digest(size, checksum)


def _expected_files(manifest: Manifest) -> set[str]:
    """Return the files that a backup must have, and the valid ones among the others it lists."""
    objects = {OBJECTS_PREFIX + key for key in manifest.object_keys if object_name(key)}
    if manifest.format == LMDB_FORMAT:
        return {LMDB_FILE, *objects}
    entries = [
        name
        for name, digest in manifest.files.items()
        if _ENTRIES_FILE.fullmatch(name) and digest.size_bytes <= WINDOW_BYTES_MAX
    ]
    summaries = map(summary_name, entries) if manifest.format >= INCREMENTAL_FORMAT else ()
    return {*manifest.state_files, *entries, *summaries, *objects}


def _checksum(manifest: Manifest) -> str:
    encoded = msgspec.json.encode(structs.replace(manifest, checksum=""), order="sorted")
    return hashlib.sha256(encoded).hexdigest()
