"""What has been said in the log of late, so that a peer that tries for ever fills no disk.

In: what is to be said, and a monotone time. Out: whether to say it. Invariant: bounded; what falls
out is said again.
"""

from collections import OrderedDict
from typing import Final

from sprawl.limits import LINK_TOLD_MAX, LINK_TOLD_S


class LogThrottle:
    """Events with the time at which each was last written."""

    def __init__(self) -> None:
        self._at_s: Final[OrderedDict[tuple[str, str], float]] = OrderedDict()

    def should_log(self, event: str, host: str, now_s: float) -> bool:
        """Whether the event was not written for this host within ``LINK_TOLD_S``."""
        key = event, host
        if now_s - self._at_s.get(key, -LINK_TOLD_S) < LINK_TOLD_S:
            return False
        self._at_s[key] = now_s
        self._at_s.move_to_end(key)
        if len(self._at_s) > LINK_TOLD_MAX:
            self._at_s.popitem(last=False)
        return True
