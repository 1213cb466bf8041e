"""Warn that erasure does not reach the noncurrent versions in a versioned bucket."""

from sprawl.cloud.store.layout import METADATA_KEY
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import ObjectNotFound, SprawlError


async def versioning_warnings(prefix: Prefix) -> list[str]:
    """Return the warnings for the result of a full compaction."""
    try:
        if not await prefix.remote.keeps_versions(prefix.path + METADATA_KEY):
            return []
    except ObjectNotFound:
        return []  # Nothing has been uploaded.
    except SprawlError as error:
        return [
            f"erased payloads remain if the bucket is versioned, which could not be checked: {error.detail}"
        ]
    warning = (
        f"bucket {prefix.remote.place.bucket} is versioned, so erased payloads remain in the noncurrent "
        f"object versions under {prefix.path}; delete those, or expire them with a lifecycle rule"
    )
    return [warning]
