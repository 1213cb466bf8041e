"""Publish a batch of the broker's records one at a time, for leaders below feature level 10."""

import asyncio
from typing import Final

from sprawl._native import decode_batches
from sprawl.broker.messages.publish import Header, Record, publish
from sprawl.broker.operations.requests.messages import PublishRecords, RecordFailure
from sprawl.broker.operations.router import OperationRouter
from sprawl.errors import NotFound, SprawlError

_CONCURRENT_RECORDS_MAX: Final = 32


async def publish_singly(
    router: OperationRouter, request: PublishRecords, now_ns: int
) -> list[RecordFailure]:
    """Publish each record of a request in an operation of its own, and return the failures.

    Raises NotFound if the topic is missing and cannot be created automatically.
    """
    records = _decode_records(request)
    failures: dict[str, RecordFailure] = {}
    for first in range(0, len(records), _CONCURRENT_RECORDS_MAX):
        group = records[first : first + _CONCURRENT_RECORDS_MAX]
        publishes = (publish(router, record, now_ns) for record in group)
        results = await asyncio.gather(*publishes, return_exceptions=True)
        unavailable = None
        for index, error in enumerate(results, first):
            if error is None:
                continue
            if isinstance(error, NotFound) or not isinstance(error, SprawlError):
                raise error
            empty = RecordFailure(error.code, error.detail, error.retryable, [])
            failure = failures.setdefault(error.code, empty)
            failure.indexes.append(index)
            if error.retryable:
                unavailable = failure
        if unavailable is not None:
            # Each further group could wait for the same timeout.
            unavailable.indexes.extend(range(first + len(group), len(records)))
            break
    return list(failures.values())


def _decode_records(request: PublishRecords) -> list[Record]:
    nulls: dict[int, tuple[int, ...]] = {}
    records = []
    for offset, _, key, value, pairs, _, idempotency_key, content_type in decode_batches(
        request.batch, nulls
    ):
        headers: list[Header] = list(pairs)
        for index in nulls.get(offset, ()):
            headers[index] = headers[index][0], None
        records.append(Record(request.topic, key, value, headers, content_type, idempotency_key))
    return records
