"""Track the topics that a dead letter has passed through, so that it cannot circulate forever.

Subscriptions whose patterns match each other's dead-letter topics would otherwise forward a failing
message without end. The path travels in the dead letter's headers.
"""

from dataclasses import dataclass
from typing import Final, Self

from sprawl.broker.find_message import FoundMessage
from sprawl.limits import TOPIC_BYTES_MAX

HOPS_MAX: Final = 16
"""Times that one message is forwarded from a topic to a dead-letter topic."""

_ID_LENGTH_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class DeadLetterPath:
    """The topics that held a message before its current one, and its id in the first of them."""

    topics: tuple[str, ...] = ()
    root_id: str = ""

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
        return cls(topics, root_id[:_ID_LENGTH_MAX])

    def may_continue_to(self, topic: str) -> bool:
        """Return False if the message has been in ``topic`` before, or has made too many hops."""
        return topic not in self.topics and len(self.topics) < HOPS_MAX

    def dedup_id(self, message_id: str) -> str:
        """Return the id under which a subscription stores this dead letter only once.

        From the third hop on, all copies of a message share one id. Otherwise n overlapping
        subscriptions would store a copy for each of the n! paths.
        """
        return message_id if len(self.topics) < 2 else f"root/{self.root_id}"

    def headers(self) -> list[tuple[bytes, bytes]]:
        """Return the headers for the next hop. The first hop needs none."""
        if not self.topics:
            return []
        return [
            (b"dead-letter-path", ",".join(self.topics).encode()),
            (b"dead-letter-root", self.root_id.encode()),
        ]
