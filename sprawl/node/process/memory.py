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
_TOPICS_PERCENT: Final = 25
_TOPIC_BYTES: Final = 512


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
        count = percent_bytes * _TOPICS_PERCENT // _TOPIC_BYTES
        settings = replace(settings, topics_max=min(settings.topics_max, count))
    return settings
