"""Save the round trip in which a follower would wait for its own acknowledgement to come back.

A node that asks a leader for a durable write is often one of that slot's followers. The leader then
responds after its own fsync, and the follower completes the quorum with its replica. These are the
conditions under which the leader commits, so every later leader has the entries. Acks and
transactions use this.

If the epoch changes first, the next leader's high watermark decides the outcome.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from sprawl._native import Engine
from sprawl.broker.disk_waits import DiskWaits
from sprawl.common.model import Slots, slot_bits
from sprawl.delivery.rpc.messages import LeaderEnd
from sprawl.delivery.subscriptions.consumer import leader_lost
from sprawl.limits import PUBLISH_TIMEOUT_S

_POLL_S_MIN: Final = 0.001


class FollowerCommits:
    """Both sides of a commit that a follower confirms."""

    def __init__(self, engine: Engine, disk_waits: DiskWaits) -> None:
        self._engine: Final = engine
        self._replicas: Final = engine.replicas
        self._disk_waits: Final = disk_waits

    def can_confirm(self, slots: Slots) -> bool:
        """Return whether this node is an in-sync follower of all these slots."""
        return self._replicas.can_confirm_commits(slot_bits(slots))

    async def sync_as_leader(self, slots: Slots) -> list[LeaderEnd]:
        """Sync the writes to these slots locally, and return the ends that a follower must confirm.

        If no follower can, this waits for the commit and returns no ends. Raises Timeout if the
        outcome is unknown.
        """
        engine = self._engine
        ends = self._replicas.uncommitted_ends(slot_bits(slots))
        result: asyncio.Future[list[LeaderEnd] | None] = asyncio.get_running_loop().create_future()

        def on_commit(is_durable: bool) -> None:
            if not result.done():
                result.set_result([] if is_durable else None)

        def on_fsync(_is_synced: bool) -> None:
            if not result.done() and self._replicas.has_synced_as_leader(ends):
                result.set_result(ends)

        # A wait for the commit that began after the fsync could miss a truncation.
        self._disk_waits.when_synced(engine.mark(), on_commit)
        if ends:
            self._disk_waits.when_synced(engine.local_mark(), on_fsync)
        if (unconfirmed := await result) is None:
            raise leader_lost()
        return unconfirmed

    async def confirm(self, ends: Sequence[LeaderEnd]) -> None:
        """Wait until the result of ``sync_as_leader`` is committed. Raises Timeout if unknown."""
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        while ends and (state := self._replicas.confirm_commit(ends)) != "committed":
            waited_s = loop.time() - started_s
            if state == "unknown" or waited_s >= PUBLISH_TIMEOUT_S:
                raise leader_lost()
            if state == "awaits_fsync":
                await self._disk_waits.synced(self._engine.local_mark())
            else:
                # This is rare, because the leader sends entries before it has synced them.
                await asyncio.sleep(max(_POLL_S_MIN, waited_s / 8))
