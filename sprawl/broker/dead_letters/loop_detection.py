"""Track the topics that a dead letter has passed through, so that it cannot circulate forever.

Subscriptions whose patterns match each other's dead-letter topics would otherwise forward a failing
message without end. The path travels in the dead letter's headers.
"""

from dataclasses import dataclass
from typing import Final, Self

from sprawl.broker.messages.lookup import FoundMessage
from sprawl.limits import TOPIC_BYTES_MAX

HOPS_MAX: Final = 16
"""Times that one message is forwarded from a topic to a dead-letter topic."""

_ID_LENGTH_MAX: Final = 64
_COUNT_DIGITS_MAX: Final = 9


@dataclass(frozen=True, slots=True)
class DeadLetterPath:
    """The topics that held a message before its current one, and its id in the first of them.

    ``redrives`` is its ``redrive-count`` header, because each redrive starts a new path.
    """

    topics: tuple[str, ...] = ()
    root_id: str = ""
    redrives: str = ""

    @classmethod
    def of(cls, found: FoundMessage) -> Self:
        """Read the path from the headers of a message. Publishers can set these, so sizes are capped."""
        headers = {
            name: value
            for name, value in found.stored["headers"]
            if isinstance(value, str) and value.isascii()
        }
        names = [*headers.get("dead-letter-path", "").split(","), headers.get("dead-letter-topic")]
        topics = tuple(name[:TOPIC_BYTES_MAX] for name in names if name)
        root_id = headers.get("dead-letter-root") or headers.get("dead-letter-origin")
        if not root_id or found.stored["topic"] in topics:
            # The broker never returns a message to a topic. A user did, to have it retried.
            return cls()
        redrives = headers.get("redrive-count", "")[:_COUNT_DIGITS_MAX]
        return cls(topics, root_id[:_ID_LENGTH_MAX], redrives)

    def may_continue_to(self, topic: str) -> bool:
        """Return False if the message has been in ``topic`` before, or has made too many hops."""
        return topic not in self.topics and len(self.topics) < HOPS_MAX

    @property
    def shared_id(self) -> str | None:
        """The id that all copies of a message share from the third hop on, or None before that.

        A subscription stores one dead letter for each id. Otherwise n overlapping subscriptions
        would store a copy for each of the n! paths.
        """
        return None if len(self.topics) < 2 else f"root/{self.root_id}/{self.redrives}"

    def headers(self) -> list[tuple[bytes, bytes]]:
        """Return the headers for the next hop. The first hop needs none."""
        if not self.topics:
            return []
        return [
            (b"dead-letter-path", ",".join(self.topics).encode()),
            (b"dead-letter-root", self.root_id.encode()),
        ]
