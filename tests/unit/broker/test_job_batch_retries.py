"""Job batches that share a cause of failure make attempts in proportion to their successes."""

from collections import deque

import pytest

from sprawl.broker.job_batches.retries import SharedRetries

_COUNT = 1_000


@pytest.mark.parametrize("room", [1, 10, _COUNT])
async def test_a_topic_with_little_room_causes_few_attempts(room):
    queued = deque(["0"])
    retries = SharedRetries(lambda one: one in queued or queued.append(one))
    for number in range(_COUNT):
        retries.record_failure(str(number), "full")
    published, attempts = set(), 0
    while queued:
        batch_id, attempts = queued.popleft(), attempts + 1
        if len(published) < room:
            published.add(batch_id)
            retries.record_success(batch_id)
        else:
            retries.record_failure(batch_id, "full")
    retries.clear()
    assert len(published) == room
    assert attempts <= 20 * room
