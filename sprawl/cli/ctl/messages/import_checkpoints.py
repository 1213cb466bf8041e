"""Store the checkpoints of imports in the user's state directory.

Each import has a directory ``{hash of its options}/{topic id}.{input name}``, which is locked while
the import runs. The topic id is empty until the first publish has created the topic.
"""

import fcntl
import hashlib
import os
import shutil
import string
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from sprawl.cli.ctl.messages.line_parsers import InputError
from sprawl.client._generated_keys import new_key_prefix
from sprawl.client.topics import TopicDetails
from sprawl.system import portable
from sprawl.system.atomic_files import write_atomically
from sprawl.util.decoding import prepared

_FILE_NAME: Final = "checkpoint"
_RETENTION_S: Final = 30 * 86_400
# A changed or copied file is compared with this many of the latest imports.
_RECENT_IMPORTS_COUNT: Final = 64
_BASE_36_DIGITS: Final = string.digits + string.ascii_lowercase


class Checkpoint(msgspec.Struct):
    """The progress of an import. Lines up to ``last_line`` are published unless they are listed."""

    key_prefix: str = msgspec.field(default_factory=new_key_prefix)
    last_line: int = 0
    digest: int = 0
    """The XOR of ``hash_line`` up to ``last_line``, except for the rejected lines."""
    rejected_lines: set[int] = set()
    """Lines that are certainly not stored. The user may correct them."""
    unconfirmed_lines: set[int] = set()
    """The first lines of the records that may be stored."""
    start_offsets: dict[int, int] = {}
    """For each partition, the lowest offset that an unconfirmed record can have."""
    sent_s: float = 0
    """When the oldest unconfirmed record was sent."""
    is_finished: bool = False
    layout: tuple[int, str] = (1, "")
    """The topic's ``layout_of`` before the oldest unconfirmed record was sent."""

    def key_of(self, number: int) -> str:
        """Return the idempotency key of the record that starts at a line."""
        counter = ""
        while number:
            number, digit = divmod(number, len(_BASE_36_DIGITS))
            counter = _BASE_36_DIGITS[digit] + counter
        return self.key_prefix + counter

    def without_rejected_end(self) -> Checkpoint:
        """Return a copy that ends before the last rejected lines, so that the user may delete them."""
        last_line = self.last_line
        while last_line in self.rejected_lines:
            last_line -= 1
        rejected = {number for number in self.rejected_lines if number < last_line}
        return msgspec.structs.replace(self, last_line=last_line, rejected_lines=rejected)


def layout_of(topic: TopicDetails) -> tuple[int, str]:
    """Return the partition count and partitioner. A missing topic counts as one partition."""
    count = len(topic.partitions)
    return (count, topic.config.get("partitioner", "")) if count > 1 else (1, "")


def hash_line(number: int, line: bytes | None) -> int:
    """Hash a line and its position. None represents an oversize line."""
    return int.from_bytes(hashlib.blake2s(b"%d %s" % (number, line or b""), digest_size=8).digest())


def hash_name(value: object) -> str:
    """Return a file name that identifies ``value``."""
    return hashlib.blake2s(ascii(value).encode(), digest_size=16).hexdigest()


class CheckpointStore:
    """Reads and writes the checkpoint of one input. Methods raise OSError."""

    def __init__(self, options: object, topic_id: str, input_name: object) -> None:
        base = Path(os.environ.get("XDG_STATE_HOME", ""))
        if not base.is_absolute():
            base = Path(os.path.expanduser("~/.local/state"))  # noqa: PTH111 - never raises
        if not base.is_absolute():
            raise FileNotFoundError("the user has no home directory")
        self._folder: Final = base / "sprawl" / "imports" / hash_name(options)
        self._input_name: Final = hash_name(input_name)
        self._topic_id = topic_id
        self._locks: Final[list[int]] = []
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    def open(self) -> None:
        """Lock this input's directory, and delete old checkpoints. Raises InputError if in use."""
        for _, path in _list_by_age(self._folder.parent, "*/*", age_s_min=_RETENTION_S):
            shutil.rmtree(path, ignore_errors=True)
        self._path(self._topic_id).mkdir(exist_ok=True)
        for path in {self._path(self._topic_id), self._path("")}:
            with suppress(FileNotFoundError):
                if not self._lock(path):
                    raise InputError("the same import is running in another process")

    def close(self) -> None:
        """Release the locks."""
        while self._locks:
            os.close(self._locks.pop())

    def load(self) -> Checkpoint | None:
        """Return this input's checkpoint, if it has one. Raises InputError if that is corrupt."""
        path = self._path(self._topic_id)
        try:
            if not (path / _FILE_NAME).exists():
                self._move_from(self._path(""))
            return _read(path)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError as error:
            raise InputError(f"{path} is corrupt: {error}; delete it to start again") from None

    def recent_unfinished(self) -> Iterator[tuple[Path, Checkpoint]]:
        """Yield the unfinished imports of other inputs, which may be earlier versions of this one."""
        paths = (path for _, path in _list_by_age(self._folder, "*"))
        of_topic = [path for path in paths if path.name.partition(".")[0] in {"", self._topic_id}]
        for path in of_topic[:_RECENT_IMPORTS_COUNT]:
            with suppress(FileNotFoundError, msgspec.DecodeError):
                if not (checkpoint := _read(path)).is_finished:
                    yield path, checkpoint

    def take_over(self, path: Path, checkpoint: Checkpoint) -> bool:
        """Move another import's checkpoint to this input. Return False if that import has run since."""
        with suppress(FileNotFoundError):
            if self._lock(path) and _read(path) == checkpoint:
                self._move_from(path)
                return True
        return False

    def set_topic_id(self, topic_id: str) -> None:
        """Record the id of a topic that the import has created."""
        if not self._topic_id:
            self._path("").rename(self._path(topic_id))
            self._topic_id = topic_id

    def save(self, checkpoint: Checkpoint) -> None:
        """Replace the checkpoint atomically and durably."""
        path = self._path(self._topic_id) / _FILE_NAME
        write_atomically(path, msgspec.msgpack.encode(checkpoint))
        for descriptor in self._locks:
            portable.fsync(descriptor)

    def _path(self, topic_id: str) -> Path:
        return self._folder / f"{topic_id}.{self._input_name}"

    def _move_from(self, path: Path) -> None:
        (path / _FILE_NAME).replace(self._path(self._topic_id) / _FILE_NAME)
        shutil.rmtree(path, ignore_errors=True)

    def _lock(self, path: Path) -> bool:
        self._locks.append(os.open(path, os.O_RDONLY))
        with suppress(BlockingIOError):
            fcntl.flock(self._locks[-1], fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        return False


def _read(path: Path) -> Checkpoint:
    return msgspec.msgpack.decode((path / _FILE_NAME).read_bytes(), type=prepared(Checkpoint))


def _list_by_age(folder: Path, pattern: str, age_s_min: float = 0) -> list[tuple[float, Path]]:
    found = []
    for path in folder.glob(pattern):
        with suppress(FileNotFoundError):
            if (age_s := max(0, time.time() - path.stat().st_mtime)) >= age_s_min:
                found.append((age_s, path))
    return sorted(found)
