"""Read and write the history marker, which identifies the log that owns a prefix."""

import re
from typing import Final

import orjson

from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import HISTORY_KEY, cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.errors import ObjectExists, ObjectNotFound, StartError
from sprawl.log.catalogue.bucket_identity import BucketIdentity

CLAIM: Final = re.compile(r"[0-9a-f]{64}")
"""The format of a claim: a cluster id followed by a history id, in hex."""

_ID_LENGTH: Final = 32


async def check_before_start(remote: RemoteStore, cluster_id: str, claim: BucketIdentity) -> None:
    """Check before startup that this log may use the bucket.

    ``claim`` is the bucket identity stored in the log. ``cluster_id`` is empty if the data
    directory does not exist yet. A missing bucket is accepted if the log has no segments and the
    bucket can be created. Creating a missing S3 bucket is the only possible side effect. Raises
    StartError or a store error.
    """
    prefix = cluster_prefix(claim.cluster_id or cluster_id)
    try:
        await remote.prepare(may_create=False)
        # A replica that is not bound yet learns its prefix from the cluster.
        if cluster_id and not claim.is_waiting:
            await require_history(remote, prefix, claim.history, claim.takeover_from)
    except ObjectNotFound:
        if claim.has_segments and not claim.is_waiting:
            raise missing_history_error(remote.place, prefix) from None
        # The credentials may lack the permission to create the bucket.
        await remote.check_creatable()


async def require_history(
    remote: RemoteStore, prefix: str, history: str, predecessor: str = ""
) -> None:
    """Check that the prefix's marker object names the log with the id ``history``.

    ``predecessor``, the id of a log that this one may take over from, is accepted too. Raises
    StartError for any other id, and ObjectNotFound if there is no marker.
    """
    found = await read_history(remote, prefix)
    if not found or found not in {history, predecessor}:
        raise StartError(
            f"bucket {remote.place.bucket} at {remote.place.url} holds objects of another log "
            f"under {prefix}: use another bucket, or join the cluster that uses this one with an "
            "empty data directory; if that cluster is gone, run sprawlctl tier restore",
            location="MINIO_ENDPOINT",
        )


async def read_history(remote: RemoteStore, prefix: str) -> str:
    """Return the id of the log that owns a prefix, or "" if its marker object is malformed.

    Raises ObjectNotFound if there is no marker.
    """
    data = await remote.get(prefix + HISTORY_KEY)
    try:
        return str(orjson.loads(data)["history"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        return ""


async def put_history(
    remote: RemoteStore, cluster_id: str, history: str, *, create_only: bool = True
) -> bool:
    """Write the marker object that assigns a cluster's prefix to the log with id ``history``.

    Return False, without writing, if ``create_only`` is set and a marker exists.
    """
    note = {"version": 1, "cluster_id": cluster_id, "history": history}
    key = cluster_prefix(cluster_id) + HISTORY_KEY
    try:
        await remote.put(key, orjson.dumps(note), create_only=create_only)
    except ObjectExists:
        return False
    return True


def split_claim(claim: str) -> tuple[str, str]:
    """Split a bucket identity into its cluster id and history id. Both are empty for ""."""
    return claim[:_ID_LENGTH], claim[_ID_LENGTH:]


def missing_history_error(place: StoreLocation, prefix: str) -> StartError:
    """Return the error for a bucket that lacks the history marker that this log expects."""
    return StartError(
        f"bucket {place.bucket} at {place.url} does not belong to this log: it has no "
        f"{prefix}{HISTORY_KEY}; check SPRAWL_S3_BUCKET and SPRAWL_S3_ENDPOINT, "
        "or restore the bucket's objects",
        location="SPRAWL_S3_BUCKET",
    )
