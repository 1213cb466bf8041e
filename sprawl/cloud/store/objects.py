"""The object store interface: the subset of S3 that all implementations support.

Puts are atomic. Listings may be stale and responses may be wrong, so verify an object before
deleting its source. Calls block; a node makes them on threads of the worker process.

Besides ObjectNotFound, ObjectExists, TooLarge and StorageFull, calls raise:

- ObjectDamaged if a transfer was still corrupt after retrying until the deadline.
- ObjectArchived, a StoreRefused, for a read or a copy of an object in an archive storage class.
- StoreRefused for invalid credentials, permissions or names, and for clock skew.
- StoreUnreachable if no valid response arrived before the deadline.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from msgspec import Struct

from sprawl._native import are_buffers_equal
from sprawl.cloud.store.rules import BucketRule
from sprawl.errors import ObjectDamaged, StoreRefused, TooLarge
from sprawl.limits import OBJECT_BYTES_MAX, OBJECT_KEY_BYTES_MAX
from sprawl.system.clock import SECOND_NS, Clock
from sprawl.worker.pacing import yield_point

Bytes = bytes | bytearray | memoryview

_KEY_COMPONENT_BYTES_MAX: Final = 255
# No plus sign, because servers encode it inconsistently in listings.
_KEY_COMPONENT: Final = re.compile(r"[A-Za-z0-9_=.@-]+", re.ASCII)


class ObjectInfo(Struct, frozen=True):
    """Object metadata. ``etag`` is opaque and changes with the content."""

    key: str
    size_bytes: int
    etag: str
    modified_ns: int
    is_archived: bool = False
    """Whether a listing shows an archive storage class. A restored copy may be readable."""


class Upload(Struct, frozen=True):
    """An unfinished upload, which occupies space until it is aborted."""

    key: str
    upload_id: str
    begun_ns: int


class Deadline:
    """The monotonic time at which a call times out."""

    def __init__(self, clock: Clock, timeout_s: float) -> None:
        self._clock = clock
        self._end_ns = clock.monotonic_ns() + int(timeout_s * SECOND_NS)

    @property
    def left_s(self) -> float:
        """The remaining seconds, or 0 once the deadline has passed."""
        return max(0, self._end_ns - self._clock.monotonic_ns()) / SECOND_NS

    @property
    def has_passed(self) -> bool:
        """Whether the deadline has passed."""
        return self.left_s == 0


class ObjectStore(Protocol):
    """Basic operations on the objects of one bucket."""

    def put(
        self, key: str, data: Bytes, deadline: Deadline, *, create_only: bool = False
    ) -> ObjectInfo:
        """Store an object durably and confirm its content, overwriting any previous one.

        With ``create_only``, raise ObjectExists instead of overwriting. On servers without
        conditional puts, the last of several concurrent creators wins. That is harmless for keys
        derived from the content.
        """

    def get(
        self, key: str, deadline: Deadline, *, start: int = 0, length: int | None = None
    ) -> bytes:
        """Read the bytes ``[start, start + length)``, or to the end if ``length`` is None.

        The range is clipped to the object's size. A truncated response is never returned.
        """

    def head(self, key: str, deadline: Deadline) -> ObjectInfo:
        """Return an object's metadata."""

    def page(
        self, prefix: str, deadline: Deadline, *, after: str = "", limit: int = 1_000
    ) -> Sequence[ObjectInfo]:
        """List objects under ``prefix`` with keys after ``after``, in key order.

        ``limit`` is 1 to ``OBJECTS_PAGE_MAX``. A shorter page is the last one. To start at a folder,
        end ``after`` with "/", because SeaweedFS skips a folder whose name equals ``after``.
        """

    def delete(self, key: str, deadline: Deadline) -> None:
        """Delete an object if it exists."""


