"""Issue the tickets with which browsers open streams."""

from collections.abc import Sequence

from sprawl.client._record import JsonRecord
from sprawl.client.caller import Caller
from sprawl.client.durations import WholeSeconds, to_whole_seconds


class Ticket(JsonRecord, frozen=True):
    """A short-lived credential that can only read.

    Attributes:
        ticket: The value of the ``ticket`` query parameter.
        expires: The RFC 3339 time until which it can open streams.
    """

    ticket: str
    expires: str

    def __repr__(self) -> str:
        """Mask the credential, because results are often logged."""
        return f"Ticket(ticket='***', expires={self.expires!r})"


async def issue_ticket(
    caller: Caller, topics: Sequence[str], subscription: str | None, ttl_s: WholeSeconds
) -> Ticket:
    """Request a ticket for a subset of the caller's read rights."""
    if isinstance(topics, str):
        raise TypeError(f"topics must be a list of names, such as [{topics!r}]")
    body: dict[str, object] = {"topics": list(topics), "ttl_s": to_whole_seconds(ttl_s)}
    if subscription is not None:
        body["subscription"] = subscription
    return await caller.call_json("POST", "/v1/tickets", body, Ticket)
