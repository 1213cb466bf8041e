"""Slows the Raft leader's heartbeats to followers that have nothing to learn.

A follower quiesces when it has committed the leader's whole log and both nodes consider the other
live. Link heartbeats and the watchdog of the Raft thread then detect failures, and the remaining
Raft heartbeats are a fallback. Raft's safety does not depend on any of these timers.
"""

from collections.abc import Set as AbstractSet
from typing import Final

# The heartbeat interval of a quiesced follower, in regular intervals.
_VOTER_INTERVALS: Final = 10
_LEARNER_INTERVALS: Final = 50
# How many of those heartbeats a live peer may miss before the regular timeout starts.
_MISSED_HEARTBEATS_MAX: Final = 3


class Quiescence:
    """The leader's set of quiesced followers, and the timers of their heartbeats."""

    def __init__(self, heartbeat_s: float) -> None:
        self._voter_interval_s: Final = _VOTER_INTERVALS * heartbeat_s
        self._learner_interval_s: Final = _LEARNER_INTERVALS * heartbeat_s
        self._followers: set[str] = set()
        # The term and index of the log entry at which they quiesced.
        self._position = (0, 0)
        self._voters_due_s = self._learners_due_s = 0.0

    def grace_s(self, *, is_voter: bool) -> float:
        """Return how much longer the timeouts between a live leader and follower are."""
        interval_s = self._voter_interval_s if is_voter else self._learner_interval_s
        return _MISSED_HEARTBEATS_MAX * interval_s

    def quiesce(self, node_id: str, position: tuple[int, int]) -> None:
        """Slow a follower's heartbeats, if the (term, index) that it committed ends the log."""
        if position == self._position:
            self._followers.add(node_id)

    def wake(self, node_id: str) -> None:
        """Resume a follower's regular heartbeats."""
        self._followers.discard(node_id)

    def idle_until_s(self, followers: AbstractSet[str]) -> float:
        """Return the time of the next heartbeat if all ``followers`` are quiesced, or else 0."""
        return self._voters_due_s if followers <= self._followers else 0.0

    def start_round(
        self, position: tuple[int, int], voters: AbstractSet[str], now_s: float
    ) -> AbstractSet[str]:
        """Return the followers to leave out of a round of requests for a log ending at ``position``."""
        if position != self._position:
            self._position = position
            self._followers.clear()
        if now_s < self._voters_due_s:
            return self._followers
        self._voters_due_s = now_s + self._voter_interval_s
        if now_s < self._learners_due_s:
            return self._followers - voters
        self._learners_due_s = now_s + self._learner_interval_s
        return frozenset()
