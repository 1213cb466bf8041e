"""Defaults shrink to fit a container's memory."""

import pytest

from sprawl.limits import MIB, TOPICS_MAX
from sprawl.node.process.memory import cloud_cache_bytes, fit_to_memory
from sprawl.settings import load, parse_flags


@pytest.mark.parametrize(
    ("flags", "memory_mib", "tier_mib", "topics"),
    [
        ([], 16_000, 100, TOPICS_MAX),
        ([], 400, 80, 98_304),
        ([], 200, 65, 10_000),
        (["-memoryMaxSize=100MiB", "-topicsMax=500000"], 300, 100, 500_000),
    ],
)
def test_only_defaults_are_lowered(flags, memory_mib, tier_mib, topics):
    fitted = fit_to_memory(load(parse_flags(flags), {}).settings, memory_mib * MIB)
    assert (fitted.memory_max_size, fitted.topics_max) == (tier_mib * MIB, topics)


@pytest.mark.parametrize(("memory_mib", "cache_mib"), [(256, 36), (1_000, 100), (4_096, 144)])
def test_the_cloud_read_cache_fits_the_memory(memory_mib, cache_mib):
    assert cloud_cache_bytes(memory_mib * MIB) == cache_mib * MIB
