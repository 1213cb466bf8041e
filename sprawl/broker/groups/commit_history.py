"""Estimate how long a consumer group usually takes to commit. Does no I/O and reads no clock.

Some healthy consumers commit minutes apart, as Flink does at checkpoints. Only time with lag counts,
because other consumers commit rarely just because their topics are idle.
"""

from dataclasses import dataclass
from typing import Final

from sprawl.limits import DIAGNOSIS_STALL_S
from sprawl.system.clock import SECOND_NS

_STALL_THRESHOLD_S_MAX: Final = 30 * 60


@dataclass(slots=True)
class CommitHistory:
    """How long a group had lag before each of its last four commits."""

    _commit_ns: int = 0
    _lagging_since_ns: int | None = None
    _delays_ns: tuple[int, ...] = (0, 0, 0, 0)

    @property
    def stall_threshold_s(self) -> float:
        """Twice the second longest delay, within limits. The longest may have been an outage."""
        usual_s = sorted(self._delays_ns)[-2] / SECOND_NS
        return max(DIAGNOSIS_STALL_S, min(2 * usual_s, _STALL_THRESHOLD_S_MAX))

    def observe_commit(self, commit_ns: int) -> None:
        """Record the time of the group's latest commit."""
        if commit_ns <= self._commit_ns:
            return
        delay_ns = commit_ns - (self._lagging_since_ns or commit_ns)
        self._delays_ns = (*self._delays_ns[1:], delay_ns)
        self._commit_ns, self._lagging_since_ns = commit_ns, None

    def observe_lag(self, now_ns: int) -> None:
        """Record that the group has lag."""
        if self._lagging_since_ns is None:
            self._lagging_since_ns = now_ns
