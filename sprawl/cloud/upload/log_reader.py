"""Read a window from the node's log files, in the worker process.

The node may release the files at any time, so it checks afterwards that the extents are unchanged.
"""

from sprawl._native import ExtentReader, LogFiles
from sprawl.errors import LogDamaged
from sprawl.limits import LOG_OPEN_FILES_MAX
from sprawl.log.store.payloads import StoredRanges
from sprawl.worker.pacing import native_yield_point


def read_stored_ranges(stored: StoredRanges) -> memoryview:
    """Return the concatenated ranges. Raises LogDamaged if any are missing or stale."""
    files = LogFiles(stored.folder, LOG_OPEN_FILES_MAX)
    try:
        reader = ExtentReader(files, stored.extents)
        return memoryview(reader.read_joined(stored.ranges, native_yield_point()))
    except OSError as error:
        raise LogDamaged(f"cannot read {stored.folder}: {error.strerror or error}") from error
    finally:
        files.close()
