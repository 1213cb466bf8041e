"""Whose the objects in a bucket are.

In: a store, the prefix of a cluster, what the log says of its bucket. Out: nothing, or an error that
names what a person has to change. Invariant: a look makes or puts nothing on either side, but for the S3 bucket
of a log that has nothing in it yet. Source: docs/design/cloud.md, First contact.
"""

import re
from typing import Final

import orjson

from sprawl.errors import ObjectExists, ObjectNotFound, StartError
from sprawl.log.catalogue import Claim
from sprawl.log.cloud.layout import HISTORY_KEY, cluster_prefix
from sprawl.log.cloud.place import StorePlace
from sprawl.log.cloud.remote import RemoteStore

CLAIM: Final = re.compile(r"[0-9a-f]{64}")
"""What nodes tell each other of a bucket: a cluster id and a history."""

_ID_LENGTH: Final = 32


async def look(remote: RemoteStore, cluster_id: str, claim: Claim) -> None:
    """Asks whether a node may have its cloud tier here, before it starts.

    ``cluster_id`` is empty for a directory that is not there yet. A bucket that is missing has to be one
    that can be made, while the log has nothing in it. Raises StoreRefused, StartError, and what a call raises
    that got no sound answer.
    """
    prefix = cluster_prefix(claim.cluster_id or cluster_id)
    try:
        await remote.prepare(may_make=False)
        # Which objects are those of a replica that waits, only its cluster can tell.
        if cluster_id and not claim.is_waiting:
            await require_history(remote, prefix, claim.history, claim.heir_of)
    except ObjectNotFound:
        if claim.has_segments and not claim.is_waiting:
            raise lost(remote.place, prefix) from None
        # The right to make it may lack.
        await remote.try_out()


async def require_history(
    remote: RemoteStore, prefix: str, history: str, heir_of: str = ""
) -> None:
    """Raises StartError when the objects are of another log, ObjectNotFound when they are of none.

    ``heir_of`` is the log whose objects may become this one's; empty: none.
    """
    found = await history_of(remote, prefix)
    if not found or found not in {history, heir_of}:
        raise StartError(
            f"bucket {remote.place.bucket} at {remote.place.shown} holds objects of another log "
            f"under {prefix}: use another bucket, or an empty data directory, to join the nodes that use "
            "this one now; where none does, make it with sprawlctl tier restore",
            location="MINIO_ENDPOINT",
        )


async def history_of(remote: RemoteStore, prefix: str) -> str:
    """Which log the objects are of, empty when that cannot be read. Raises ObjectNotFound when nothing says so."""
    data = await remote.get(prefix + HISTORY_KEY)
    try:
        return str(orjson.loads(data)["history"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        return ""


async def put_history(
    remote: RemoteStore, cluster_id: str, history: str, *, create_only: bool = True
) -> bool:
    """Notes whose the objects below a cluster id are; False when that is noted already."""
    note = {"version": 1, "cluster_id": cluster_id, "history": history}
    key = cluster_prefix(cluster_id) + HISTORY_KEY
    try:
        await remote.put(key, orjson.dumps(note), create_only=create_only)
    except ObjectExists:
        return False
    return True


def claim_parts(claim: str) -> tuple[str, str]:
    """Cluster id and history of a claim; both empty of an empty one."""
    return claim[:_ID_LENGTH], claim[_ID_LENGTH:]


def lost(place: StorePlace, prefix: str) -> StartError:
    """The bucket has nothing of a log that has segments there, or that others hold, too."""
    return StartError(
        f"bucket {place.bucket} at {place.shown} is not the one of this log: it has no "
        f"{prefix}{HISTORY_KEY}; name the right one with SPRAWL_S3_BUCKET and "
        "MINIO_ENDPOINT, or bring its objects back",
        location="SPRAWL_S3_BUCKET",
    )
