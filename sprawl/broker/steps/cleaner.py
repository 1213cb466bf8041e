"""Remove the step logs of finished jobs, by moving the start of each steps topic forward.

A log that must stay is first written again at the end of its topic. An idle topic is therefore read
only once in a retention period, however many jobs are suspended.
"""

import asyncio
import logging
from contextlib import suppress
from itertools import batched
from typing import Final, Literal
from weakref import WeakKeyDictionary

from sprawl import background
from sprawl._hot.step_table import FIRST_HEADER
from sprawl._native import Engine
from sprawl.broker.explain.message_state import is_removed
from sprawl.broker.messages.lookup import existing_topic_name, parse_message_id
from sprawl.broker.messages.read import read_partition
from sprawl.broker.node_view import NodeView
from sprawl.broker.pacing import paced
from sprawl.broker.peers import Peers
from sprawl.broker.steps.recovery import SignalRecovery
from sprawl.broker.steps.service import Steps
from sprawl.broker.steps.store import StepStore, decode_record
from sprawl.broker.tiers import Tiers
from sprawl.broker.topics.names import reads_topic, subscribed_names
from sprawl.client.message import Message
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import Conflict, SprawlError, Timeout, Unavailable
from sprawl.limits import STEPS_DISK_PERCENT, STEPS_RETENTION_S
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.broker")
_INTERVAL_S: Final = 10
_LOOKUPS_AT_ONCE: Final = 16
# A topic is cleaned for space only after it has grown by this factor since it had no garbage.
_GROWTH: Final = 1.5
# That size halves in about an hour.
_DECAY: Final = 0.998
_MEMORY_PERCENT: Final = 25
_UPLOAD_WAIT_S: Final = 60
_UPLOAD_POLL_S: Final = 0.2
_MS_NS: Final = 1_000_000
_FINISHED_STATES: Final = frozenset({"settled", "cancelled", "filtered"})

type _Goal = Literal["age", "space", "erasure"]
"""Only a pass for space removes the log of a job that has finished recently and is not purged."""


