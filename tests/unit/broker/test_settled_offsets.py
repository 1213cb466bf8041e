"""A leader reports the settled ranges of its partitions at a bounded cost."""

from unittest.mock import Mock

import pytest

from sprawl.broker.idempotency.settled_offsets import SettledOffsets
from sprawl.broker.interests.blocked import Cause
from sprawl.broker.operations.requests.idempotency_keys import FindSettledOffsets, SettledRanges


@pytest.mark.parametrize("cause", [None, Cause.READING])
async def test_settled_partitions_take_no_share_of_the_search(cause: Cause | None) -> None:
    interests = Mock()
    interests.local.side_effect = [Mock(settled_offset=at, end=9) for at in [3, None, *[9] * 510]]
    interests.locate_unsettled.return_value = cause
    interests.settled_ranges.return_value = [(4, 6)], 7
    offsets = SettledOffsets(Mock(), Mock(), Mock(), Mock(), interests)
    request = FindSettledOffsets(0, [(1, number) for number in range(512)], [0] * 512)
    first, *others = await offsets.serve(request)
    assert first == SettledRanges(3, [(4, 6)], 7, is_partial=cause is not None)
    assert others == [None, *[9] * 510]
    assert [call.args[-1] for call in interests.settled_ranges.call_args_list] == [8_192]
