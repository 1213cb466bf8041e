"""Makes a leader give up its slots when it commits nothing although its followers are healthy.

The leader probes the followers of a stalled slot, behind the entries that it has sent them. A probe
fails if the follower has nothing to sync, or if it does not respond after a reconnect. A follower
that is syncing, or that responds late on an unbroken link, is only slow: a failover would not help.

If the probes of all followers keep failing, the leader reports its peers as unreachable. That report
travels by gossip, so it needs no working link, and has the same effects as a partition.
"""

import logging
import struct
from dataclasses import dataclass
from typing import Final

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.leadership.health import NodeHealth
from sprawl.common.model import short_id
from sprawl.rpc.channels import Channel

_log: Final = logging.getLogger("sprawl.cluster")

_PROBE_HEADER: Final = b"\1\x28\0\0"
_RESPONSE_HEADER: Final = b"\1\x29\0\0"
# The header, the slot, whether the follower is idle, and the epoch.
_MESSAGE_LAYOUT: Final = struct.Struct("<4sH?xI")
_FAILED_PROBES_MAX: Final = 3
_DOUBLINGS_MAX: Final = 6


def is_commit_probe(message: bytes) -> bool:
    """Return whether a replication message is a commit probe or its response."""
    return message.startswith((_PROBE_HEADER, _RESPONSE_HEADER))


@dataclass(slots=True)
class _Follower:
    failed_probes: int = 0
    probed_tick: int | None = None
    has_lost_link: bool = False


