"""Find the committed segments that a restore or a query would miss, from a bucket's inventory."""

from collections.abc import Callable
from typing import Final

from sprawl.cloud.commit.inventory import decode_inventory
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.layout import (
    INVENTORY_PREFIX,
    TOPICS_PREFIX,
    build_name,
    manifest_key,
    topics_key,
)
from sprawl.cloud.tools.concurrency import read_concurrently
from sprawl.cloud.tools.listing import ALL_DAYS, DayRange, Fault
from sprawl.errors import ObjectDamaged, ObjectNotFound

_MISSING_SEGMENT_MESSAGE: Final = (
    "missing data: the segment was committed and never released, but is not in the bucket"
)


def check_inventory(
    bucket: Bucket,
    report: Fault,
    *,
    has_manifest: Callable[[str], bool],
    is_finished: Callable[[str], bool],
    reports_lone_files: bool = False,
    days: DayRange = ALL_DAYS,
) -> int:
    """Report the committed segments of ``days`` that lack objects. Return how many are gone.

    ``has_manifest`` and ``is_finished`` tell whether the caller has listed a manifest key, and the
    topics object of a build. ``reports_lone_files`` includes the segments that lack only their
    manifest.
    """

    def describe_loss(key: str) -> str:
        if not (has_manifest(manifest := manifest_key(key)) or bucket.has(manifest)):
            if not bucket.has(key):
                return _MISSING_SEGMENT_MESSAGE
            if reports_lone_files:
                return "the manifest of this committed segment is missing"
        if is_finished(build := build_name(key)) or bucket.has(topics_key(key)):
            return ""
        # The build may have been committed since the first listing.
        if any(info.key.endswith(build) for info in bucket.objects(TOPICS_PREFIX)):
            return ""
        return "the topic configurations of this committed segment are missing"

    count = 0
    first, last = (f"{INVENTORY_PREFIX}day={day}" for day in days)
    lists = bucket.objects(INVENTORY_PREFIX)
    if days != ALL_DAYS:
        lists = (info for info in lists if first <= info.key <= last)
    for info, data in read_concurrently(bucket, lists):
        try:
            losses = {key: describe_loss(key) for key in decode_inventory(data.result())}
            # A running node unlists a segment before deleting it.
            listed = decode_inventory(bucket.read(info.key)) if any(losses.values()) else []
        except ObjectNotFound:
            continue
        except ObjectDamaged as error:
            report(info.key, error.detail)
            continue
        for key in listed:
            if why := losses.get(key):
                count += why == _MISSING_SEGMENT_MESSAGE
                report(key, why)
    return count
