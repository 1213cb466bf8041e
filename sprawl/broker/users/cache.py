"""Keep this node's copy of the users current by watching the coordinator.

The copy is never stored, so a node that restarts has no outdated users. Each complete response
renews a lease, and the authenticator accepts the copy's credentials only while that lasts.

A watch sends the digest of each of 256 hash ranges, and gets the ranges that differ. A failover
therefore transfers nothing, and no change log is needed.

A node without a current copy does not treat users as revoked: it postpones their schedules, and
keeps their transactions and group members. It disconnects a Kafka client instead of rejecting its
login, which Java clients treat as fatal.
"""

import asyncio
import logging
from typing import Final

from sprawl import background
from sprawl.broker.operations.requests.users import GetUsersVersion, UserChanges, WatchUsers
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import paced
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.users import RANGES_COUNT, HashRanges, UsersVersion
from sprawl.errors import Unavailable
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.users import decode_user
from sprawl.system.clock import until_next_tick

_WATCH_S_MAX: Final = 10.0
_WATCHES_PER_LEASE: Final = 6
_LEADER_CHECK_S: Final = 0.5
_RETRY_S: Final = 0.1
_REFRESH_TIMEOUT_S: Final = 5.0

_log: Final = logging.getLogger("sprawl.auth")


class UserCache:
    """Applies the coordinator's records to the authenticator."""

    def __init__(
        self, authenticator: RuleAuthenticator, router: OperationRouter, slots: ServedSlots
    ) -> None:
        self._authenticator: Final = authenticator
        self._router: Final = router
        self._slots: Final = slots
        self._view: Final = slots.view
        self.encoded: Final = HashRanges()
        self._names_by_key: Final[dict[bytes, str]] = {}
        self._version = UsersVersion()
        self._applied: Final = asyncio.Event()
        self._lease_timer: asyncio.TimerHandle | None = None
        authenticator.has_current_users = authenticator.has_loaded_users = False

    async def run(self) -> None:
        """Follow the coordinator until cancelled."""
        try:
            await background.repeat("auth.users", self._synchronize, retry_s=_RETRY_S)
        finally:
            if self._lease_timer is not None:
                self._lease_timer.cancel()

    async def refresh(self) -> None:
        """Wait until the copy has every completed change. Raises Unavailable."""
        version = await self._router.run(GetUsersVersion())
        try:
            async with asyncio.timeout(_REFRESH_TIMEOUT_S):
                while not self._version.includes(version):
                    self._applied.clear()
                    await self._applied.wait()
        except TimeoutError:
            raise Unavailable("this node is still loading the users", retry_after_s=1) from None

    async def _synchronize(self) -> None:
        started_s = asyncio.get_running_loop().time()
        try:
            changes = await self._watch()
        except Unavailable:
            # The cluster's health already reports a missing quorum or leader.
            await asyncio.sleep(_RETRY_S)
            return
        if changes is None:
            return
        await self._apply(changes)
        if changes.version is not None:
            self._version = changes.version
            self._renew_lease(started_s)
            self._applied.set()

    async def _watch(self) -> UserChanges | None:
        """Wait for changes. Return None after a failover, because a hung node never responds."""
        wait_s = min(_WATCH_S_MAX, self._view.settings.user_cache_ttl_s / _WATCHES_PER_LEASE)
        digests = [self.encoded.digest(index) async for index in paced(range(RANGES_COUNT))]
        request = WatchUsers(self._view.node_id, self._version, digests, wait_s)
        leader = self._slots.leader_of(COORDINATOR_SLOT)
        response = asyncio.create_task(self._router.run(request), name="auth.users.watch")
        try:
            while not response.done() and self._slots.leader_of(COORDINATOR_SLOT) == leader:
                await asyncio.wait({response}, timeout=until_next_tick(_LEADER_CHECK_S))
            return response.result() if response.done() else None
        finally:
            response.cancel()

    async def _apply(self, changes: UserChanges) -> None:
        if changes.ranges and self._lease_timer is None:
            # Only an empty copy is trusted without a lease.
            self._authenticator.has_current_users = False
        changed = (
            (key, records.get(key))
            for index, records in changes.ranges.items()
            for key in records.keys() | self.encoded.ranges[index].keys()
            if records.get(key) != self.encoded.get(key)
        )
        async for key, value in paced(changed):
            record = None if value is None else decode_or_log("user", key, value, decode_user)
            name = self._names_by_key.pop(key, None)
            if record is not None:
                name = self._names_by_key[key] = record.name
            self.encoded.put(key, value)
            if name is not None:
                self._authenticator.put_user(name, record)
        if changes.ranges:
            self._authenticator.notify_change()

    def _renew_lease(self, requested_at_s: float) -> None:
        loop = asyncio.get_running_loop()
        end_s = requested_at_s + self._view.settings.user_cache_ttl_s
        if end_s <= loop.time():
            # The response waited while this process was suspended.
            self._version = UsersVersion()
            return
        if self._lease_timer is not None:
            self._lease_timer.cancel()
        self._lease_timer = loop.call_at(end_s, self._expire_lease)
        if not self._authenticator.has_current_users:
            self._authenticator.has_current_users = self._authenticator.has_loaded_users = True
            self._authenticator.notify_change()

    def _expire_lease(self) -> None:
        self._lease_timer = None
        if not self._names_by_key:
            return
        _log.warning("the coordinator is unreachable; accepting only the auth file's credentials")
        self._version = UsersVersion()
        self._authenticator.has_current_users = False
        self._authenticator.notify_change()
