"""Look up the batches of a read that serves many partitions. Runs on pool threads.

With hundreds of partitions, the batches of one page are spread over hundreds of megabytes of the
log. A read plan takes the batches of all requested partitions in log order instead, so a consumer
of the whole topic reads sequentially. The plan starts with the partition that was served longest
ago, so no partition starves.
"""

from typing import Final

from sprawl._native import ReadPlan
from sprawl.log.index.windows import Windows

# The separate places in the log that one read visits, and the windows that it searches at each.
_SEEKS_MAX: Final = 4
_WINDOWS_MAX: Final = 32


def fill_plan(plan: ReadPlan, windows: Windows) -> int:
    """Select the batches of ``plan``, and return the size of its first entry. Raises LogDamaged.

    The plan stays empty unless a batch on disk has the offset of its first partition.
    """
    first_bytes = 0
    for _ in range(_SEEKS_MAX):
        if (want := plan.next_seek()) is None:
            break
        first = next(windows.batches(want.topic_id, want.partition, want.offset, 0), None)
        if first is None or not plan.seek(first.base, first.end, first.lsn, first.length):
            break
        first_bytes = first_bytes or first.length
        # The other partitions may still have unread batches in the preceding window.
        for window in windows.around(first.lsn, before=1, after=_WINDOWS_MAX):
            with windows.partition_items(window) as items:
                if not plan.add_window(window.first_lsn, window.end_lsn, items):
                    break
    return first_bytes
