"""ListOffsets: the earliest offset, the latest offset, or the first one at or after a time."""

import asyncio
from collections import Counter

from sprawl._native import KafkaOffsetSearch
from sprawl.broker.pacing import paced
from sprawl.errors import Unavailable
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.security import rights


async def list_offsets(call: Call) -> Fields:
    """Resolve a timestamp in each requested partition. As in Kafka, a repeated one is an error."""
    counts = Counter(
        (topic.name, one.partition_index)
        for topic in call.request.topics
        for one in topic.partitions
    )
    topics = []
    async for topic in paced(call.request.topics):
        partitions = []
        async for partition in paced(topic.partitions):
            number = partition.partition_index
            found: Fields = {"error_code": ErrorCode.invalid_request}
            if counts[topic.name, number] == 1:
                found = await _search(call, topic.name, number, partition.timestamp)
            partitions.append(found | {"partition_index": number})
        topics.append({"name": topic.name, "partitions": partitions})
    return {"topics": topics}


async def _search(call: Call, topic: str, partition: int, timestamp_ms: int) -> Fields:
    if not rights.may_describe(call.principal, topic):
        call.deny(rights.forbidden(call.principal, f"describe {topic[:256]!r}").detail)
        return {"error_code": ErrorCode.topic_authorization_failed}
    search = KafkaOffsetSearch(call.node.engine, topic, partition, timestamp_ms)
    while True:
        await asyncio.sleep(0)
        if (found := search.step(call.node.view.now_ns())) is not None:
            code, offset, timestamp = found
            return {"error_code": ErrorCode(code), "offset": offset, "timestamp": timestamp}
        if (want := search.want) is not None:
            try:
                search.feed(await call.node.disk.page(want))
            except Unavailable:
                return {"error_code": ErrorCode.kafka_storage_error}
