"""Tracks which followers keep up with the slots that this node leads."""

from typing import NamedTuple

from sprawl import limits
from sprawl._native import Dispatcher, Replicas
from sprawl.cluster.replication.context import Context
from sprawl.limits import REPLICA_BEHIND_MAX


class _Backoff(NamedTuple):
    until_tick: int = 0
    length_ticks: int = 0


class FollowerLag:
    """Counts the consecutive ticks for which each follower was far behind or made no progress."""

    def __init__(self, context: Context, log: Replicas, dispatcher: Dispatcher) -> None:
        self._context = context
        self._log = log
        self._dispatcher = dispatcher
        self._lagging_ticks: dict[str, int] = {}
        self._last_ack_tick: dict[str, int] = {}
        self._backoffs: dict[str, _Backoff] = {}

    @property
    def is_steady(self) -> bool:
        """Whether all followers keep up, and no failed transfer is waiting to be retried."""
        return not (
            any(self._lagging_ticks.values()) or any(map(self.is_backing_off, self._backoffs))
        )

    def record_transfer(self, node_id: str, *, succeeded: bool) -> None:
        """Back off exponentially from a target that failed to catch up, or reset on success.

        Every attempt costs the affected slots an epoch change.
        """
        last_ticks = self._backoffs.pop(node_id, _Backoff()).length_ticks
        if not succeeded:
            ticks = max(limits.REPLICA_STEP_TICKS, 2 * last_ticks)
            ticks = min(ticks, limits.REPLICA_BACKOFF_TICKS_MAX)
            self._backoffs[node_id] = _Backoff(self._context.ticks + ticks, ticks)

    def is_backing_off(self, node_id: str) -> bool:
        """Return whether a recent transfer to a node failed, so that the next one should wait."""
        return self._context.ticks < self._backoffs.get(node_id, _Backoff()).until_tick

    def is_caught_up(self, node_id: str) -> bool:
        """Return whether a node is a follower that kept up during the last tick."""
        return self._lagging_ticks.get(node_id) == 0

    def caught_up_peers(self) -> dict[str, int]:
        """Return the peer number of each connected follower that kept up during the last tick."""
        peers = self._context.connected.items()
        return {name: peer for name, peer in peers if self.is_caught_up(name)}

    def is_lagging(self, node_id: str) -> bool:
        """Return whether a node is a follower that did not keep up during the last tick."""
        return self._lagging_ticks.get(node_id, 0) > 0

    def has_acked(self, node_id: str, since_tick: int) -> bool:
        """Return whether a follower has acknowledged entries of any slot after a tick."""
        return self._last_ack_tick.get(node_id, since_tick) > since_tick

    def entries_behind(self) -> dict[str, int]:
        """Return the number of entries that each connected follower has not synced."""
        peers, lag = self._context.connected.items(), self._log.follower_lag()
        return {name: lag.get(peer, 0) for name, peer in peers if name in self._lagging_ticks}

    def far_behind(self) -> tuple[str, ...]:
        """Return the connected followers that are far behind and have lagged for several seconds."""
        return tuple(
            name
            for name, peer in self._context.connected.items()
            if self._lagging_ticks.get(name, 0) >= limits.REPLICA_CATCH_UP_TICKS
            and self._log.peer_lag(peer) > REPLICA_BEHIND_MAX
        )

    def tick(self) -> None:
        """Update each follower's count of consecutive ticks spent lagging."""
        context, lagging_ticks = self._context, dict[str, int]()
        lag, acked = self._log.follower_lag(), self._dispatcher.take_acked()
        for name in context.assignments.storage_nodes - {context.me}:
            peer = context.connected.get(name)
            if peer in acked:
                self._last_ack_tick[name] = context.ticks
            behind = REPLICA_BEHIND_MAX + 1 if peer is None else lag.get(peer, 0)
            keeps_up = behind <= REPLICA_BEHIND_MAX and (not behind or peer in acked)
            lagging_ticks[name] = 0 if keeps_up else self._lagging_ticks.get(name, 0) + 1
        self._lagging_ticks = lagging_ticks
