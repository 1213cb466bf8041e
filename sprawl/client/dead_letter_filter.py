"""The filter of a redrive or a purge. Nodes apply it, and ``sprawlctl`` previews it."""

from functools import lru_cache

from msgspec import Struct

from sprawl.client._header_names import header_values
from sprawl.client.job_ids import ids_of_letter
from sprawl.client.message import Message
from sprawl.client.sqs_ids import broker_id_of


class Selection(Struct, frozen=True, omit_defaults=True):
    """The conditions that a dead letter must meet. ``ids`` are compared with ``ids_of_letter``."""

    ids: frozenset[str] | None = None
    topic: str | None = None
    key: str | None = None
    cause: str | None = None
    headers: dict[str, str] = {}

    def matches(self, letter: Message) -> bool:
        """Return True if the dead letter meets every condition."""
        headers = letter.headers
        return (
            (self.ids is None or not _with_broker_ids(self.ids).isdisjoint(ids_of_letter(letter)))
            and self.topic in (None, headers.get("dead-letter-topic"))
            and self.cause in (None, headers.get("dead-letter-cause"))
            and (self.key is None or self.key.encode() == letter.key)
            and all(
                value in header_values(headers.items(), name)
                for name, value in self.headers.items()
            )
        )


@lru_cache(maxsize=16)
def _with_broker_ids(ids: frozenset[str]) -> frozenset[str]:
    """Add the broker id of each SQS ``MessageId``."""
    return ids.union(filter(None, map(broker_id_of, ids)))
