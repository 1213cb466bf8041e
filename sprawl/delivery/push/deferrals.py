"""Limit how long a webhook can defer one message with 429 or 503.

These responses use no attempt, so a message that always causes one would block its key forever.
If the endpoint keeps deferring a message while it accepts others, the responses start to count as
failed attempts. If it accepts nothing, such a message cannot be told from an outage. One message a
day then starts to use attempts, so an outage dead-letters at most that many.
"""

from dataclasses import dataclass
from typing import Final

from sprawl.system.clock import SECOND_NS

# A deferral counts only if the endpoint has accepted another message since the previous one.
# A message is over the limit when it has this many, and they span this much time.
DEFERRALS_COUNT_MAX: Final = 10
DEFERRAL_S_MAX: Final = 3_600
# The time without any success after which one more message is over the limit.
OUTAGE_S_MAX: Final = 24 * 3_600

_TRACKED_MESSAGES_MAX: Final = 10_000
_EVICTABLE_AFTER_S: Final = 24 * 3_600
# Longer than any pause of the circuit breaker that the endpoint has not requested.
_IDLE_S: Final = 2 * 3_600


@dataclass(slots=True)
class _History:
    """The deferrals of one message."""

    last_ns: int
    retry_after_ns: int = 0
    counted: int = 0
    first_counted_ns: int = 0
    last_counted_ns: int = 0
    is_overdue: bool = False


class Deferrals:
    """The messages that one subscription's endpoint has deferred, by id.

    ``since_ns`` is the first deferral after the last success or overdue message, or None.
    """

    def __init__(self, since_ns: int | None = None) -> None:
        self.since_ns = since_ns
        # The least recently deferred message is first.
        self._messages: dict[str, _History] = {}
        self._last_success_ns = -1

    def record_success(self, message_id: str, now_ns: int) -> None:
        """Record that the endpoint accepted a message."""
        self._last_success_ns, self.since_ns = now_ns, None
        self.forget(message_id)

    def forget(self, message_id: str) -> None:
        """Stop tracking a message that will not be sent again."""
        self._messages.pop(message_id, None)

    def record_deferral(self, message_id: str, now_ns: int, retry_after_s: float = 0) -> None:
        """Record a 429 or 503. It is ignored for a new message while the table is full."""
        if message_id not in self._messages and self._is_idle(now_ns):
            self.since_ns = None
        history = self._messages.pop(message_id, None) or _History(now_ns)
        if self._last_success_ns > history.last_ns:
            if not history.counted:
                history.first_counted_ns = now_ns
            history.counted += 1
            history.last_counted_ns = now_ns
        history.last_ns, history.retry_after_ns = now_ns, int(retry_after_s * SECOND_NS)
        if self.since_ns is None:
            self.since_ns = now_ns
        elif now_ns - self.since_ns >= OUTAGE_S_MAX * SECOND_NS and not history.is_overdue:
            self.since_ns, history.is_overdue = now_ns, True
        if len(self._messages) >= _TRACKED_MESSAGES_MAX:
            # A message that expired or was purged is never reported as settled.
            oldest_id, oldest = next(iter(self._messages.items()))
            if now_ns - oldest.last_ns < _EVICTABLE_AFTER_S * SECOND_NS and not history.is_overdue:
                return
            del self._messages[oldest_id]
        self._messages[message_id] = history

    def is_over_limit(self, message_id: str) -> bool:
        """Return whether the message's deferrals now count as failed attempts."""
        history = self._messages.get(message_id)
        if history is None:
            return False
        counted_s = (history.last_counted_ns - history.first_counted_ns) / SECOND_NS
        return history.is_overdue or (
            history.counted >= DEFERRALS_COUNT_MAX and counted_s >= DEFERRAL_S_MAX
        )

    def _is_idle(self, now_ns: int) -> bool:
        """Return whether the last deferral is so old that it belongs to an earlier outage."""
        newest = next(reversed(self._messages.values()), None)
        if newest is None:
            return False
        return now_ns - newest.last_ns - newest.retry_after_ns >= _IDLE_S * SECOND_NS
