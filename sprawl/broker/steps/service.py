"""Serve the requests for steps, signals and output on the owner of their subscription.

The owner orders all changes of a job's step log. It checks an attempt's lease just before a change,
and responds once the change is committed.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final, Self

import orjson
from msgspec.structs import replace

from sprawl import background
from sprawl._hot.step_requests import StepBatch, job_ids_at, readers_of
from sprawl._hot.step_table import LogCache, StoredLog, entry_bytes
from sprawl._native import AckRequest, Engine, slot_of
from sprawl.broker.atomic_publish.writer import gather_results
from sprawl.broker.dead_letters.headers import origin_of
from sprawl.broker.explain.delivery import DeliveryExplainer
from sprawl.broker.messages.lookup import Position, parse_message_id, read_match
from sprawl.broker.operations.requests.job_batches import (
    CancelJobBatch,
    FindJobBatch,
    SubmitJobBatch,
)
from sprawl.broker.operations.requests.steps import (
    CancelChildren,
    ReadSteps,
    StoreSignal,
    Timeline,
)
from sprawl.broker.operations.requests.subscriptions import PromoteDelivery
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.steps.store import StepStore
from sprawl.broker.subscriptions.acks import Acks
from sprawl.delivery.state.redrive_topics import redrive_topics
from sprawl.delivery.subscriptions.heartbeats import LeaseReport, apply_local_heartbeat
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.errors import (
    Conflict,
    Expired,
    NotFound,
    SprawlError,
    StorageFull,
    Timeout,
    Unavailable,
)
from sprawl.limits import MIB
from sprawl.util.step_entries import OUTPUT_KINDS, Entry

_MS_NS: Final = 1_000_000
_PAGE_ENTRIES_MAX: Final = 1_000
_PAGE_BYTES: Final = 2 * MIB
_LOADS_AT_ONCE: Final = 32
# See `native/delivery/src/delivery/subscription/acknowledge.rs`.
_SUSPENSION: Final = "\0suspended"


class Steps:
    """The step logs of the subscriptions that this node owns."""

    def __init__(
        self,
        engine: Engine,
        delivery: Subscriptions,
        acks: Acks,
        new_explainer: Callable[[LiveSubscription], DeliveryExplainer],
        charged_topics: Callable[[LiveSubscription], str],
    ) -> None:
        self._engine: Final = engine
        self._delivery: Final = delivery
        self._acks: Final = acks
        self._new_explainer: Final = new_explainer
        self._charged_topics: Final = charged_topics
        self._cache: Final = LogCache()
        self._stores: Final[dict[LiveSubscription, StepStore]] = {}
        self._followers: Final[dict[str, dict[str, set[asyncio.Event]]]] = {}

    def has_steps(self, name: str) -> bool:
        """Return whether any job of a subscription has had a step or a signal, on any node."""
        live = self._delivery.table.by_name.get(name)
        number = live.number if live is not None else self._delivery.registry.id_of(name)
        if number is None:
            return False
        topic = redrive_topics(slot_of(name, 0), number).steps
        return self._engine.topic_id_and_partitions(topic) is not None

    @property
    def stores(self) -> list[StepStore]:
        """The stores that ``store_of`` has returned, and that are still open."""
        self._drop_closed()
        return list(self._stores.values())

    def store_of(self, live: LiveSubscription) -> StepStore:
        """Return the store of an owned subscription."""
        if (store := self._stores.get(live)) is None:
            self._drop_closed()
            store = self._stores[live] = StepStore(
                self._new_explainer(live),
                self._cache,
                is_owner=self._delivery.table.is_owner,
                charged_topics=self._charged_topics,
            )
        return store

    def _drop_closed(self) -> None:
        """Free the stores of the subscriptions that have moved, or were edited or deleted."""
        for live in [one for one in self._stores if one.is_closed]:
            self._stores.pop(live).close()

    async def apply(self, name: str, batch: StepBatch, author: str) -> list[dict[str, object]]:
        """Run the requests of some attempts, which the credential ``author`` has sent."""
        store = self.store_of(live := self._delivery.table.get(name))
        positions = live.native.ack_positions(batch.ack_ids)
        with store.holding() as held, _Writes() as writes:
            logs = await self._hold_logs(store, held, positions)
            leases = await self._check_leases(live, batch.leases, logs)
            store.require_owner()
            now_ns, needs_fence = self._delivery.now_ns(), remote_shards_of(live) is not None
            try:
                batch.apply(store.table, logs, positions, leases, author, now_ns, needs_fence)
            finally:
                writes.has_begun = batch.has_written
            followed = self._followers.get(name, {})
            for job_id in followed.keys() & batch.with_output:
                for follower in followed[job_id]:
                    follower.set()
            await store.save(batch.changed)
            for log in batch.cancelled:
                # The request that has cancelled the job may have failed before this.
                await self._cancel_job_batches(store, log)
            await self._suspend(name, batch.suspensions)
        return batch.results

    async def signal(self, request: StoreSignal) -> bool:
        """Store a signal, and wake the job if it waits for one. Return False for a repeated signal."""
        store = self.store_of(self._delivery.table.get(request.subscription))
        with store.holding() as held, _Writes() as writes:
            log, now_ns = await store.hold(request.job_id, held), self._delivery.now_ns()
            if request.is_finished and not log.has_signal(request.signal_id):
                detail = f"job {request.job_id} has finished, and would never receive the signal"
                raise Conflict(detail, code="job_finished")
            log.require_intact()
            store.require_owner()
            fields = request.name, now_ns // _MS_NS, request.value, request.signal_id
            if is_new := log.add_signal(Entry("signal", *fields)):
                store.table.append(log, now_ns)
                writes.has_begun = True
            # A repeated signal also wakes the job, because the first request may have failed.
            wait = log.wait_to_end()
            await store.save([log])
            if wait is not None and not request.is_finished:
                await self.wake(store, request.job_id, wait)
        return is_new

    async def wake(self, store: StepStore, job_id: str, wait: Entry) -> None:
        """End the suspension that ``wait`` has begun."""
        # The request that suspends the job may not have returned its lease yet.
        release = AckRequest("defer", [wait.value.decode()], 0, _SUSPENSION)
        if await self._acks.execute(store.live.name, release) != ["ok"]:
            with suppress(Expired):
                await store.explainer.router.run(PromoteDelivery(store.live.name, job_id))

    async def read(self, request: ReadSteps) -> Timeline:
        """Return a page of a job's committed entries."""
        followed, changed = self._followers.setdefault(request.subscription, {}), asyncio.Event()
        (followers := followed.setdefault(request.job_id, set())).add(changed)
        try:
            if (page := await self._read_page(request)).entries or not request.wait_s:
                return page
            with suppress(TimeoutError):
                async with asyncio.timeout(request.wait_s):
                    await changed.wait()
            return await self._read_page(request) if changed.is_set() else page
        finally:
            followers.remove(changed)
            if not followers:
                del followed[request.job_id]
            if not followed:
                del self._followers[request.subscription]

    async def cancel_children_at(
        self, router: OperationRouter, number: int, message_ids: Iterable[str]
    ) -> None:
        """Have the owner of the subscription with an id cancel the children of some jobs."""
        found = self._delivery.table.find(number) or self._delivery.registry.get(number)
        if found is not None and self.has_steps(found.name):
            with suppress(NotFound):
                await router.run(CancelChildren(found.name, list(message_ids)))

    async def cancel_children(self, request: CancelChildren) -> dict[str, int]:
        """Cancel the job batches of some jobs. Each of those does the same for its members."""
        store = self.store_of(self._delivery.table.get(request.subscription))
        positions, pending = map(parse_message_id, request.message_ids), dict[str, int]()
        for some in batched(positions, _LOADS_AT_ONCE, strict=False):
            with store.holding() as held:
                for log in filter(None, await self._hold_logs(store, held, list(some))):
                    pending |= await self._cancel_job_batches(store, log, request.is_dry)
            await asyncio.sleep(0)
        return pending

    async def _hold_logs(
        self, store: StepStore, held: list[StoredLog], positions: list[Position | None]
    ) -> list[StoredLog | None]:
        """Return the log of each message's job, or None if the message is a removed copy."""
        copies = redrive_topics(store.live.slot, store.live.number).copies
        copies_id, _ = self._engine.topic_id_and_partitions(copies) or (None, 0)
        job_ids = job_ids_at(positions, copies_id)
        logs, missing = store.table.hold_all(job_ids, held)
        for index in missing:
            if (job_id := job_ids[index]) is None and (position := positions[index]) is not None:
                copy = await read_match(self._engine, store.explainer.disk, position)
                job_id = None if copy is None else origin_of(copy)[0]
            if job_id is not None:
                logs[index] = await store.hold(job_id, held)
        return logs

    async def _check_leases(
        self, live: LiveSubscription, leases: Sequence[LeaseReport], logs: list[StoredLog | None]
    ) -> list[str]:
        """Return the state of each lease. No later attempt or cancellation has read an ``ok`` one's log."""
        while (shards := remote_shards_of(live)) is not None:
            before = readers_of(logs)
            results = await shards.heartbeat(leases, len(leases))
            if "unknown" in results:
                detail = "the leader of a job's partition has not responded; retry the request"
                raise Unavailable(detail, code="no_leader", retry_after_s=1)
            if before == readers_of(logs):
                return results
        return apply_local_heartbeat(live, leases, len(leases))

    async def _suspend(self, name: str, ack_ids_by_delay: Mapping[float, list[str]]) -> None:
        """Return leases without using an attempt. A signal may have returned one already."""
        applied = [
            self._acks.apply(name, AckRequest("defer", ack_ids, delay_s, _SUSPENSION))
            for delay_s, ack_ids in ack_ids_by_delay.items()
        ]
        for outcome in await self._acks.wait_until_durable(applied) if applied else ():
            if isinstance(outcome, SprawlError):
                raise outcome

    async def _read_page(self, request: ReadSteps) -> Timeline:
        store = self.store_of(self._delivery.table.get(request.subscription))
        with store.holding() as held:
            log, entries, size = await store.hold(request.job_id, held), list[Entry](), 0
            sequence, is_complete = max(request.after, log.last_sequence), True
            for entry in log.after(request.after):
                if (entry.kind in OUTPUT_KINDS) != request.is_output:
                    continue
                if len(entries) == _PAGE_ENTRIES_MAX or size >= _PAGE_BYTES:
                    sequence, is_complete = entries[-1].sequence, False
                    break
                has_value = request.is_output or request.has_values
                entries.append(log.with_value(entry) if has_value else replace(entry, value=b""))
                size += entry_bytes(entries[-1])
            wait = log.pending_wait and log.with_value(log.pending_wait)
            await store.commit([log])
        return Timeline(entries, sequence, is_complete, wait)

    async def _cancel_job_batches(
        self, store: StepStore, log: StoredLog, is_dry: bool = False
    ) -> dict[str, int]:
        router, pending = store.explainer.router, {}
        log.cancellations_count += not is_dry
        empty = orjson.dumps({"subscription": store.live.name, "jobs": []})

        async def cancel(step: Entry) -> None:
            while (batch := await router.run(FindJobBatch(step.reference))) is None and not is_dry:
                # The attempt may still submit it, and then be killed. Its submission now conflicts.
                with suppress(Conflict):
                    await router.run(SubmitJobBatch(step.reference, empty))
                    return
            if batch is None or batch.ended_ns is not None:
                return
            # Any reader of the job's topic can name a job batch after the job.
            if batch.author == step.author or set(batch.subscription_ids) == {store.live.number}:
                with suppress(NotFound):
                    _, count = await router.run(CancelJobBatch(batch.id, is_dry))
                    if count is not None:
                        pending[batch.id] = count

        with background.DeferredErrors() as errors:
            for some in batched(log.steps_with_children(), _LOADS_AT_ONCE, strict=False):
                with errors.defer():
                    for error in filter(None, await gather_results(cancel, some)):
                        raise error
        return dict(sorted(pending.items()))


class _Writes:
    """Reports an unknown outcome for an error that follows a write.

    Otherwise the router or the client would repeat the request, and store its signal or output twice.
    """

    has_begun = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self.has_begun and isinstance(error, Unavailable | StorageFull):
            raise Timeout(f"{error.detail}; the outcome is unknown", code="leader_lost") from error
