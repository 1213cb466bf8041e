"""An object store in a local directory, for ``file://`` endpoints and development.

Objects are stored at ``<path>/<bucket>/<key>``. Each is written and fsynced in ``.uploads/``, then
renamed (or hard-linked, for create-only puts), and its directories are fsynced. After a power loss
an object is therefore complete or absent.

Only ``prepare`` creates the bucket directory, so writes fail if a network share is unmounted.
"""

import contextlib
import errno
import fcntl
import io
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from sprawl.cloud.store.direct_io import read_chunks, write_all
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import (
    Bytes,
    Deadline,
    ObjectInfo,
    Upload,
    is_concatenation,
    require_key,
    require_size,
)
from sprawl.cloud.store.rules import BucketRule
from sprawl.errors import (
    ObjectExists,
    ObjectNotFound,
    SprawlError,
    StorageFull,
    StoreRefused,
    StoreUnreachable,
)
from sprawl.limits import OBJECTS_PAGE_MAX
from sprawl.log.store.filesystem import require_writable, sync_folder
from sprawl.system import portable

_UPLOADS_FOLDER: Final = ".uploads"
_NO_SPACE_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_PERMANENT_ERRNOS: Final = frozenset(
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EISDIR, errno.EEXIST}
)
_NOT_FOUND_ERRNOS: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EISDIR})


