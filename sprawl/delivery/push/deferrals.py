"""Limit how long a webhook can defer one message with 429 or 503.

These responses use no attempt, so a message that always causes one would block its key forever.
After a time limit they count as failed attempts, and the message ends as a dead letter.
"""

from dataclasses import dataclass
from typing import Final

from sprawl.clock import SECOND_NS

DEFERRAL_S_MAX: Final = 3_600
"""The limit if the endpoint has accepted another message since it first deferred this one."""
OUTAGE_DEFERRAL_S_MAX: Final = 24 * 3_600
"""The limit if the endpoint accepts nothing, in which case the message is probably not at fault."""

_TRACKED_MESSAGES_MAX: Final = 10_000


@dataclass(slots=True)
class _Deferral:
    first_ns: int
    last_ns: int


class Deferrals:
    """The messages that one subscription's endpoint has deferred, by id."""

    def __init__(self) -> None:
        # The least recently deferred message is first.
        self._messages: dict[str, _Deferral] = {}
        self._last_success_ns = -1

    def record_success(self, message_id: str, now_ns: int) -> None:
        """Record that the endpoint accepted a message."""
        self._last_success_ns = now_ns
        self.forget(message_id)

    def forget(self, message_id: str) -> None:
        """Stop tracking a message that will not be sent again."""
        self._messages.pop(message_id, None)

    def record_deferral(self, message_id: str, now_ns: int) -> None:
        """Record a 429 or 503. If the table is full, the message's time starts at a later one."""
        deferral = self._messages.pop(message_id, None) or _Deferral(now_ns, now_ns)
        deferral.last_ns = now_ns
        if len(self._messages) >= _TRACKED_MESSAGES_MAX:
            # A message that expired or was purged is never reported as settled.
            oldest_id, oldest = next(iter(self._messages.items()))
            if now_ns - oldest.last_ns < OUTAGE_DEFERRAL_S_MAX * SECOND_NS:
                return
            del self._messages[oldest_id]
        self._messages[message_id] = deferral

    def is_over_limit(self, message_id: str) -> bool:
        """Return whether the message's latest deferral was beyond the time limit."""
        deferral = self._messages.get(message_id)
        if deferral is None:
            return False
        accepts_others = self._last_success_ns > deferral.first_ns
        limit_s = DEFERRAL_S_MAX if accepts_others else OUTAGE_DEFERRAL_S_MAX
        return deferral.last_ns - deferral.first_ns >= limit_s * SECOND_NS
