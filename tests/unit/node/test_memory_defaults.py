"""Defaults shrink to fit a container's memory."""

import pytest

from sprawl.limits import MIB, TOPICS_MAX
from sprawl.node.process.memory import fit_to_memory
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
