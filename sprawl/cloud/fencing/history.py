"""Read and write the history marker: which log owns a prefix, and which level its readers need."""

import re
from collections.abc import Callable
from typing import Final

import msgspec
import orjson

from sprawl.cloud.store.bucket_reader import History, marker_level
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import HISTORY_KEY, cluster_id_of, cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import (
    BucketTooNew,
    ObjectArchived,
    ObjectExists,
    ObjectNotFound,
    StartError,
    Unavailable,
)
from sprawl.log.catalogue.bucket_identity import BucketIdentity

IDENTITY: Final = re.compile(r"[0-9a-f]{64}")
"""The format of an identity: a cluster id followed by a history id, in hex."""

_ID_LENGTH: Final = 32


class ForeignPrefix(StartError):
    """The prefix's marker names another log."""


async def check_before_start(
    remote: RemoteStore, cluster_id: str, identity: BucketIdentity
) -> None:
    """Check before startup that this log may use the bucket.

    ``identity`` is the bucket identity stored in the log. ``cluster_id`` is empty if the data
    directory does not exist yet. A missing bucket is accepted if the log has no segments and the
    bucket can be created. Creating a missing S3 bucket is the only possible side effect. Raises
    StartError or a store error.
    """
    prefix = cluster_prefix(identity.cluster_id or cluster_id)
    has_bucket = False
    try:
        await remote.prepare(may_create=False)
        has_bucket = True
        # A replica that is not bound yet learns its prefix from the cluster.
        if cluster_id and not identity.is_waiting:
            await require_history(remote, prefix, identity.history, identity.takeover_from)
    except ObjectArchived:
        return  # The session replaces the marker if the prefix is this log's.
    except ObjectNotFound:
        if identity.has_segments and not identity.is_waiting:
            if has_bucket and await remote.page(prefix, limit=1):
                return  # The same holds for a marker that has expired.
            raise missing_history_error(remote.place, prefix) from None
        # The credentials may lack the permission to create the bucket.
        await remote.check_creatable()


async def require_history(
    remote: RemoteStore, prefix: str, history: str, predecessor: str = ""
) -> None:
    """Check that the prefix's marker object names the log with the id ``history``.

    ``predecessor``, the id of a log that this one may take over from, is accepted too. Raises
    ForeignPrefix for any other id, and ObjectNotFound if there is no marker.
    """
    found = await read_history(remote, prefix)
    if not found or found not in {history, predecessor}:
        raise ForeignPrefix(
            f"bucket {remote.place.bucket} at {remote.place.url} holds objects of another log "
            f"under {prefix}: use another bucket, or join the cluster that uses this one with an "
            "empty data directory; if that cluster is gone, run sprawlctl tier restore. If a "
            "restore has taken the bucket over, -startFenced lets you read this node's messages",
            location="MINIO_ENDPOINT",
        )


async def read_history(remote: RemoteStore, prefix: str) -> str:
    """Return the id of the log that owns a prefix, or "" if its marker object is malformed.

    Raises ObjectNotFound if there is no marker, and StartError if the bucket is too new.
    """
    return (await read_marker(remote, prefix))[0]


async def read_marker(remote: RemoteStore, prefix: str) -> tuple[str, int]:
    """Return the result of ``read_history``, and the feature level that the bucket requires."""
    return _parse_marker(remote, bytes(await remote.get(prefix + HISTORY_KEY)))


def _parse_marker(remote: RemoteStore, data: bytes) -> tuple[str, int]:
    try:
        level = marker_level(data)
    except BucketTooNew as error:
        raise StartError(
            f"cannot use bucket {remote.place.bucket} at {remote.place.url}: {error.detail}",
            location="SPRAWL_S3_BUCKET",
        ) from error
    try:
        return str(orjson.loads(data)["history"]), level
    except orjson.JSONDecodeError, KeyError, TypeError:
        return "", level


async def put_history(
    remote: RemoteStore,
    cluster_id: str,
    history: str,
    *,
    level: int,
    create_only: bool = True,
) -> bool:
    """Write the marker object that assigns a cluster's prefix to the log with id ``history``.

    Return False, without writing, if ``create_only`` is set and a marker exists.
    """
    marker = History(1, cluster_id, history, level)
    key = cluster_prefix(cluster_id) + HISTORY_KEY
    try:
        await remote.put(key, msgspec.json.encode(marker), create_only=create_only)
    except ObjectExists:
        return False
    return True


async def replace_marker(
    remote: RemoteStore, prefix: str, owner: str, *, history: str, level: int
) -> None:
    """Make the marker name ``history`` and require at least ``level``, if it names ``owner``.

    Where the store supports conditional writes, a takeover and an upgrade cannot undo each other.
    Raises Unavailable if the marker names another log or changes meanwhile.
    """
    stored = bytes(await remote.get(prefix + HISTORY_KEY))
    found, stored_level = _parse_marker(remote, stored)
    if found != owner:
        raise Unavailable(f"{prefix} belongs to another log", retry_after_s=1)
    if history != owner or stored_level < level:
        marker = History(1, cluster_id_of(prefix), history, max(level, stored_level))
        try:
            await remote.replace(prefix + HISTORY_KEY, stored, msgspec.json.encode(marker))
        except ObjectExists as error:
            raise Unavailable(f"{prefix}{HISTORY_KEY} has changed", retry_after_s=1) from error


class BucketLevel:
    """Raises the feature level in the marker of the prefix that this cluster owns.

    ``node_level`` returns the level of this node's directory. No member writes at a higher one,
    whereas this node's view of the other members' levels can be stale.
    """

    def __init__(
        self, prefix: Prefix, history: Callable[[], str], node_level: Callable[[], int]
    ) -> None:
        self._prefix: Final = prefix
        self._history_id: Final = history
        self.node_level: Final = node_level
        self._recorded: tuple[str, str, int] | None = None

    @property
    def is_outdated(self) -> bool:
        """Whether the marker may have a lower level than this node."""
        wanted = self._prefix.path, self._history_id(), self.node_level()
        return wanted != self._recorded

    async def record(self) -> None:
        """Make the marker require this node's level. Call this before uploading what was collected.

        Only the first call at a level sends requests. Raises SprawlError.
        """
        if not self.is_outdated:
            return
        path, history, level = self._prefix.path, self._history_id(), self.node_level()
        await replace_marker(self._prefix.remote, path, history, history=history, level=level)
        self._recorded = path, history, level


def split_identity(identity: str) -> tuple[str, str]:
    """Split a bucket identity into its cluster id and history id. Both are empty for ""."""
    return identity[:_ID_LENGTH], identity[_ID_LENGTH:]


def missing_history_error(place: StoreLocation, prefix: str) -> StartError:
    """Return the error for a bucket that lacks the history marker that this log expects."""
    return StartError(
        f"bucket {place.bucket} at {place.url} does not belong to this log: it has no "
        f"{prefix}{HISTORY_KEY}; check SPRAWL_S3_BUCKET and SPRAWL_S3_ENDPOINT, "
        "or restore the bucket's objects; if they have all expired, run: "
        "sprawlctl tier accept-empty-bucket",
        location="SPRAWL_S3_BUCKET",
    )
