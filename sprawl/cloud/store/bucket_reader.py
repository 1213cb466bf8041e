"""Read a cluster's objects directly from a bucket, for tools that run without a node.

Access is read-only. Listings are in key order and hold one page in memory at a time. ``objects.py``
lists the exceptions.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from typing import Final

import msgspec
import orjson

from sprawl.cloud.store.compatibility import (
    UNMARKED_LEVEL,
    require_known_fields,
    require_supported_level,
    too_new_error,
    unknown_object_error,
)
from sprawl.cloud.store.layout import (
    HISTORY_KEY,
    INTERNAL_NAMES,
    INTERNAL_PREFIX,
    MANIFESTS_PREFIX,
    METADATA_KEY,
    OWNER_PREFIX,
    ROOT_PREFIX,
    cluster_prefix,
    strip_checksum,
)
from sprawl.cloud.store.objects import Deadline, ObjectInfo, ObjectStore
from sprawl.errors import ObjectArchived, ObjectDamaged, ObjectNotFound, StoreRefused
from sprawl.limits import BUCKET_CALL_TIMEOUT_S, BUCKET_CHUNK_BYTES, OBJECTS_PAGE_MAX
from sprawl.system.clock import Clock
from sprawl.util.decoding import prepared

_MANIFEST_KEY: Final = re.compile(
    MANIFESTS_PREFIX + r"day=\d{4}-\d\d-\d\d/(?P<cover>[0-9a-f]{32})-(?P<part>\d{4})"
    r"(?:r[0-9a-f]{24})?"
)
_HEX_ID: Final = re.compile(r"[0-9a-f]{32}", re.ASCII)
# The character after "/". Appended to a directory name, it skips that directory in a listing.
_AFTER_SLASH: Final = "0"
# Other programs leave names such as ".DS_Store" or "topics_$folder$", which this does not match.
_INTERNAL_NAME: Final = re.compile(INTERNAL_PREFIX + r"[a-z0-9-]+(?:/|$)")
_NAMES_PAGE_MAX: Final = 100
UNKNOWN_HISTORY: Final = "0" * 32
"""Stands for the history id of a prefix that has lost its marker and all fencing generations."""


class History(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The marker object that names the log owning a prefix. ``history`` is 32 hex digits."""

    version: int
    cluster_id: str
    history: str
    required_feature_level: int = UNMARKED_LEVEL
    """The level that a reader needs. The tools of 0.5.0 reject a marker that has this field."""


class _Owner(msgspec.Struct):
    """The fields of a fencing generation that repeat the history marker."""

    history: str
    feature_level: int = 0


def marker_level(data: bytes) -> int:
    """Return the feature level in a history marker. Raise BucketTooNew if it is not supported.

    Callers detect and report a corrupt marker themselves.
    """
    try:
        fields = orjson.loads(data)
    except orjson.JSONDecodeError:
        return UNMARKED_LEVEL
    if not isinstance(fields, dict):
        return UNMARKED_LEVEL
    level = fields.get("required_feature_level", UNMARKED_LEVEL)
    if not isinstance(level, int):
        raise too_new_error(HISTORY_KEY, f"the unknown feature level {level!r}")
    require_supported_level(level)
    require_known_fields(HISTORY_KEY, fields, 1, History.__struct_fields__)
    return max(level, UNMARKED_LEVEL)


def clusters(store: ObjectStore, clock: Clock) -> Iterator[str]:
    """Yield the ids of the clusters that have objects in the bucket."""
    after = ROOT_PREFIX
    while found := store.page(ROOT_PREFIX, _deadline(clock), after=after, limit=1):
        cluster_id = found[0].key.split("/")[1]
        if _HEX_ID.fullmatch(cluster_id):  # Ignore foreign objects.
            yield cluster_id
        after = f"{ROOT_PREFIX}{cluster_id}{_AFTER_SLASH}"


def choose_cluster(store: ObjectStore, clock: Clock, requested: str, display_name: str) -> str:
    """Return the ``requested`` cluster id or, if that is empty, the only one in the bucket.

    Raises StoreRefused if there is no such cluster, or several to choose from. ``display_name`` names the
    bucket in that error.
    """
    found = list(clusters(store, clock))
    if requested in found:
        return requested
    named = ", ".join(found)
    if requested:
        held = f"it has {named}" if found else "it has none"
        raise StoreRefused(f"{display_name} has no cluster {requested}; {held}")
    if not found:
        raise StoreRefused(f"{display_name} has no cluster: no objects found under {ROOT_PREFIX}")
    if len(found) > 1:
        raise StoreRefused(
            f"{display_name} has {len(found)} clusters; pass --cluster with one of: {named}. "
            "A running cluster's id is in the prefix shown by: sprawlctl tier status -o json"
        )
    return found[0]