class StepCleaner:
    """Cleans the steps topics of the subscriptions that this node owns."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        tiers: Tiers,
        delivery: Subscriptions,
        steps: Steps,
        peers: Peers | None,
    ) -> None:
        self._peers: Final = peers
        self._engine: Final = engine
        self._view: Final = view
        self._tiers: Final = tiers
        self._delivery: Final = delivery
        self._steps: Final = steps
        self._recovery: Final = SignalRecovery(steps, self._is_subscribed)
        self._lock: Final = asyncio.Lock()
        # The size of each topic after a pass that could not bring it below its share.
        self._live_bytes: dict[str, int] = {}
        # The offset that a pass has reached, and the end of the rewrites that the bucket needs first.
        self._awaited_uploads: Final = WeakKeyDictionary[StepStore, tuple[int, int]]()
        self._unvisited: Final = set(delivery.table.by_name)
        delivery.table.watchers.append(lambda name, _config, _is_added: self._unvisited.add(name))

    async def run(self) -> None:
        """Clean until cancelled."""
        await background.every("broker.steps", _INTERVAL_S, self._clean_all)

    async def _clean_all(self) -> None:
        stores = await self._stores()
        self._live_bytes = {one.topic: self._live_bytes.get(one.topic, 0) for one in stores}
        for store in stores:
            with suppress(SprawlError):
                await store.read_ends(self._peers)
            try:
                await self._clean(store, self._share_bytes() // len(stores))
            except SprawlError as error:
                if not error.retryable:
                    name = store.live.name
                    _log.warning("cannot remove the old steps of %s: %s", name, error.detail)

    async def erase(self) -> None:
        """Remove the logs of purged jobs, and all obsolete records. Raises SprawlError."""
        for store in await self._stores():
            await self._sweep(store, "erasure")
            if self._tiers.cloud is not None and not await self._purge_if_uploaded(store):
                await self._tiers.cloud.flush()
                deadline_s = asyncio.get_running_loop().time() + _UPLOAD_WAIT_S
                while not await self._purge_if_uploaded(store):
                    if asyncio.get_running_loop().time() > deadline_s:
                        raise Conflict(f"the steps that {store.live.name} keeps are not uploaded")
                    await asyncio.sleep(_UPLOAD_POLL_S)

    async def _stores(self) -> list[StepStore]:
        """Return the stores with a topic. A subscription without one is visited only when it is loaded."""
        steps, table = self._steps, self._delivery.table
        async for name in paced(list(self._unvisited)):
            if (live := table.by_name.get(name)) is not None and steps.has_steps(name):
                steps.store_of(live)
            if live is None or self._engine.has_all_metadata:
                self._unvisited.discard(name)
        return [
            store
            async for store in paced(steps.stores)
            if table.is_owner(store.live) and steps.has_steps(store.live.name)
        ]

    def _share_bytes(self) -> int:
        if self._tiers.disk is None:
            return self._view.settings.memory_max_size * _MEMORY_PERCENT // 100
        return self._tiers.disk_share_bytes(STEPS_DISK_PERCENT)

    async def _clean(self, store: StepStore, share_bytes: int) -> None:
        if not await self._purge_if_uploaded(store) or (partition := store.partition) is None:
            return
        if self._engine.has_all_metadata:
            (slot,) = self._view.cluster.slots([store.live.slot])
            with suppress(Timeout, Unavailable):
                await self._recovery.check(store, partition, slot.epoch)
        # Finished jobs do not make a topic grow, so the size that a pass has left is slowly forgotten.
        live_bytes = self._live_bytes[store.topic]
        self._live_bytes[store.topic] = int(live_bytes * _DECAY)
        limit_bytes = max(share_bytes, live_bytes * _GROWTH)
        if self._tiers.cloud is None and partition["bytes"] > limit_bytes:
            await self._sweep(store, "space", share_bytes * 3 // 4)
            size = (store.partition or partition)["bytes"]
            self._live_bytes[store.topic] = size if size > share_bytes else 0
        elif self._is_expired(partition["oldest_ns"]):
            await self._sweep(store, "age")

    async def _sweep(self, store: StepStore, goal: _Goal, size_bytes: int = 0) -> None:
        """Clean from the start of a topic: its expired part, down to ``size_bytes``, or all of it."""
        async with self._lock:
            if (partition := store.partition) is None:
                return
            offset, end = partition["low_offset"], partition["high_offset"]
            while offset < end:
                if not self._engine.has_all_metadata:
                    raise Unavailable("some slots have no leader", retry_after_s=1)
                self._require_no_backup()
                router, headers = store.explainer.router, {FIRST_HEADER: "1"}
                page = await read_partition(router, store.topic, 0, offset, headers)
                if page.next_offset <= offset:
                    raise not_leader_error()
                for first in page.messages if goal == "age" else ():
                    if not self._is_expired(first.timestamp_ms * _MS_NS):
                        end = min(end, first.offset)
                        break
                offset = min(end, page.next_offset)
                # A job that a seek repeats after its lookup moves its own log.
                store.table.purge_offset = max(store.table.purge_offset, offset)
                firsts = [one for one in page.messages if one.offset < offset]
                for some in batched(firsts, _LOOKUPS_AT_ONCE, strict=False):
                    async with asyncio.TaskGroup() as group:
                        moves = [group.create_task(self._move(store, one, goal)) for one in some]
                    for error in filter(None, (one.result() for one in moves)):
                        raise error
                if self._tiers.cloud is None:
                    await self._purge(store, offset)
                for first in firsts:
                    store.evict_purged(_job_id_of(first))
                now = store.partition
                if now is None or (goal == "space" and now["bytes"] <= size_bytes):
                    return
            if self._tiers.cloud is not None and (now := store.partition) is not None:
                # A pass that has waited for an erasure must not shorten its purge.
                earlier, _ = self._awaited_uploads.get(store, (0, 0))
                self._awaited_uploads[store] = max(earlier, offset), now["high_offset"]

    async def _purge_if_uploaded(self, store: StepStore) -> bool:
        """Complete a pass unless a restore from the bucket would lose its rewrites. Return False if so."""
        if (awaited := self._awaited_uploads.get(store)) is not None:
            offset, end = awaited
            uploaded = self._engine.partitions.uploaded_ranges(self._view.now_ns())
            ends = (one[3] for one in uploaded if one[0] == store.topic)
            # A bucket without any of the topic's records loses nothing.
            if offset < end and next(ends, end) < end:
                return False
            await self._purge(store, offset)
            if self._awaited_uploads.get(store) == awaited:
                del self._awaited_uploads[store]
        return store not in self._awaited_uploads

    def _require_no_backup(self) -> None:
        if (disk := self._tiers.disk) is not None and disk.pins.is_backup_running():
            # A backup reads the purges after it has fixed the end of the log.
            raise Unavailable("waiting for a backup", retry_after_s=1)

    async def _purge(self, store: StepStore, offset: int) -> None:
        self._require_no_backup()
        store.require_owner()
        self._engine.topics.purge(store.topic, [offset])
        await store.explainer.disk.synced(self._engine.mark())

    async def _move(self, store: StepStore, first: Message, goal: _Goal) -> SprawlError | None:
        """Write the log that starts at ``first`` again, unless it can be removed."""
        job_id = _job_id_of(first)
        try:
            may_run = await self._may_run(store, job_id, first)
            if may_run or not (goal == "space" or self._is_purged(job_id)):
                with store.holding() as held:
                    log = await store.hold(job_id, held)
                    if may_run or not self._is_expired(log.changed_ms * _MS_NS):
                        await store.save([log])
        except SprawlError as error:
            return error
        return None

    async def _may_run(self, store: StepStore, job_id: str, first: Message) -> bool:
        """Return whether a job is unfinished, or can be redriven."""
        # The wait for the history also waits for the commit of the job's end.
        has_history = store.live.config.history
        state = await store.explainer.inspect_message(job_id, awaits_history=has_history)
        if state.name == "missing" and not is_removed(state):
            # A subscription briefly lacks its partitions after an edit or a failover.
            if self._is_subscribed(store, job_id):
                return True
        elif not (is_removed(state) or state.name in _FINISHED_STATES):
            return True
        # An attempt of the original precedes all of its dead letters and copies.
        attempts = (one for one in decode_record(first.data).entries if not one.copy_number)
        since_ms = next((one.at_ms for one in attempts if one.attempt), 0)
        return await store.explainer.has_copies(job_id, since_ms * _MS_NS)

    def _is_subscribed(self, store: StepStore, job_id: str) -> bool:
        topic_id, _, _ = parse_message_id(job_id) or (0, 0, 0)
        topic = existing_topic_name(self._engine, topic_id)
        return topic is not None and reads_topic(store.live.config, subscribed_names(topic))

    def _is_purged(self, job_id: str) -> bool:
        """Return whether a job or its whole topic is purged. A deleted topic can still be restored."""
        topic_id, partition, offset = parse_message_id(job_id) or (0, 0, 0)
        end = self._engine.purged_below((topic_id, partition))
        return end is None or offset < end

    def _is_expired(self, time_ns: int | None) -> bool:
        return (
            time_ns is not None and time_ns + STEPS_RETENTION_S * SECOND_NS <= self._view.now_ns()
        )


def _job_id_of(first: Message) -> str:
    return (first.key or b"").decode()
