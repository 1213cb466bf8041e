"""Compact a replica's disk once more when its cluster enables the cloud tier.

Replicas compact independently. Without this pass, one leader could upload a value whose tombstone
its successor has already removed, and the key would return.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from sprawl.errors import Unavailable
from sprawl.log.tier import DiskTier

_DONE_STATE: Final = b"compacted"


async def run_final_pass(disk: DiskTier, is_current: Callable[[], bool]) -> None:
    """Remove superseded records, once. Raises Unavailable until the replica ``is_current``."""
    if await disk.pool.run(partial(disk.store.state_get, _DONE_STATE)):
        return
    if not is_current():
        raise Unavailable("this replica must catch up before its first upload", retry_after_s=1)
    if disk.compactor.partitions():
        await disk.evict_memory()
        await disk.compactor.remove_superseded(disk.window_rewriter)
    await disk.maintenance.put_states({_DONE_STATE: b"1"})