class Store(ObjectStore, Protocol):
    """The complete store interface, including setup and shutdown."""

    def put_unverified(self, key: str, data: Bytes, deadline: Deadline) -> int | None:
        """Store an object durably. Return its CRC-32C if the store verifies and keeps that."""

    def has_content(
        self, key: str, data: Bytes, deadline: Deadline, *, crc32c: int | None = None
    ) -> bool:
        """Return whether an object equals ``data``. ``crc32c`` is the result of ``put_unverified``.

        The object is downloaded, in chunks, unless the store reports that size and checksum.
        """

    def clone(self, key: str, target: str, deadline: Deadline) -> None:
        """Copy an object inside the store. This may also update the source's modification time."""

    def uploads(self, prefix: str, deadline: Deadline) -> Sequence[Upload]:
        """List at most ``OBJECTS_PAGE_MAX`` unfinished uploads under ``prefix``.

        Killed processes leave them behind.
        """

    def abort(self, upload: Upload, deadline: Deadline) -> None:
        """Abort an unfinished upload and free its space, if it still exists."""

    def prepare(self, deadline: Deadline, *, may_create: bool = True) -> None:
        """Check that the bucket is accessible, and create it if it is missing.

        Without ``may_create``, write nothing and raise ObjectNotFound for a missing bucket.
        """

    def check_creatable(self, deadline: Deadline) -> None:
        """Raise StoreRefused if the bucket is missing and cannot be created.

        A directory store changes nothing. S3 can only find out by creating the bucket.
        """

    def replace(self, key: str, expected: bytes, data: bytes, deadline: Deadline) -> None:
        """Overwrite a small object if it has the ``expected`` content, or raise ObjectExists.

        On servers without conditional puts, the comparison and the write are not atomic.
        """

    def keeps_versions(self, key: str, deadline: Deadline) -> bool:
        """Return whether deleted objects may remain as versions. ``key`` is a recent object."""

    def read_rules(self, key: str, deadline: Deadline) -> Sequence[BucketRule]:
        """Return the rules that the credentials may read. ``key`` is an existing object."""

    def supports_conditional_put(self, key: str, deadline: Deadline) -> bool:
        """Return whether ``create_only`` is atomic. May leave an empty object at ``key``."""

    def close(self) -> None:
        """Close all connections. No call may be in progress."""


def put_and_verify(store: Store, key: str, data: Bytes, deadline: Deadline) -> None:
    """Upload a large object. Raise ObjectDamaged unless the store then has the same content."""
    crc32c = store.put_unverified(key, data, deadline)
    if not store.has_content(key, data, deadline, crc32c=crc32c):
        raise ObjectDamaged(f"{key} differs from what was uploaded")


def is_concatenation(chunks: Iterable[Bytes], data: Bytes) -> bool:
    """Return whether ``chunks`` add up to exactly ``data``. Consumes all of them."""
    view, at, is_equal = memoryview(data).toreadonly(), 0, True
    for chunk in chunks:
        is_equal &= are_buffers_equal(memoryview(chunk).toreadonly(), view[at : at + len(chunk)])
        at += len(chunk)
        yield_point()
    return is_equal and at == len(view)


def require_key(key: str) -> None:
    """Raise StoreRefused unless the key is valid in every supported store."""
    if len(key) > OBJECT_KEY_BYTES_MAX:
        raise StoreRefused(
            f"object key of {len(key)} bytes exceeds object_key_bytes_max {OBJECT_KEY_BYTES_MAX}"
        )
    for part in key.split("/"):
        is_valid = _KEY_COMPONENT.fullmatch(part) and len(part) <= _KEY_COMPONENT_BYTES_MAX
        if not is_valid or part.startswith("."):
            raise StoreRefused(f"object key {key!r} has an invalid path component {part!r}")


def require_size(key: str, data: Bytes) -> None:
    """Raise TooLarge if the object exceeds the limit for a single request."""
    if len(data) > OBJECT_BYTES_MAX:
        raise TooLarge(
            f"object {key} of {len(data)} bytes exceeds object_bytes_max {OBJECT_BYTES_MAX}"
        )
