"""The copier rejects a target whose clock would expire records early."""

import time
from email.utils import formatdate
from unittest.mock import AsyncMock

import pytest

from sprawl.errors import InvalidRequest
from sprawl.mirror.copier import check_clock


async def test_only_a_clock_that_is_far_ahead_is_rejected():
    def target(ahead_s):
        date = formatdate(time.time() + ahead_s, usegmt=True)
        return AsyncMock(read_date=AsyncMock(return_value=date))

    for ahead_s in (-7200, 600):
        await check_clock(target(ahead_s))
    with pytest.raises(InvalidRequest, match="over an hour ahead"):
        await check_clock(target(7200))
