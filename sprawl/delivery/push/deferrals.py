"""Limit how long a webhook can defer one message with 429 or 503.

These responses use no attempt, so a message that always causes one would block its key forever.
If the endpoint keeps deferring a message while it accepts others, the responses start to count as
failed attempts. An outage of any length uses no attempts, because nothing is accepted during it.
"""

from dataclasses import dataclass
from typing import Final

from sprawl.clock import SECOND_NS

# A deferral counts only if the endpoint has accepted another message since the previous one.
# A message is over the limit when it has this many, and they span this much time.
DEFERRALS_COUNT_MAX: Final = 10
DEFERRAL_S_MAX: Final = 3_600

_TRACKED_MESSAGES_MAX: Final = 10_000
_EVICTABLE_AFTER_S: Final = 24 * 3_600


@dataclass(slots=True)
class _History:
    """The deferrals of one message."""

    last_ns: int
    counted: int = 0
    first_counted_ns: int = 0
    last_counted_ns: int = 0


class Deferrals:
    """The messages that one subscription's endpoint has deferred, by id."""

    def __init__(self) -> None:
        # The least recently deferred message is first.
        self._messages: dict[str, _History] = {}
        self._last_success_ns = -1

    def record_success(self, message_id: str, now_ns: int) -> None:
        """Record that the endpoint accepted a message."""
        self._last_success_ns = now_ns
        self.forget(message_id)

    def forget(self, message_id: str) -> None:
        """Stop tracking a message that will not be sent again."""
        self._messages.pop(message_id, None)

    def record_deferral(self, message_id: str, now_ns: int) -> None:
        """Record a 429 or 503. It is ignored for a new message while the table is full."""
        history = self._messages.pop(message_id, None) or _History(now_ns)
        if self._last_success_ns > history.last_ns:
            if not history.counted:
                history.first_counted_ns = now_ns
            history.counted += 1
            history.last_counted_ns = now_ns
        history.last_ns = now_ns
        if len(self._messages) >= _TRACKED_MESSAGES_MAX:
            # A message that expired or was purged is never reported as settled.
            oldest_id, oldest = next(iter(self._messages.items()))
            if now_ns - oldest.last_ns < _EVICTABLE_AFTER_S * SECOND_NS:
                return
            del self._messages[oldest_id]
        self._messages[message_id] = history

    def is_over_limit(self, message_id: str) -> bool:
        """Return whether the message's deferrals now count as failed attempts."""
        history = self._messages.get(message_id)
        return (
            history is not None
            and history.counted >= DEFERRALS_COUNT_MAX
            and history.last_counted_ns - history.first_counted_ns >= DEFERRAL_S_MAX * SECOND_NS
        )
