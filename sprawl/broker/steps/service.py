"""Serve the requests for steps, signals and output on the owner of their subscription.

The owner orders all changes of a job's step log. It checks an attempt's lease just before a change,
and responds once the change is committed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Final, Self

import orjson
from msgspec.structs import replace

from sprawl._native import AckRequest, Engine, slot_of
from sprawl.broker.dead_letters.headers import origin_of
from sprawl.broker.explain.delivery import DeliveryExplainer
from sprawl.broker.messages.lookup import Position, format_message_id, parse_message_id, read_match
from sprawl.broker.operations.requests.job_batches import CancelJobBatch, FindJobBatch, SubmitJobBatch
from sprawl.broker.operations.requests.steps import (
    CancelChildren,
    ReadSteps,
    StepRequest,
    StepResult,
    StoreSignal,
    Timeline,
)
from sprawl.broker.operations.requests.subscriptions import PromoteDelivery
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.steps.store import LogCache, StepStore, StoredLog
from sprawl.broker.subscriptions.acks import Acks
from sprawl.delivery.state.redrive_topics import redrive_topics
from sprawl.delivery.subscriptions.heartbeats import apply_local_heartbeat
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.errors import (
    Conflict,
    Expired,
    InvalidRequest,
    NotFound,
    SprawlError,
    StorageFull,
    Timeout,
    TooLarge,
    Unavailable,
)
from sprawl.limits import MIB
from sprawl.util.step_log import Entry

_MS_NS: Final = 1_000_000
_OUTPUT_KINDS: Final = frozenset({"output", "discard"})
_PAGE_ENTRIES_MAX: Final = 1_000
_PAGE_BYTES: Final = 2 * MIB
_LOADS_AT_ONCE: Final = 32
# See `native/delivery/src/delivery/subscription/acknowledge.rs`.
_SUSPENSION: Final = "\0suspended"

_Hold = Callable[[str], Awaitable[StoredLog]]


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
        self._followers: Final[dict[tuple[str, str], set[asyncio.Event]]] = {}

    def has_steps(self, name: str) -> bool:
        """Return whether any job of a subscription has had a step or a signal, on any node."""
        live = self._delivery.table.by_name.get(name)
        number = live.number if live is not None else self._delivery.registry.id_of(name)
        if number is None:
            return False
        topic = redrive_topics(slot_of(name, 0), number).steps
        return self._engine.topic_id_and_partitions(topic) is not None

    def store_of(self, live: LiveSubscription) -> StepStore:
        """Return the store of an owned subscription."""
        if (store := self._stores.get(live)) is None:
            self.drop_closed()
            store = self._stores[live] = StepStore(
                self._new_explainer(live),
                self._cache,
                is_owner=self._delivery.table.is_owner,
                charged_topics=self._charged_topics,
            )
        return store

    def drop_closed(self) -> None:
        """Free the stores of the subscriptions that have moved, or were edited or deleted."""
        for live in [one for one in self._stores if one.is_closed]:
            self._stores.pop(live).close()

    async def apply(
        self, name: str, requests: Sequence[StepRequest], author: str
    ) -> list[StepResult]:
        """Run the requests of some attempts, which the credential ``author`` has sent."""
        store = self.store_of(live := self._delivery.table.get(name))
        positions = live.native.ack_positions([one.ack_id for one in requests])
        with store.holding() as hold, _Writes() as writes:
            logs = await self._hold_logs(store, hold, positions)
            leases = await self._check_leases(live, requests, logs)
            results, changed, delays = [], [], list[tuple[str, float]]()
            for request, log, position, lease in zip(
                requests, logs, positions, leases, strict=True
            ):
                if lease == "ok" and log is not None and position is not None:
                    result, delay_s = self._apply_one(store, log, request, position, author)
                    writes.has_begun |= bool(request.writes or request.wait)
                    if log.is_valid or result.error is None:
                        changed.append(log)
                    if delay_s is not None:
                        delays.append((request.ack_id, delay_s))
                else:
                    result = StepResult("stale" if lease == "ok" else lease)
                results.append(result)
            await store.save(changed)
            for log, lease in zip(logs, leases, strict=True):
                if log is not None and lease == "cancelled":
                    # The request that has cancelled the job may have failed before this.
                    await self._cancel_job_batches(store, log)
            await self._suspend(name, delays)
        return results

    async def signal(self, request: StoreSignal) -> bool:
        """Store a signal, and wake the job if it waits for one. Return False for a repeated signal."""
        store = self.store_of(self._delivery.table.get(request.subscription))
        with store.holding() as hold, _Writes() as writes:
            log, now_ns = await hold(request.job_id), self._delivery.now_ns()
            if request.is_finished and not log.has_signal(request.signal_id):
                detail = f"job {request.job_id} has finished, and would never receive the signal"
                raise Conflict(detail, code="job_finished")
            log.require_intact()
            fields = request.name, now_ns // _MS_NS, request.value, request.signal_id
            if is_new := log.add_signal(Entry("signal", *fields)):
                store.append(log, now_ns)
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
        key, changed = (request.subscription, request.job_id), asyncio.Event()
        self._followers.setdefault(key, set()).add(changed)
        try:
            if (page := await self._read_page(request)).entries or not request.wait_s:
                return page
            with suppress(TimeoutError):
                async with asyncio.timeout(request.wait_s):
                    await changed.wait()
            return await self._read_page(request) if changed.is_set() else page
        finally:
            self._followers[key].remove(changed)
            if not self._followers[key]:
                del self._followers[key]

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
            with store.holding() as hold:
                for log in filter(None, await self._hold_logs(store, hold, some)):
                    pending |= await self._cancel_job_batches(store, log, request.is_dry)
            await asyncio.sleep(0)
        return pending

    async def _hold_logs(
        self, store: StepStore, hold: _Hold, positions: Sequence[Position | None]
    ) -> list[StoredLog | None]:
        """Return the log of each message's job, or None if the message is a removed copy."""
        copies = redrive_topics(store.live.slot, store.live.number).copies
        copies_id, _ = self._engine.topic_id_and_partitions(copies) or (None, 0)

        async def hold_at(position: Position | None) -> StoredLog | None:
            if position is None:
                return None
            if position[0] != copies_id:
                return await hold(format_message_id(position))
            copy = await read_match(self._engine, store.explainer.disk, position)
            return None if copy is None else await hold(origin_of(copy)[0])

        return [await hold_at(one) for one in positions]

    async def _check_leases(
        self,
        live: LiveSubscription,
        requests: Sequence[StepRequest],
        logs: Sequence[StoredLog | None],
    ) -> list[str]:
        """Return the state of each lease. No later attempt or cancellation has read an ``ok`` one's log."""
        leases = [(one.ack_id, None) for one in requests]
        while (shards := remote_shards_of(live)) is not None:
            before = [log and (log.attempt_id, log.cancellations_count) for log in logs]
            results = await shards.heartbeat(leases, len(leases))
            if "unknown" in results:
                detail = "the leader of a job's partition has not responded; retry the request"
                raise Unavailable(detail, code="no_leader", retry_after_s=1)
            if before == [log and (log.attempt_id, log.cancellations_count) for log in logs]:
                return results
        results = apply_local_heartbeat(live, leases, len(leases))
        return ["stale" if one == "elsewhere" else one for one in results]

    def _apply_one(
        self,
        store: StepStore,
        log: StoredLog,
        request: StepRequest,
        position: Position,
        author: str,
    ) -> tuple[StepResult, float | None]:
        """Change a log. Also return the delay after which the job continues, if it is suspended."""
        now_ns = self._delivery.now_ns()
        now_ms, result, delay_s = now_ns // _MS_NS, StepResult("ok"), None
        copy_number = 0 if format_message_id(position) == log.job_id else position[2] + 1
        if is_new_attempt := request.attempt_id != log.attempt_id:
            log.begin_attempt(request.attempt_id, now_ms)
        try:
            log.require_intact()
            written = [
                Entry(kind, name, now_ms, value, reference, 0, request.attempt, copy_number)
                for kind, name, value, reference in request.writes
            ]
            _sign_job_batches(written, log.job_id, author)
            found = log.write(written, request.number)
            if (wait := request.wait) is not None:
                ack_id = request.ack_id.encode()
                context = Entry("wait", "", now_ms, ack_id, "", 0, request.attempt, copy_number)
                found.append(state := log.wait(wait, context))
                if state.kind == "wait":
                    left_s = (state.until_ms - now_ms) / 1000 if state.until_ms else wait.poll_s
                    result.result, delay_s = "suspended", min(left_s, wait.poll_s)
        except SprawlError as error:
            result.result, result.error, found = "rejected", dict(error.problem), []
        has_output = any(one.kind in _OUTPUT_KINDS for one in log.unwritten)
        # A deposed owner could confirm a lease at another node, but cannot commit.
        is_fenced = is_new_attempt and not log.loss and remote_shards_of(store.live) is not None
        try:
            if log.unwritten or is_fenced:
                store.append(log, now_ns)
        except TooLarge as error:
            # The other jobs of the request must not fail with this one.
            return StepResult("rejected", error=dict(error.problem)), None
        for follower in (
            self._followers.get((store.live.name, log.job_id), ()) if has_output else ()
        ):
            follower.set()
        if request.after is not None:
            later = [one for one in log.after(request.after) if one.kind not in _OUTPUT_KINDS]
            found = [*(one for one in found if one.sequence <= request.after), *later]
        result.entries, result.sequence = list(map(log.with_value, found)), log.last_sequence
        if (last := log.last_progress) is not None and last.copy_number == copy_number:
            result.progress_attempt = last.attempt
        return result, delay_s

    async def _suspend(self, name: str, delays: Sequence[tuple[str, float]]) -> None:
        """Return leases without using an attempt. A signal may have returned one already."""
        requests = (AckRequest("defer", [one], delay_s, _SUSPENSION) for one, delay_s in delays)
        applied = [self._acks.apply(name, one) for one in requests]
        for outcome in await self._acks.wait_until_durable(applied) if applied else ():
            if isinstance(outcome, SprawlError):
                raise outcome

    async def _read_page(self, request: ReadSteps) -> Timeline:
        store = self.store_of(self._delivery.table.get(request.subscription))
        with store.holding() as hold:
            log, entries, size = await hold(request.job_id), list[Entry](), 0
            sequence, is_complete = max(request.after, log.last_sequence), True
            for entry in log.after(request.after):
                if (entry.kind in _OUTPUT_KINDS) != request.is_output:
                    continue
                if len(entries) == _PAGE_ENTRIES_MAX or size >= _PAGE_BYTES:
                    sequence, is_complete = entries[-1].sequence, False
                    break
                has_value = request.is_output or request.has_values
                entries.append(log.with_value(entry) if has_value else replace(entry, value=b""))
                size += entries[-1].size_bytes
            wait = log.pending_wait and log.with_value(log.pending_wait)
            await store.commit([log])
        return Timeline(entries, sequence, is_complete, wait)

    async def _cancel_job_batches(
        self, store: StepStore, log: StoredLog, is_dry: bool = False
    ) -> dict[str, int]:
        router, pending = store.explainer.router, {}
        log.cancellations_count += not is_dry
        for step in log.steps_with_children():
            find = partial(router.run, FindJobBatch(step.reference))
            while (batch := await find()) is None and not is_dry:
                # The attempt may still submit it, and then be killed. Its submission now conflicts.
                empty = orjson.dumps({"subscription": store.live.name, "jobs": []})
                with suppress(Conflict):
                    await router.run(SubmitJobBatch(step.reference, empty))
                    break
            if batch is None or batch.ended_ns is not None:
                continue
            # Any reader of the job's topic can name a job batch after the job.
            if batch.author == step.author or set(batch.subscription_ids) == {store.live.number}:
                with suppress(NotFound):
                    _, count = await router.run(CancelJobBatch(batch.id, is_dry))
                    if count is not None:
                        pending[batch.id] = count
        return pending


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


def _sign_job_batches(entries: list[Entry], job_id: str, author: str) -> None:
    """Add the author to each step with a job batch. Raises InvalidRequest unless it has the job's id."""
    for index, entry in enumerate(entries):
        if entry.kind != "step" or not entry.reference:
            continue
        if not entry.reference.startswith(f"{job_id}."):
            detail = (
                f"job_batch {entry.reference!r} must start with the job's id, as in '{job_id}.1'"
            )
            raise InvalidRequest(detail, code="invalid_member")
        entries[index] = replace(entry, author=author)