class Bucket:
    """A read-only view of one cluster's objects. Keys are relative to the cluster's prefix."""

    def __init__(self, store: ObjectStore, cluster_id: str, clock: Clock) -> None:
        self.cluster_id: Final = cluster_id
        self._object_store = store
        self._clock = clock
        self._prefix = cluster_prefix(cluster_id)

    def objects(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        """Yield the objects under a prefix whose keys sort after ``after``, in key order."""
        after = after and self._prefix + after
        while True:
            page = self._object_store.page(
                self._prefix + prefix, _deadline(self._clock), after=after
            )
            for info in page:
                yield msgspec.structs.replace(info, key=info.key.removeprefix(self._prefix))
            if len(page) < OBJECTS_PAGE_MAX:
                return
            after = page[-1].key

    def read(self, key: str) -> bytes:
        """Download a whole object."""
        return self._object_store.get(self._prefix + key, _deadline(self._clock))

    def read_range(self, key: str, start: int, length: int) -> bytes:
        """Download part of an object."""
        deadline = _deadline(self._clock)
        return self._object_store.get(self._prefix + key, deadline, start=start, length=length)

    def has(self, key: str) -> bool:
        """Return whether an object exists now. Unlike a listing, the result is not stale."""
        try:
            self._object_store.head(self._prefix + key, _deadline(self._clock))
        except ObjectNotFound:
            return False
        return True

    def chunks(self, key: str) -> Iterator[bytes]:
        """Download an object in chunks of ``BUCKET_CHUNK_BYTES``."""
        start = 0
        while True:
            deadline = _deadline(self._clock)
            chunk = self._object_store.get(
                self._prefix + key, deadline, start=start, length=BUCKET_CHUNK_BYTES
            )
            yield chunk
            start += len(chunk)
            if len(chunk) < BUCKET_CHUNK_BYTES:
                return

    def history(self) -> History:
        """Read the marker object that identifies the log owning this prefix.

        Raises BucketTooNew, ObjectDamaged if it is invalid, and ObjectNotFound if it is missing and
        the prefix has no other trace of a log.
        """
        marker_level(data := self._read_marker())
        try:
            found = msgspec.json.decode(data, type=prepared(History))
        except msgspec.MsgspecError as error:
            raise ObjectDamaged(f"{HISTORY_KEY} cannot be read: {error}") from error
        if found.version != 1 or not _HEX_ID.fullmatch(found.history):
            raise ObjectDamaged(f"{HISTORY_KEY} is not a valid version 1 marker")
        if found.cluster_id != self.cluster_id:
            raise ObjectDamaged(
                f"{HISTORY_KEY} names cluster {found.cluster_id}, expected {self.cluster_id}"
            )
        return found

    @cached_property
    def feature_level(self) -> int:
        """The result of ``check_format`` at the first access."""
        return self.check_format()

    def check_format(self) -> int:
        """Return the feature level that the bucket requires now.

        Raises BucketTooNew if that is not supported, or if the bucket has an unknown kind of object.
        """
        try:
            level = marker_level(self._read_marker())
        except ObjectNotFound, ObjectDamaged:
            level = UNMARKED_LEVEL  # ``history`` reports it.
        if unknown := self._list_internal_names() - INTERNAL_NAMES:
            raise unknown_object_error(min(unknown))
        return level

    def _read_marker(self) -> bytes:
        """Return the history marker, or an equivalent if a lifecycle rule has removed it."""
        try:
            return self.read(HISTORY_KEY)
        except ObjectNotFound, ObjectArchived:
            if (owner := self._read_last_owner()) is None and not self.has(METADATA_KEY):
                raise
        owner = owner or _Owner(UNKNOWN_HISTORY)
        level = max(owner.feature_level, UNMARKED_LEVEL)
        return msgspec.json.encode(History(1, self.cluster_id, owner.history, level))

    def _read_last_owner(self) -> _Owner | None:
        """Return the writer of the newest fencing generation, unless that is unreadable."""
        keys = (info.key for info in self.objects(OWNER_PREFIX))
        if key := max(
            (key for key in keys if key.removeprefix(OWNER_PREFIX).isdecimal()), default=""
        ):
            with suppress(ObjectNotFound, ObjectArchived, msgspec.MsgspecError):
                body = strip_checksum(self.read(key)) or b""
                return msgspec.json.decode(body, type=prepared(_Owner))
        return None

    def _list_internal_names(self) -> set[str]:
        """List the objects and folders directly under ``_sprawl/``, skipping the folders' contents."""
        names, under, after = set[str](), self._prefix + INTERNAL_PREFIX, ""
        while True:
            deadline = _deadline(self._clock)
            page = self._object_store.page(under, deadline, after=after, limit=_NAMES_PAGE_MAX)
            matches = (_INTERNAL_NAME.match(one.key.removeprefix(self._prefix)) for one in page)
            names.update(match[0] for match in matches if match)
            if len(page) < _NAMES_PAGE_MAX:
                return names
            name, slash, _ = page[-1].key.removeprefix(under).partition("/")
            after = under + name + (_AFTER_SLASH if slash else "")


def parse_manifest_key(key: str) -> tuple[str, int] | None:
    """Parse a manifest key into its build name and part number. Return None for other keys.

    The build name is shared by all segments uploaded from one log window. The part numbers them.
    """
    match = _MANIFEST_KEY.fullmatch(key)
    return None if match is None else (match["cover"], int(match["part"]))


def _deadline(clock: Clock) -> Deadline:
    return Deadline(clock, BUCKET_CALL_TIMEOUT_S)
