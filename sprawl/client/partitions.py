"""How many partitions a topic has, remembered for a while.

In: topic names. Out: counts. Invariant: a count is at most ``PARTITIONS_AGE_S_MAX`` old; an unknown
topic is asked for again every time, since its first message may create it.
"""

import time
from urllib.parse import quote

import msgspec

from sprawl.client import bounds
from sprawl.client.caller import Caller
from sprawl.client.http import Request
from sprawl.client.retry import Retry
from sprawl.errors import BadAnswer, NotFound

_TOPICS_KEPT_MAX = 10_000
# Extra cache time per cached topic and per partition, which bounds the cost of refreshing.
_AGE_STEP_S = 0.02


class _Details(msgspec.Struct, frozen=True):
    partitions: int | list[msgspec.Raw]


_DETAILS = msgspec.json.Decoder(_Details)


class Partitions:
    """The counts a client has seen."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._seen: dict[str, tuple[int, float]] = {}

    def known(self, topic: str) -> int | None:
        """The count, when it was asked for lately."""
        seen = self._seen.get(topic)
        if seen is None or time.monotonic() > seen[1]:
            return None
        return seen[0]

    def last_known(self, topic: str) -> int:
        """Return the cached count even if it has expired, or 1. Use it only as a routing hint."""
        return self._seen.get(topic, (1, 0.0))[0]

    def invalidate(self, topic: str) -> None:
        """Drop the cached count of a topic that has changed."""
        self._seen.pop(topic, None)

    async def count(self, topic: str, retry: Retry | None = None) -> int:
        """The count; 1 for a topic that does not exist yet. Raises SprawlError."""
        known = self.known(topic)
        if known is not None:
            return known
        try:
            response = await self._caller.call(
                Request("GET", f"/v1/topics/{quote(topic, safe='')}"), retry=retry
            )
        except NotFound:
            return 1
        try:
            partitions = _DETAILS.decode(response.body).partitions
        except msgspec.DecodeError as error:
            raise BadAnswer(f"details of topic {topic} not understood: {error}") from error
        count = partitions if isinstance(partitions, int) else len(partitions)
        if len(self._seen) >= _TOPICS_KEPT_MAX:
            self._seen.clear()
        age_s = bounds.PARTITIONS_AGE_S_MIN + _AGE_STEP_S * (len(self._seen) + count)
        until_s = time.monotonic() + min(age_s, bounds.PARTITIONS_AGE_S_MAX)
        self._seen[topic] = (max(count, 1), until_s)
        return max(count, 1)
