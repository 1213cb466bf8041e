"""An owner that fills a shared table leaves space for the others."""

from contextlib import suppress

import pytest

from sprawl.errors import RateLimited
from sprawl.security.fair_share import FairShare, owner_of, table_capacity


def fill(shares, owner):
    """Add entries until the owner is rejected, and return how many it holds."""
    with suppress(RateLimited):
        while True:
            shares.require(owner, shares.counts.total())
            shares.add(owner)
    return shares.counts[owner]


def test_each_owner_that_fills_the_table_leaves_part_of_the_reserve():
    shares = FairShare(10_000, "things")
    held = [fill(shares, owner_of(name, "t")) for name in "abcd"]
    assert held == [10_000, 909, 82, 8]
    assert sum(held) < table_capacity(10_000)
    with pytest.raises(RateLimited, match="10000 things is reached, and credential b has 909"):
        shares.require(owner_of("b", "t"), sum(held))
    assert shares.usage(sum(held)) == (10_999, "credential a, with 10000")
