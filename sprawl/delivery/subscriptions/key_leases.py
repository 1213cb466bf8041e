"""Keep a key within its limit of leases when several nodes lead a subscription's partitions.

Every request to a shard carries the leases of the other nodes, and every response those of the shard
(``native/delivery/src/delivery/key_limits/exchange.rs``). Two rules make those counts sufficient:

- Only one node leases at a time.
- No node leases until every leader has reported, unless that takes too long.

Two concurrent pulls could each take a key's last lease, and a new owner does not know the restored
leases. A former leader's counts stay until its successors report, because leases survive a
failover.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Final

from sprawl.common.model import Slots
from sprawl.delivery.rpc.messages import Response
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import SprawlError
from sprawl.limits import KEY_LEASES_WAIT_S
from sprawl.system.clock import SECOND_NS


class KeyLeases:
    """Decides, on a subscription's owner, which node may lease. Used only with limits per key."""

    def __init__(self, live: LiveSubscription, node_id: str, now_ns: Callable[[], int]) -> None:
        self._live: Final = live
        self._node_id: Final = node_id
        self._now_ns: Final = now_ns
        self._lock: Final = asyncio.Lock()
        # By node, the slots whose leases it has reported.
        self._reported: Final[dict[str, Slots]] = {}
        # The nodes whose last pull has failed. They must not hold the lock until they respond again.
        self._unresponsive: Final[set[str | None]] = set()
        # The slots that were pulled without permission to lease.
        self._withheld_slots: Slots = 0
        self._wait_until_ns: int | None = None
        self._is_leasing_remotely = False
        self._is_suspended = False

    @property
    def is_active(self) -> bool:
        """Whether ``refresh`` has anything to do."""
        live = self._live
        if not live.config.is_fair or live.is_closed:
            return False
        return live.native.has_key_limits or bool(self._reported) or self._is_suspended

    def update_for(self, node_id: str | None) -> bytes:
        """Return the overrides and leases to send to a shard; empty without limits per key."""
        live = self._live
        if node_id is None or node_id == self._node_id:
            return b""
        if not (live.config.is_fair and live.native.has_key_limits) or live.is_closed:
            return b""
        self._reported.setdefault(node_id, 0)
        return live.native.key_update_for(node_id, self._now_ns())

    def observe(self, node_id: str, response: Response) -> None:
        """Apply the leases in the response of a shard to a request with an update."""
        is_complete = self._live.native.apply_key_update(node_id, response.key_update)
        if is_complete is not None:
            served = int.from_bytes(response.served_slots, "little")
            self._reported[node_id] = served if is_complete else 0

    def refresh(self, leaders: Mapping[str | None, Slots]) -> Slots:
        """Apply the current ``leaders`` of the remote partitions, and return the slots to poll."""
        missing = self._unreported_slots(leaders)
        if not missing:
            self._wait_until_ns = None
        elif self._wait_until_ns is None:
            wait_s = min(self._live.config.lease_s, KEY_LEASES_WAIT_S)
            self._wait_until_ns = self._now_ns() + int(wait_s * SECOND_NS)
        self._suspend_local()
        if self._is_waiting:
            return missing & ~self._withheld_slots
        slots, self._withheld_slots = self._withheld_slots, 0
        return slots

    def _unreported_slots(self, leaders: Mapping[str | None, Slots]) -> Slots:
        """Also forgets a former leader, once its successors have reported."""
        native, missing = self._live.native, 0
        for slots in leaders.values():
            missing |= slots
        for node_id in self._reported.keys() & leaders.keys():
            missing &= ~self._reported[node_id]
        if not native.has_key_limits:
            # Without updates, all reports become outdated.
            leaders, missing = {}, 0
        former = {node: slots for node, slots in self._reported.items() if node not in leaders}
        for node_id, slots in former.items():
            if not slots & missing:
                del self._reported[node_id]
                native.forget_key_leases(node_id)
        for slots in former.values():
            missing &= ~slots
        return missing if native.limits_key_leases else 0

    @property
    def _is_waiting(self) -> bool:
        """Whether leasing waits for the report of a leader."""
        return self._wait_until_ns is not None and self._now_ns() < self._wait_until_ns

    def _suspend_local(self) -> None:
        is_suspended = self._is_waiting or self._is_leasing_remotely
        # After a change of owner, the state machine lives on as a shard.
        if is_suspended != self._is_suspended and not self._live.is_closed:
            self._is_suspended = is_suspended
            self._live.native.suspend_keys(is_suspended)

    async def wait_for_local_turn(self) -> None:
        """Wait until the earlier pulls from shards have ended. The caller must lease at once."""
        async with self._lock:
            return

    @asynccontextmanager
    async def turn(self, node_id: str | None, slots: Slots) -> AsyncIterator[bool]:
        """Wait until no other pull is leasing. Yields whether the leader of ``slots`` may lease."""
        is_remote = node_id != self._node_id
        try:
            if is_remote and (self._is_waiting or node_id is None or node_id in self._unresponsive):
                yield False
                self._withheld_slots |= slots
            else:
                async with self._lock:
                    self._is_leasing_remotely = is_remote
                    self._suspend_local()
                    try:
                        yield not self._is_waiting
                    finally:
                        self._is_leasing_remotely = False
                        self._suspend_local()
                    if self._is_waiting:
                        self._withheld_slots |= slots
        except SprawlError:
            self._unresponsive.add(node_id)
            # A failed request schedules its own retry.
            self._withheld_slots |= slots if self._is_waiting else 0
            raise
        self._unresponsive.discard(node_id)
