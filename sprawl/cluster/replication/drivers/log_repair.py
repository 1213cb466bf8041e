"""Decides how a node recovers from a log that was quarantined at startup.

The node first tries to repair the log from its peers, and restarts with it. It gives up only when
other nodes lead all its slots, which proves that they have every committed entry, or when an
operator accepts the loss. See docs/design/replication.md.

Entries do not record the offsets that partitions skip after a loss, so a replica that needs no
snapshot would not learn of them. The node therefore commits ``RecordLoss`` before it accepts a
loss, which makes the next leader append skip entries. A log with a corrupt state record is never
reinstated, so accepting its loss lets a stale replica lead.
"""

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Final

from sprawl.cluster.links import Links
from sprawl.cluster.replication.drivers.repair_rpc import (
    AcceptLoss,
    FetchEntries,
    LossAccepted,
    RepairRpc,
)
from sprawl.cluster.replication.replicator import Replicator
from sprawl.errors import SprawlError
from sprawl.limits import REPLICA_ELECTION_WAIT_TICKS, REPLICA_TICK_S
from sprawl.log.repair.messages import RepairResult

if TYPE_CHECKING:
    # A proxy node never imports the disk tier.
    from sprawl.log.repair.service import DiskRepairs

_log: Final = logging.getLogger("sprawl.cluster")
# The pause after a stalled repair, each attempt at which costs the peers a scan of their log tails.
_RETRY_TICKS: Final = round(3 / REPLICA_TICK_S)


class LogRepair:
    """Drives the repair of the local log, and serves peers that repair theirs."""

    def __init__(self, replicator: Replicator, storage: DiskRepairs, links: Links) -> None:
        self._replicator: Final = replicator
        self._storage: Final = storage
        self.rpc: Final = RepairRpc(replicator, links)
        self.restart: Callable[[str], None] = lambda _: None
        """Restarts the node, for the given reason."""
        self.on_loss_accepted: Callable[[], None] = lambda: None
        self.record_loss: Callable[[Collection[int]], Awaitable[None]] | None = None
        """Makes the next leaders of the slots skip the lost offsets. Raises SprawlError."""
        self._accepts_loss = False
        self._has_warned = False
        self._retry_tick = 0
        self._leaderless_since_tick: int | None = None
        storage.connect(self.rpc)
        replicator.context.is_repairing = storage.quarantined.is_repairing
        links.rpc.register(FetchEntries, lambda _, request: storage.read(request.wanted))
        links.rpc.register(AcceptLoss, self._serve_accept_loss)

    async def _serve_accept_loss(self, _sender: str, _request: AcceptLoss) -> LossAccepted:
        return LossAccepted(sorted(await self._accept_loss_locally()))

    async def accept_loss(self) -> set[int]:
        """Let the slots that wait for corrupt logs continue on all nodes, and return them."""
        return await self.rpc.accept_loss() | await self._accept_loss_locally()

    def blocked_slots(self) -> set[int]:
        """Return the leaderless slots whose election has long been waiting for this node's log."""
        since, now = self._leaderless_since_tick, self._replicator.context.ticks
        is_overdue = since is not None and now - since >= REPLICA_ELECTION_WAIT_TICKS
        return self._replicator.snapshots.leaderless_slots() if is_overdue else set()

    async def step(self) -> None:
        """Continue the repair of a quarantined log. Call every second."""
        context = self._replicator.context
        if not self._replicator.snapshots.leaderless_slots():
            self._leaderless_since_tick = None
        elif self._leaderless_since_tick is None:
            self._leaderless_since_tick = context.ticks
        if (blocked := self.blocked_slots()) and not self._has_warned:
            _log.error(
                "%d slots have no leader, because this node's log is corrupt or incomplete "
                "and no other replica is known to have all messages: run sprawlctl doctor",
                len(blocked),
            )
        self._has_warned = bool(blocked)
        if context.is_repairing and context.is_participating:
            try:
                await self._repair()
            except SprawlError as error:
                _log.warning("The repair of the log failed and will be retried: %s", error.detail)

    async def _repair(self) -> None:
        log, snapshots = self._storage.quarantined, self._replicator.snapshots
        context, accepts_loss = self._replicator.context, self._accepts_loss
        is_led = await self._are_slots_led_by_peers()
        if not (is_led or accepts_loss or context.ticks >= self._retry_tick):
            return
        result = RepairResult.PROGRESSED
        while result is RepairResult.PROGRESSED:
            result = await log.repair(self.rpc, accepts_loss=accepts_loss)
        self._retry_tick = context.ticks + _RETRY_TICKS
        if result is RepairResult.STAGED:
            self.restart("the corrupt log has been repaired")
        elif accepts_loss or is_led:
            await log.abandon(keeps_log=accepts_loss)
            _log.warning("The corrupt log cannot be repaired in place: fetching snapshots instead")
            if accepts_loss:
                snapshots.accept_loss()
            snapshots.end_repair()

    async def _are_slots_led_by_peers(self) -> bool:
        context = self._replicator.context
        leaders = {one.leader for one in context.assignments.groups if context.me in one.replicas}
        if not leaders <= context.connected.keys():
            return False
        # The table may still name a leader that has restarted with a corrupt log too.
        copies = await self.rpc.fetch([])
        return leaders.isdisjoint((*copies.unreachable, *copies.repairing))

    async def _accept_loss_locally(self) -> set[int]:
        snapshots = self._replicator.snapshots
        if self._replicator.context.assignments.vacancies:
            self.on_loss_accepted()
        if slots := snapshots.leaderless_slots():
            assert self.record_loss is not None, "the replication driver sets it"
            # This must precede the elections, or a new leader could reuse the lost offsets.
            await self.record_loss(slots)
            _log.warning("An operator accepted the loss of messages in %d slots", len(slots))
            if self._replicator.context.is_repairing:
                # The rest of the log may still be usable, and then it takes part in the elections.
                self._accepts_loss = True
            else:
                # The snapshots that were to replace the corrupt log did not complete.
                await self._storage.quarantined.keep()
                snapshots.accept_loss()
        return slots
