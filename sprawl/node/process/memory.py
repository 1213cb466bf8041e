"""Fit default settings to the memory of the host or container."""

import os
from dataclasses import replace
from typing import Final

from sprawl import limits
from sprawl.metrics.cgroups import Cgroups
from sprawl.settings import Settings

_MEMORY_TIER_PERCENT: Final = 20
# The tier takes entries of up to a quarter of its size, and the largest batch must fit.
_MEMORY_TIER_BYTES_MIN: Final = 4 * limits.BATCH_BYTES_MAX + limits.MIB
# The interpreter, the worker process and the buffers of connections.
_RESERVED_BYTES: Final = 128 * limits.MIB
# A topic with retention and a message peaks at 1 KiB. Topics get half of the remaining memory.
_BYTES_PER_TOPIC: Final = 2 * limits.KIB
_TOPICS_MIN: Final = 10_000
_CLOUD_CACHE_PERCENT: Final = 10
# Each concurrent read needs room for its download.
_CLOUD_CACHE_BYTES_MIN: Final = (limits.COLD_FETCHES_MAX + 1) * limits.COLD_JOINED_BYTES_MAX


def usable_memory_bytes() -> int:
    """Return the tightest cgroup limit, or the host's memory."""
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limit = Cgroups().memory(host_bytes)
    return limit.limit_bytes if limit else host_bytes


def fit_to_memory(settings: Settings, memory_bytes: int) -> Settings:
    """Lower the defaults of one process that would not fit in its part of ``memory_bytes``."""
    percent_bytes = memory_bytes // (100 * settings.processes)
    if not settings.is_given("memory_max_size"):
        size = percent_bytes * _MEMORY_TIER_PERCENT // limits.MIB * limits.MIB
        size = min(settings.memory_max_size, max(size, _MEMORY_TIER_BYTES_MIN))
        settings = replace(settings, memory_max_size=size)
    if not settings.is_given("topics_max"):
        process_bytes = memory_bytes // settings.processes
        # A tier that is set above half of the memory may never fill.
        tier_bytes = min(settings.memory_max_size, process_bytes // 2)
        count = max((process_bytes - tier_bytes - _RESERVED_BYTES) // _BYTES_PER_TOPIC, _TOPICS_MIN)
        settings = replace(settings, topics_max=min(settings.topics_max, count))
    return settings


def cloud_cache_bytes(process_bytes: int) -> int:
    """Return the size of the cloud tier's read cache for a process with this much memory."""
    size = process_bytes * _CLOUD_CACHE_PERCENT // 100
    return min(limits.COLD_CACHE_BYTES, max(size, _CLOUD_CACHE_BYTES_MIN))