class CommitWatchdog:
    """Watches one stalled slot at a time, and responds to the probes of other leaders."""

    def __init__(
        self,
        context: Context,
        log: Replicas,
        effects: Effects,
        health: NodeHealth,
        lag: FollowerLag,
    ) -> None:
        self._context = context
        self._log = log
        self._effects = effects
        self._health = health
        self._lag = lag
        # (slot, epoch, high watermark) of the led slots that awaited a commit at the last check.
        self._waiting: set[tuple[int, int, int]] = set()
        self._watched: tuple[int, int, int] | None = None
        self._followers: dict[str, _Follower] = {}
        self._busy_until_tick = 0
        self._backoff_until_tick = 0
        self._backoff_ticks = 0
        self._election_ticks = 0
        self._was_leading = False

    @property
    def is_backing_off(self) -> bool:
        """Whether this node has given up its slots and accepts none."""
        return bool(self._health.links.unusable)

    def record_rejected_append(self) -> None:
        """Count this follower as busy for a while, because it would reject any leader's entries."""
        self._busy_until_tick = self._context.ticks + limits.REPLICA_STALLED_TICKS

    def peer_disconnected(self, node_id: str) -> None:
        """Record that a follower's link closed, which also loses its pending probe."""
        context = self._context
        if context.is_active and not self.is_backing_off:
            # Links can be reset several times between two checks.
            self._choose_slot(is_urgent=True)
        if follower := self._followers.get(node_id):
            # The first loss may be a partition, which causes a failover without a backoff.
            follower.failed_probes += follower.has_lost_link
            follower.has_lost_link, follower.probed_tick = True, None
            self._back_off_if_failed()

    def receive(self, node_id: str, body: bytes) -> None:
        """Handle a probe or a response. Raise ValueError if it is malformed."""
        if len(body) != _MESSAGE_LAYOUT.size:
            raise ValueError(
                f"invalid commit probe: {len(body)} bytes, expected {_MESSAGE_LAYOUT.size}"
            )
        header, slot, is_idle, epoch = _MESSAGE_LAYOUT.unpack(body)
        follower = self._followers.get(node_id)
        if header == _PROBE_HEADER:
            is_idle = self._is_idle(slot, epoch)
            response = _MESSAGE_LAYOUT.pack(_RESPONSE_HEADER, slot, is_idle, epoch)
            self._effects.send(node_id, Channel.ACKS, response)
        elif follower and follower.probed_tick is not None:
            is_current = self._watched is not None and self._watched[:2] == (slot, epoch)
            since_tick = follower.probed_tick - limits.REPLICA_PROBE_TICKS
            has_failed = is_current and is_idle and not self._lag.has_acked(node_id, since_tick)
            self._followers[node_id] = _Follower(follower.failed_probes + 1 if has_failed else 0)

    def tick(self) -> None:
        """Probe the followers of a stalled slot, and start or end the backoff."""
        context, links = self._context, self._health.links
        was_leading, self._was_leading = self._was_leading, bool(context.assignments.led)
        is_deposed = was_leading and not self._was_leading and context.me not in context.draining
        if links.unusable:
            vacancies = context.assignments.vacancies.values()
            is_electing = any(context.me in vacancy.replicas for vacancy in vacancies)
            self._election_ticks = self._election_ticks + 1 if is_electing else 0
            if self._is_needed() or context.ticks >= self._backoff_until_tick:
                links.unusable = frozenset()
        elif is_deposed and 0 <= context.ticks - self._backoff_until_tick < self._backoff_ticks:
            # Failing links can cause the next failover before any slot awaits a commit.
            self._back_off("This node lost its slots again after stalled commits")
        elif not context.ticks % limits.REPLICA_PROBE_TICKS:
            self._choose_slot()
            if self._watched is not None:
                self._probe_followers(*self._watched[:2])

    def _is_needed(self) -> bool:
        """Return whether elections need this node's log positions, which a backoff excludes."""
        # Another replica may lack entries. Report before an unclean election stops waiting.
        is_blocked = 2 * self._election_ticks > limits.REPLICA_ELECTION_WAIT_TICKS
        return is_blocked or not all(map(self._is_healthy, self._health.links.unusable))

    def _is_idle(self, slot: int, epoch: int) -> bool:
        """Return whether this node follows a slot, accepts its entries and has synced them all."""
        context = self._context
        return (
            context.is_active
            and context.is_participating
            and not context.is_repairing
            and context.ticks >= self._busy_until_tick
            and slot in context.assignments.stored
            and slot not in context.installing
            and slot not in context.witnessed
            and any(p.epoch == epoch and p.synced == p.end for p in self._log.positions([slot]))
        )

    def _is_healthy(self, node_id: str) -> bool:
        context = self._context
        return (
            node_id not in context.dead
            and node_id not in context.stalled
            and self._health.unreachable_from(node_id) - context.dead <= {context.me}
        )

    def _successors(self, slot: int) -> list[str]:
        """Return a slot's followers if they could continue without this node."""
        context = self._context
        names = [n for n in context.assignments.index.entries[slot].replicas if n != context.me]
        return names if len(names) > 1 and all(map(self._is_healthy, names)) else []

    def _choose_slot(self, *, is_urgent: bool = False) -> None:
        """Keep watching the same slot until it commits, or choose another stalled one.

        With ``is_urgent``, any slot that awaits a commit counts as stalled.
        """
        before, led = self._waiting, self._context.assignments.led
        waiting = self._log.slots_awaiting_commit()
        self._waiting = {(slot, led[slot], end) for slot, end in waiting if slot in led}
        if self._watched and self._watched in self._waiting and self._successors(self._watched[0]):
            return
        self._watched, self._followers = None, {}
        entries = self._context.assignments.index.entries
        candidates = self._waiting if is_urgent else before & self._waiting
        by_replicas = {entries[one[0]].replicas: one for one in sorted(candidates)}
        for stalled in by_replicas.values():
            if names := self._successors(stalled[0]):
                self._watched, self._followers = stalled, {name: _Follower() for name in names}
                return

    def _probe_followers(self, slot: int, epoch: int) -> None:
        effects, probe = self._effects, _MESSAGE_LAYOUT.pack(_PROBE_HEADER, slot, False, epoch)
        for name, follower in self._followers.items():
            follower.failed_probes += follower.has_lost_link and name in self._context.connected
            if follower.probed_tick is None and effects.credit(name, Channel.REPLICATION) > 0:
                follower.probed_tick = self._context.ticks
                effects.send(name, Channel.REPLICATION, probe)
        self._back_off_if_failed()

    def _back_off_if_failed(self) -> None:
        followers = self._followers.values()
        if self._watched and all(one.failed_probes >= _FAILED_PROBES_MAX for one in followers):
            slot, names = self._watched[0], " and ".join(map(short_id, self._followers))
            self._back_off(f"Slot {slot} commits nothing although followers {names} are healthy")

    def _back_off(self, reason: str) -> None:
        """Give up all slots, for twice as long as before if the last attempt to lead failed too."""
        context, ticks_min = self._context, limits.REPLICA_COMMIT_BACKOFF_TICKS
        ticks_max = ticks_min << _DOUBLINGS_MAX
        if context.ticks > self._backoff_until_tick + ticks_max:
            self._backoff_ticks = 0
        self._backoff_ticks = min(max(2 * self._backoff_ticks, ticks_min), ticks_max)
        self._backoff_until_tick = context.ticks + self._backoff_ticks
        self._election_ticks = 0
        _log.warning(
            "%s: giving up leadership for %.0f s; check this node's network",
            reason,
            self._backoff_ticks * limits.REPLICA_TICK_S,
        )
        peers = context.assignments.storage_nodes - {context.me}
        self._health.links.unusable = frozenset(filter(self._is_healthy, peers))
        self._waiting, self._watched, self._followers = set(), None, {}
