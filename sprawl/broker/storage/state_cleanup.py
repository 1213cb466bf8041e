"""Remove the data of purged jobs from this node's current state, before a full compaction.

The compaction then erases the earlier versions of that state.

``tests/cluster/test_user_data_erasure.py`` puts a marker in every field that a user can supply, and
searches all files for it. It fails for a new record kind until that kind has a workload, or is
listed as having no user data.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from sprawl._native import Engine, slot_of
from sprawl.broker.interests.acknowledged import AcknowledgedRetention
from sprawl.broker.storage.history_purge import HistoryPurge, list_histories
from sprawl.delivery.slot_state import SlotState
from sprawl.delivery.subscriptions.live import LiveSubscription, write_progress
from sprawl.errors import Conflict, LogDamaged, NotFound, SprawlError, Unavailable


class StateCleanup:
    """The cleanup for one full compaction. The callbacks clean up redrives and steps."""

    def __init__(
        self,
        engine: Engine,
        state: SlotState,
        histories: HistoryPurge,
        retention: AcknowledgedRetention,
        erase_redrives: Callable[[], Awaitable[None]],
        erase_steps: Callable[[], Awaitable[None]],
    ) -> None:
        self.errors: Final[list[str]] = []
        """The places that may still have the data of purged jobs."""
        self._engine: Final = engine
        self._state: Final = state
        self._histories: Final = histories
        self._retention: Final = retention
        self._awaited_round: Final = retention.request_removal()
        # A redriven copy keeps its job's steps, so the redrives go first.
        self._erasures: Final = {"finished redrives": erase_redrives, "steps": erase_steps}
        self._earlier_replies = state.replies.list_stored()
        self._cleaned: Final[set[LiveSubscription]] = set()
        self._searched: Final[set[tuple[str, int]]] = set()

    async def run(self) -> None:
        """Clean up what is left. Raises Unavailable if it has to be called again."""
        try:
            await self._clean_all()
        except SprawlError as error:
            # A change of leaders or a full disk can cause any other error.
            raise Unavailable(error.detail, retry_after_s=1) from error

    async def _clean_all(self) -> None:
        # SQS and Celery purge a queue with a seek, which leaves the removal to this retention.
        if self._retention.finished_round < self._awaited_round:
            raise _waiting_for("acknowledged retention to remove the settled messages")
        for live in list(self._state.subscriptions.table.loaded_subscriptions):
            if live not in self._cleaned:
                await self._clean_progress(live)
                self._cleaned.add(live)
        for what, erase in list(self._erasures.items()):
            await self._erase(what, erase)
            del self._erasures[what]
        for topic in list_histories(self._engine):
            _, count = self._engine.topic_id_and_partitions(topic) or (0, 0)
            for partition in range(count):
                is_led = self._engine.leads_slot(slot_of(topic, partition))
                if is_led and (topic, partition) not in self._searched:
                    await self._clean_history(topic, partition)
                    self._searched.add((topic, partition))
        self._earlier_replies &= self._state.replies.list_stored()
        if self._earlier_replies:
            raise _waiting_for("earlier replies to be received or to expire")

    async def _clean_progress(self, live: LiveSubscription) -> None:
        if live.native.has_pending_progress:
            raise _waiting_for(f"subscription {live.name} to drop the progress of unknown topics")
        index: int | None = 0
        while index is not None and not live.is_closed:
            index, has_outcomes = live.native.erase_purged(index)
            live.mark_busy()
            if has_outcomes:
                raise _waiting_for(f"subscription {live.name} to deliver its outcomes")
            write_progress([live], with_leases=True)
            await asyncio.sleep(0)

    async def _erase(self, what: str, erase: Callable[[], Awaitable[None]]) -> None:
        try:
            await erase()
        except SprawlError as error:
            if error.retryable:
                raise
            # The disk may be full, or a checkpoint corrupt. The rest of the log can still be erased.
            self.errors.append(f"cannot erase the data of {what}: {error.detail}")

    async def _clean_history(self, topic: str, partition: int) -> None:
        try:
            is_decided = await self._histories.remove_records(topic, partition, ())
        except NotFound:
            return
        except Conflict as error:
            self.errors.append(error.detail)
            return
        except LogDamaged as error:
            self.errors.append(f"cannot search topic {topic}: {error.detail}")
            return
        if not is_decided:
            raise _waiting_for(f"the metadata of the topics whose jobs are in {topic}")


def _waiting_for(what: str) -> Unavailable:
    return Unavailable(f"waiting for {what}", retry_after_s=1)
