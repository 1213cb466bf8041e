"""Rate-limit repeated log lines, so that a peer that keeps retrying cannot fill the disk."""

from collections import OrderedDict
from typing import Final

from sprawl.limits import LINK_LOG_THROTTLE_KEYS_MAX, LINK_LOG_THROTTLE_S


class LogThrottle:
    """A bounded record of when each event was last logged. An evicted event is logged again."""

    def __init__(self) -> None:
        self._at_s: Final[OrderedDict[tuple[str, str], float]] = OrderedDict()

    def should_log(self, event: str, host: str, now_s: float) -> bool:
        """Return True at most once per ``LINK_LOG_THROTTLE_S`` for each event and host."""
        key = event, host
        if now_s - self._at_s.get(key, -LINK_LOG_THROTTLE_S) < LINK_LOG_THROTTLE_S:
            return False
        self._at_s[key] = now_s
        self._at_s.move_to_end(key)
        if len(self._at_s) > LINK_LOG_THROTTLE_KEYS_MAX:
            self._at_s.popitem(last=False)
        return True
