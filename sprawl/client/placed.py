"""Parse the response to a record batch."""

from typing import NamedTuple

import msgspec

from sprawl.client.http import Response
from sprawl.client.message import Receipt, milliseconds
from sprawl.client.problem import error_of, error_of_members
from sprawl.errors import BadAnswer


class Placed(NamedTuple):
    """The broker's acknowledgement of records appended to one partition in one request."""

    topic_id: str
    partition: int
    base_offset: int
    timestamp_ms: int
    reached: str
    replicas_count: int
    fsynced_count: int
    is_duplicate: bool

    def receipt(self, topic: str, position: int, idempotency_key: str | None = None) -> Receipt:
        """Return the receipt of the record at index ``position`` within the request."""
        offset = self.base_offset + position
        return Receipt(
            id=f"{self.topic_id}-{self.partition}-{offset}" if self.topic_id else "",
            topic=topic,
            partition=self.partition,
            offset=offset,
            timestamp_ms=self.timestamp_ms,
            reached=self.reached,
            replicas_count=self.replicas_count,
            fsynced_count=self.fsynced_count,
            is_duplicate=self.is_duplicate,
            idempotency_key=idempotency_key,
        )


class _Durability(msgspec.Struct, frozen=True):
    reached: str
    replicas: int = 1
    fsynced: int = 0


class _Result(msgspec.Struct, frozen=True):
    partition: int
    base_offset: int
    timestamp: str
    durability: _Durability
    id: str = ""
    duplicate: bool = False


class _Results(msgspec.Struct, frozen=True):
    results: list[msgspec.Raw]


_RESULTS_DECODER = msgspec.json.Decoder(_Results)
_RESULT_DECODER = msgspec.json.Decoder(_Result)


def placed_of(response: Response) -> Placed:
    """Parse the response to a batch. Raise the error it contains, or ``BadAnswer``."""
    if response.status >= 400:
        raise error_of(response)
    try:
        (raw,) = _RESULTS_DECODER.decode(response.body).results
        members = msgspec.json.decode(raw)
        if "base_offset" not in members:
            status = members.get("status")
            raise error_of_members(members, status if isinstance(status, int) else 500)
        result = _RESULT_DECODER.decode(raw)
        timestamp_ms = milliseconds(result.timestamp)
    except (msgspec.DecodeError, ValueError, TypeError, AttributeError) as error:
        raise BadAnswer(f"invalid response to a batch: {error}") from error
    return Placed(
        topic_id=result.id.partition("-")[0],
        partition=result.partition,
        base_offset=result.base_offset,
        timestamp_ms=timestamp_ms,
        reached=result.durability.reached,
        replicas_count=result.durability.replicas,
        fsynced_count=result.durability.fsynced,
        is_duplicate=result.duplicate,
    )
