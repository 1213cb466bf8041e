"""Confirm that data which was read by a topic's name belongs to the topic that is mirrored.

Records and group offsets carry no topic id. If the source still has the expected id after they
were read, the topic was not recreated before.
"""

import asyncio
from dataclasses import dataclass, field

from sprawl.errors import SprawlError, Unavailable
from sprawl.mirror.kafka_cluster import Identity, KafkaCluster, Topic


@dataclass
class _Request:
    names: set[str] = field(default_factory=set)
    result: dict[str, Topic] | SprawlError | None = None


class IdentityCheck:
    """Sends one Metadata request at a time, for all callers that have waited for it."""

    def __init__(self, source: KafkaCluster) -> None:
        self._source = source
        self._next = _Request()
        self._lock = asyncio.Lock()

    async def confirm(self, name: str, expected: Identity) -> None:
        """Raise SprawlError unless a request that starts after this call finds the topic."""
        request = self._next
        request.names.add(name)
        async with self._lock:
            if request.result is None:
                self._next = _Request() if request is self._next else self._next
                try:
                    request.result = await self._source.describe_topics(request.names)
                except SprawlError as error:
                    request.result = error
        if isinstance(request.result, SprawlError):
            raise Unavailable(request.result.detail)
        require_identity(request.result[name], expected)


def require_identity(topic: Topic, expected: Identity) -> None:
    """Raise Unavailable unless a source topic is the expected one."""
    if topic.error:
        raise Unavailable(f"cannot confirm the id of topic {topic.name}: {topic.error}")
    if topic.identity != expected:
        raise Unavailable(f"topic {topic.name} was recreated in the source")
