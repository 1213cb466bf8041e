"""Object keys of revisions: the copies of a cloud segment that key compaction writes."""

import re
from typing import Final

# Follows the part number of a compacted segment: a counter, then a time that makes it unique.
_REVISION: Final = re.compile(r"(?<=-\d{4})r([0-9a-f]{8})[0-9a-f]{16}(?=(?:\.parquet)?$)")


def original_key(key: str) -> str:
    """Return the key that a segment or manifest had before compaction."""
    return _REVISION.sub("", key)


def next_revision_key(key: str, now_ns: int) -> str:
    """Return a key for a compacted copy of the segment ``key``. It sorts after ``key``."""
    match = _REVISION.search(key)
    number = 1 if match is None else int(match[1], 16) + 1
    return f"{original_key(key).removesuffix('.parquet')}r{number:08x}{now_ns:016x}.parquet"
