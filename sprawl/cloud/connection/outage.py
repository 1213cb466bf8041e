"""Find peers that should take over leadership while this node cannot read or write the bucket.

No peer qualifies while the store is down for all nodes, or just after it has recovered for some.

Windows mix slots, so a leader that cannot upload would fill the disks of its followers too.
"""

import logging
from collections.abc import Callable, Iterable
from typing import Final

from sprawl import background
from sprawl.cloud.connection.binding_plan import BucketStatus
from sprawl.cloud.connection.peer_requests import (
    UploadNow,
)
from sprawl.cloud.connection.session import BucketSession
from sprawl.cloud.connection.write_probe import WriteProbe
from sprawl.cloud.plan.health import Health
from sprawl.cloud.plan.interfaces import LocalLog, Peers
from sprawl.cloud.plan.permits import Permits
from sprawl.errors import SprawlError
from sprawl.limits import CLOUD_LOCAL_OUTAGE_S, CLOUD_OUTAGE_POLL_S
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.log")


class HealthyPeers:
    """The peers that have reached the bucket for ``CLOUD_LOCAL_OUTAGE_S`` while this node could not."""

    def __init__(self) -> None:
        self.nodes: frozenset[str] = frozenset()
        self._healthy_since_ns: dict[str, int] = {}

    def update(self, healthy: Iterable[str], now_ns: int) -> None:
        """Record the ids of the peers that reached the bucket in the latest poll.

        ``healthy`` is empty once this node has reconnected.
        """
        self._healthy_since_ns = {
            node_id: self._healthy_since_ns.get(node_id, now_ns) for node_id in healthy
        }
        until_ns = now_ns - CLOUD_LOCAL_OUTAGE_S * SECOND_NS
        self.nodes = frozenset(
            name for name, at_ns in self._healthy_since_ns.items() if at_ns <= until_ns
        )


class OutageMonitor:
    """Polls the bucket status of peers while this node cannot use the bucket."""

    def __init__(
        self,
        log: LocalLog,
        *,
        session: BucketSession,
        health: Health,
        write_probe: WriteProbe,
        permits: Permits,
        identity: Callable[[], str],
        peers: Callable[[], Peers | None],
    ) -> None:
        self._session: Final = session
        self._health: Final = health
        self._write_probe: Final = write_probe
        self._permits: Final = permits
        self._disk: Final = log.disk
        self._bucket_identity: Final = identity
        self._peers: Final = peers
        self._now_ns: Final = log.now_ns
        self._healthy_peers: Final = HealthyPeers()

    @property
    def preferred_leaders(self) -> frozenset[str]:
        """The peers that should lead this node's slots. Empty while the bucket is usable."""
        return frozenset() if self._is_bucket_usable else self._healthy_peers.nodes

    @property
    def _is_bucket_usable(self) -> bool:
        return self._session.is_connected and not self._write_probe.error

    async def run(self) -> None:
        """Poll every ``CLOUD_OUTAGE_POLL_S`` until cancelled."""
        await background.every("cloud.outage", CLOUD_OUTAGE_POLL_S, self._poll)

    async def _poll(self) -> None:
        if self._disk.is_replica and (self._health.error or self._permits.is_busy):
            # Some steps, and commits for other nodes, fail without checking the connection.
            await self._session.check_writable()
        if self._disk.is_replica:
            await self._write_probe.run_after_failure()
        before = self.preferred_leaders
        try:
            healthy = await self._poll_peers()
        except SprawlError:
            self._healthy_peers.update([], self._now_ns())
            raise
        self._healthy_peers.update(healthy, self._now_ns())
        if self.preferred_leaders and not before:
            _log.warning("transferring leadership to nodes that can reach the bucket")

    async def _poll_peers(self) -> list[str]:
        """While the bucket is unusable, return the peers that can write to it and upload without errors.

        Such a coordinator makes all uploads fail, until shortly after it has transferred
        leadership. Those failures do not disqualify a peer.
        """
        if self._is_bucket_usable or not self._disk.is_replica or (peers := self._peers()) is None:
            return []
        statuses = {
            node_id: BucketStatus(*one)
            for node_id, one in (await peers.bucket_statuses("")).items()
        }
        connected = [
            name for name, status in statuses.items() if status.uses(self._bucket_identity())
        ]
        if not peers.is_remote(0):
            return connected
        known = self._healthy_peers.nodes
        return [
            name for name in connected if name in known or not await peers.call(name, UploadNow({}))
        ]