class FolderStore:
    """Implements ``Store`` with one file per object."""

    def __init__(self, place: StoreLocation) -> None:
        self._display_name = place.url
        self._root = Path(place.folder) / place.bucket
        self._uploads_folder = self._root / _UPLOADS_FOLDER

    def prepare(self, deadline: Deadline, *, may_create: bool = True) -> None:
        """Create the directories and test a write. Without ``may_create``, only check existence."""
        self._check_deadline(deadline)
        with self._translating_os_errors("create its directory"):
            if not may_create:
                if not self._root.is_dir():
                    raise ObjectNotFound(f"no directory {self._root}")
                return
            _make_folders(self._uploads_folder)
            probe = self._uploads_folder / f"probe-{secrets.token_hex(8)}"
            _write(probe, b"")
            probe.unlink()

    def check_creatable(self, deadline: Deadline) -> None:
        """Check permissions without creating anything: a parent may have to stay empty for now."""
        self._check_deadline(deadline)
        with self._translating_os_errors("create its directory"):
            require_writable(self._uploads_folder)

    def put(
        self, key: str, data: Bytes, deadline: Deadline, *, create_only: bool = False
    ) -> ObjectInfo:
        """Store an object atomically and durably."""
        require_key(key)
        require_size(key, data)
        self._check_deadline(deadline)
        path = self._root / key
        with self._translating_os_errors(f"put {key}"):
            _make_folders(path.parent, below=self._root)
            _make_folders(self._uploads_folder, below=self._root)
            written = self._uploads_folder / f"{_random_file_name()}"
            try:
                _write(written, data)
                if create_only:
                    try:
                        os.link(written, path)
                    except FileExistsError as error:
                        raise ObjectExists(
                            f"object {key} already exists at {self._display_name}"
                        ) from error
                else:
                    written.replace(path)
            finally:
                written.unlink(missing_ok=True)
            sync_folder(path.parent)
            return _object_info(key, path.stat())

    def replace(self, key: str, expected: bytes, data: bytes, deadline: Deadline) -> None:
        """Overwrite an object that has the ``expected`` content, under a lock on the bucket."""
        with self._translating_os_errors(f"replace {key}"):
            handle = os.open(self._root, os.O_RDONLY | os.O_CLOEXEC)
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if self.get(key, deadline) != expected:
                    raise ObjectExists(f"object {key} at {self._display_name} has changed")
                self.put(key, data, deadline)
            finally:
                os.close(handle)

    def put_unverified(self, key: str, data: Bytes, deadline: Deadline) -> None:
        """Store an object like ``put``. A file system verifies no checksum."""
        self.put(key, data, deadline)

    def has_content(
        self, key: str, data: Bytes, deadline: Deadline, *, crc32c: int | None = None
    ) -> bool:
        """Read an object back, and return whether it equals ``data``."""
        del crc32c
        require_key(key)
        self._check_deadline(deadline)
        path = self._root / key
        with self._translating_os_errors(f"get {key}", key), path.open("rb", buffering=0) as file:
            return is_concatenation(read_chunks(file), data)

    def clone(self, key: str, target: str, deadline: Deadline) -> None:
        """Copy an object by creating a hard link."""
        require_key(key)
        require_key(target)
        self._check_deadline(deadline)
        source, path = self._root / key, self._root / target
        with self._translating_os_errors(f"copy {key}", key):
            os.utime(source)
            _make_folders(path.parent, below=self._root)
            path.unlink(missing_ok=True)
            os.link(source, path)
            sync_folder(path.parent)

    def keeps_versions(self, key: str, deadline: Deadline) -> bool:
        """Return False: a directory has no object versions."""
        del key, deadline
        return False

    def read_rules(self, key: str, deadline: Deadline) -> list[BucketRule]:
        """Return no rules: a directory has none."""
        del key, deadline
        return []

    def supports_conditional_put(self, key: str, deadline: Deadline) -> bool:
        """Return True: ``put`` creates a file with a hard link, which is atomic."""
        del key, deadline
        return True

    def get(
        self, key: str, deadline: Deadline, *, start: int = 0, length: int | None = None
    ) -> bytes:
        """Read a byte range of an object."""
        require_key(key)
        self._check_deadline(deadline)
        try:
            with io.FileIO(f"{self._root}/{key}") as file:
                if length is None:
                    if start:
                        file.seek(start)
                    return file.readall()
                data = b""
                while len(data) < length and (
                    more := os.pread(file.fileno(), length - len(data), start + len(data))
                ):
                    data += more
                return data
        except OSError as error:
            raise self._translate_os_error(error, f"get {key}", key) from error

    def head(self, key: str, deadline: Deadline) -> ObjectInfo:
        """Return an object's metadata."""
        require_key(key)
        self._check_deadline(deadline)
        with self._translating_os_errors(f"head {key}", key):
            path = self._root / key
            if path.is_dir():
                raise ObjectNotFound(f"no object {key} at {self._display_name}")
            return _object_info(key, path.stat())

    def page(
        self, prefix: str, deadline: Deadline, *, after: str = "", limit: int = OBJECTS_PAGE_MAX
    ) -> list[ObjectInfo]:
        """List up to ``limit`` objects under ``prefix`` with keys after ``after``, in key order."""
        assert 0 < limit <= OBJECTS_PAGE_MAX
        self._check_deadline(deadline)
        if folder := prefix.rpartition("/")[0]:
            require_key(folder)
        found: list[ObjectInfo] = []
        with self._translating_os_errors(f"list {prefix}"):
            for key, entry in self._list_files(folder and f"{folder}/", prefix, after):
                if len(found) == limit:
                    break
                # Skip files that were deleted during the walk.
                with contextlib.suppress(FileNotFoundError):
                    found.append(_object_info(key, entry.stat()))
        return found

    def delete(self, key: str, deadline: Deadline) -> None:
        """Delete an object if it exists, leaving its directories in place."""
        require_key(key)
        self._check_deadline(deadline)
        with self._translating_os_errors(f"delete {key}"):
            try:
                (self._root / key).unlink()
            except OSError as error:
                if error.errno not in _NOT_FOUND_ERRNOS:
                    raise
                return
            sync_folder((self._root / key).parent)

    def uploads(self, prefix: str, deadline: Deadline) -> list[Upload]:
        """List all temporary files. Their target keys are unknown, so ``prefix`` is ignored."""
        del prefix
        self._check_deadline(deadline)
        found: list[Upload] = []
        with self._translating_os_errors("list unfinished uploads"):
            if not self._uploads_folder.exists():
                return found
            for path in sorted(self._uploads_folder.iterdir())[:OBJECTS_PAGE_MAX]:
                with contextlib.suppress(FileNotFoundError):
                    found.append(Upload("", path.name, path.stat().st_mtime_ns))
        return found

    def abort(self, upload: Upload, deadline: Deadline) -> None:
        """Delete the temporary file of an unfinished upload."""
        self._check_deadline(deadline)
        if "/" in upload.upload_id or upload.upload_id in ("", ".", ".."):
            raise StoreRefused(f"invalid upload id {upload.upload_id!r}")
        with self._translating_os_errors("abort an upload"):
            (self._uploads_folder / upload.upload_id).unlink(missing_ok=True)

    def close(self) -> None:
        """Do nothing: this store keeps no files open."""

    def _list_files(
        self, folder: str, prefix: str, after: str
    ) -> Iterator[tuple[str, os.DirEntry[str]]]:
        """Yield keys and files in order, without opening the folders that precede ``after``."""
        try:
            with os.scandir(self._root / folder) as entries:
                found = {
                    f"{folder}{entry.name}{'/' if entry.is_dir() else ''}": entry
                    for entry in entries
                    if entry.name != _UPLOADS_FOLDER and not (entry.is_symlink() and entry.is_dir())
                }
        except FileNotFoundError, NotADirectoryError:
            return
        for key in sorted(key for key in found if key.startswith(prefix)):
            if key.endswith("/") and (key > after or after.startswith(key)):
                yield from self._list_files(key, prefix, after)
            elif key > after:
                yield key, found[key]

    def _check_deadline(self, deadline: Deadline) -> None:
        if deadline.has_passed:
            raise StoreUnreachable(f"deadline exceeded before the request to {self._display_name}")

    @contextlib.contextmanager
    def _translating_os_errors(self, what: str, key: str = "") -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._translate_os_error(error, what, key) from error

    def _translate_os_error(self, error: OSError, what: str, key: str) -> SprawlError:
        if key and error.errno in _NOT_FOUND_ERRNOS:
            return ObjectNotFound(f"no object {key} at {self._display_name}")
        why = error.strerror or str(error)
        detail = f"the object store {self._display_name} cannot {what}: {why}"
        if error.errno in _NO_SPACE_ERRNOS:
            return StorageFull(detail)
        if error.errno in _PERMANENT_ERRNOS:
            return StoreRefused(detail)
        return StoreUnreachable(detail)


def _random_file_name() -> str:
    return secrets.token_hex(8)


def _object_info(key: str, found: os.stat_result) -> ObjectInfo:
    etag = f"{found.st_ino:x}-{found.st_mtime_ns:x}-{found.st_size:x}"
    return ObjectInfo(key, found.st_size, etag, found.st_mtime_ns)


def _write(path: Path, data: Bytes) -> None:
    with path.open("xb", buffering=0) as file:
        write_all(file, memoryview(data))
        portable.fdatasync(file.fileno())


def _make_folders(path: Path, below: Path | None = None) -> None:
    """Create a directory and its missing parents durably. ``below`` must already exist."""
    if path.is_dir():
        return
    if path == below:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
    _make_folders(path.parent, below)
    with contextlib.suppress(FileExistsError):
        path.mkdir()
    if not path.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
    sync_folder(path.parent)
