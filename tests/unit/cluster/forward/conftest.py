"""Two nodes in one process."""

from collections.abc import AsyncIterator

import pytest

from tests.support.fakes.two_nodes import Pair, joined


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with joined() as pair:
        yield pair
