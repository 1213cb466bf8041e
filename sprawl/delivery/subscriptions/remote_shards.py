"""The owner's client for a subscription's shards on other partition leaders.

Invariants:

- A slot that may have messages stays marked until its shard reports that it has no more.
- A request that may have taken effect is never retried.
- A failing shard delays the others by at most one request timeout.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import starmap
from typing import Final, cast

from msgspec import structs

from sprawl._hot.consumers import Request as QueuedRequest
from sprawl.common.features import Feature
from sprawl.common.model import Slots, slot_bits, slots_of
from sprawl.delivery.rpc.coordination import WITHHELD_PULL_ROUNDS, Coordination
from sprawl.delivery.rpc.health import DeliveryHealth
from sprawl.delivery.rpc.messages import (
    Address,
    AwaitDeadLetters,
    CommitLeases,
    Delegation,
    FlushDeadLetters,
    FlushOutcomes,
    GetLeasedBatch,
    GetStats,
    GetStatsWithLeases,
    Inspect,
    ListMessages,
    ListTotals,
    MessagePage,
    MessageState,
    NamedPull,
    PartitionTotals,
    Poll,
    Position,
    Prefetch,
    PromotedRetries,
    PromoteRetries,
    Pull,
    Receive,
    RejectedLetter,
    ReportPulls,
    Request,
    Response,
    Seek,
    Sent,
)
from sprawl.delivery.rpc.router import (
    ShardRouter,
    at_all_leaders,
    query_leader,
    read_chunks,
    unknown_outcome_error,
    unreachable_error,
)
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.subscriptions.ack_forwarding import AckForwarder
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullOptions, not_leader_error
from sprawl.delivery.subscriptions.delegations import Delegations
from sprawl.delivery.subscriptions.heartbeats import LeaseReport, apply_heartbeat
from sprawl.delivery.subscriptions.key_leases import KeyLeases
from sprawl.delivery.subscriptions.live import NEVER_NS, LiveSubscription
from sprawl.errors import SprawlError, Timeout, Unavailable
from sprawl.limits import (
    DISK_READ_S_MAX,
    OFFSET_WAIT_S,
    PULL_MESSAGES_MAX,
    SHARD_LEADER_WAIT_S,
    SHARD_POLL_S,
    SHARD_POSITIONS_MAX,
    SHARD_RETRY_S,
)
from sprawl.rpc.request import decode_message
from sprawl.system.clock import SECOND_NS

_RETRY_NS: Final = int(SHARD_RETRY_S * SECOND_NS)
_POLL_NS: Final = int(SHARD_POLL_S * SECOND_NS)
# Each node notices a clock step in its own tick, up to a second after the owner.
_CLOCK_STEP_POLL_NS: Final = SECOND_NS // 10
_BYTES_MAX: Final = 2**32 - 1


class RemoteShards:
    """Fans an owned subscription's pulls, acks and seeks out to its partitions' leaders.

    Each leader runs a shard, which tracks the subscription's progress in its own partitions.
    """

    def __init__(
        self, live: LiveSubscription, router: ShardRouter, now_ns: Callable[[], int]
    ) -> None:
        self._live: Final = live
        self._router: Final = router
        self._now_ns: Final = now_ns
        # Slots that may have messages. Start with all: a previous owner object on this node may
        # have consumed the update notifications.
        self._slots_to_poll: Slots = self._remote_slots
        # By node: the next poll time with its slots, and the in-flight counts per consumer.
        self._next_poll_by_node: Final[dict[str | None, tuple[int, Slots]]] = {}
        self._in_flight: Final[dict[str | None, dict[int, tuple[int, int]]]] = {}
        # With `ack: auto`, each remote pull uses a fresh consumer id, so that acking it cannot also
        # ack a lost response. Maps node and that id to the real consumer until the data is sent.
        self._pending_auto_acks: Final[dict[str | None, dict[int, int]]] = {}
        # Nodes at which an ``AwaitDeadLetters`` request is waiting.
        self._nodes_storing_dead_letters: Final[set[str | None]] = set()
        self._round_robin_offset = 0
        self._pulls_count = 0
        self._clock_step_until_ns = 0
        # Slots whose current leader ``start_idle_shards`` has contacted.
        self._slots_with_started_shards: Slots = 0
        self._coordination: Final = Coordination(live.native, router.node_id, now_ns)
        self._delegations: Final = Delegations(live, router.node_id, self._coordination)
        self._key_leases: Final = KeyLeases(live, router.node_id, now_ns)
        self._is_sending_overrides = False
        self.acks: Final = AckForwarder(live, router, self._request)

    @property
    def may_have_messages(self) -> bool:
        """Whether another partition leader may have deliverable messages."""
        if not self._live.native.has_remote:
            return False
        if news := self._live.native.take_remote_updates():
            self._slots_to_poll |= int.from_bytes(news, "little")
        return bool(self._slots_to_poll and self._slots_to_poll & self._remote_slots)

    @property
    def due_ns(self) -> int:
        """When ``expire_leases`` should next run."""
        return min((due_ns for due_ns, _ in self._next_poll_by_node.values()), default=NEVER_NS)

    @property
    def sole_leader(self) -> str | None:
        """The other node that leads all remote partitions, if there is one."""
        leaders = list(self._router.leaders(self._remote_slots))
        return leaders[0] if len(leaders) == 1 and leaders[0] != self._router.node_id else None

    def take_pulls_count(self) -> int:
        """Return and reset the number of plain pulls that have leased at other leaders."""
        count, self._pulls_count = self._pulls_count, 0
        return count

    @property
    def _remote_slots(self) -> Slots:
        return int.from_bytes(self._live.native.remote_slots, "little")

    def coordinate(self) -> None:
        """Apply cross-partition constraints, such as key order, locally before a pull."""
        self._coordination.update_local()
        self._refresh_key_leases()

    def _refresh_key_leases(self) -> None:
        if self._key_leases.is_active:
            leaders = self._router.leaders(self._remote_slots)
            self._slots_to_poll |= self._key_leases.refresh(leaders)

    def send_key_overrides(self) -> None:
        """Send the changed overrides to the shards soon. A pull also carries them."""
        self._slots_to_poll |= self._remote_slots
        if not self._is_sending_overrides:
            self._is_sending_overrides = True
            self._router.spawn(self._send_key_overrides())

    async def _send_key_overrides(self) -> None:
        # One request covers a series of changes.
        await asyncio.sleep(SHARD_RETRY_S)
        self._is_sending_overrides = False
        for node_id in () if self._live.is_closed else self._router.leaders(self._remote_slots):
            self._router.spawn(self._send_best_effort(node_id, Poll()))

    def in_flight(self, consumer: int) -> tuple[int, int]:
        """Return a consumer's unacked messages and bytes at the other partition leaders."""
        if not self._in_flight:
            return 0, 0
        found = [counts[consumer] for counts in self._in_flight.values() if consumer in counts]
        return sum(messages for messages, _ in found), sum(size for _, size in found)

    def expire_leases(self, now_ns: int) -> None:
        """Include leaders whose lease or retry deadline has passed in the next pull.

        Also refreshes their in-flight counts in the background.
        """
        live = self._live
        due = [
            node_id for node_id, (at_ns, _) in self._next_poll_by_node.items() if at_ns <= now_ns
        ]
        for node_id in due:
            _, slots = self._next_poll_by_node.pop(node_id)
            if live.connections and live.config.on_full == "disconnect":
                self._router.spawn(self._disconnect_stalled_then_poll(node_id, slots))
                continue
            self._slots_to_poll |= slots
            if node_id in self._in_flight:
                self._router.spawn(self._send_best_effort(node_id, Poll()))
        # What one leader withholds can be released by an ack or a timeout at another.
        unpolled = self._remote_slots & ~self._slots_to_poll if self._coordination.is_active else 0
        self._slots_to_poll |= unpolled
        if due or unpolled:
            # Wake last, because the woken consumer may re-enter this method.
            live.wake()

    def follow_clock(self) -> None:
        """Poll the leaders now, and often for a second, because the wall clock has stepped."""
        self._clock_step_until_ns = self._now_ns() + SECOND_NS
        self.expire_leases(NEVER_NS)

    def invalidate(self, slots: Slots) -> None:
        """Poll slots again after a leader change, which may undo uncommitted acks."""
        self._slots_with_started_shards &= ~slots
        if slots & (self._remote_slots | slots_of(self._live.native.slots)):
            self._coordination.invalidate()
            if not self._live.native.has_remote:
                # The queue then serves pulls without calling ``coordinate``.
                self.coordinate()
            # Pulls no longer do this once all partitions are local.
            self._coordination.update_local()
        if moved := slots & self._remote_slots:
            self._slots_to_poll |= moved
            self._live.wake()

    def start_idle_shards(self) -> int:
        """Make each partition leader load its shard. Return the number of requests sent."""
        pending = self._remote_slots & ~self._slots_with_started_shards
        if not pending:
            return 0
        leaders = self._router.leaders(pending)
        for node_id, slots in leaders.items():
            self._slots_with_started_shards |= slots
            self._router.spawn(self._start_shard(node_id, slots))
        return len(leaders)

    async def _start_shard(self, node_id: str | None, slots: Slots) -> None:
        try:
            await self._request(node_id, slots, Poll())
        except SprawlError:
            self._slots_with_started_shards &= ~slots

    async def _disconnect_stalled_then_poll(self, node_id: str | None, slots: Slots) -> None:
        """Disconnect the consumers stalled at a leader, then include ``slots`` in the next pull.

        This order keeps a stalled consumer from wasting another delivery attempt.
        """
        await self._send_best_effort(node_id, Poll())
        self._slots_to_poll |= slots
        self._live.wake()

    # Pulls

    def apply_report(self, report: ReportPulls) -> Delegation | None:
        """Apply what a node reports about its direct pulls and acks, and renew its delegation."""
        live, remote = self._live, self._remote_slots
        leaders = self._router.leaders(remote)
        led, updated = (
            leaders.get(report.node_id, 0),
            int.from_bytes(report.updated_slots, "little"),
        )
        self._pulls_count += report.served_pulls
        if report.has_backlog or report.is_withholding:
            updated |= led
        if led and report.due_in_ns is not None:
            self._schedule_poll(report.node_id, min(report.due_in_ns, _POLL_NS), led)
        for node_id in self._in_flight:
            # A stream has opened during the delegation, and the acks may have freed its credit.
            self._router.spawn(self._send_best_effort(node_id, Poll()))
        self._slots_to_poll |= updated & remote
        marked = self._slots_to_poll if self.may_have_messages else 0
        delegation = self._delegations.grant(
            report, [node_id for node_id, slots in leaders.items() if slots & marked]
        )
        if updated:
            live.wake()
        return delegation

    def start_pull(self, request: QueuedRequest, *, poll_all: bool) -> None:
        """Run ``take`` in the background for a request in the queue, and report the result to it."""
        request.set_task(self._router.spawn(self._pull_for(request, poll_all)))

    async def _pull_for(self, request: QueuedRequest, poll_all: bool) -> None:
        live = self._live
        while (limits := request.limits) is not None:
            consumer, messages_max, bytes_max, lease_ns, is_prefetch, is_sqs_receive = limits
            options = PullOptions(
                consumer=consumer,
                messages_max=messages_max,
                bytes_max=bytes_max,
                lease_ns=lease_ns,
                is_prefetch=is_prefetch,
                is_sqs_receive=is_sqs_receive,
            )
            try:
                batch = await self.take(options, poll_all=poll_all)
            except SprawlError as error:
                request.fail(error)
                return
            if batch is not None:
                self._pulls_count += bool(batch.shards)
                if request.complete_from_shards(batch.to_native(), bool(batch.shards)):
                    await self._commit_leases(batch, request)
                return
            if not isinstance(step := live.attempt(request), bool):
                return
            poll_all = step

    async def take(self, options: PullOptions, *, poll_all: bool) -> PulledBatch | None:
        """Lease messages locally and from the leaders that may have some, or return None.

        ``poll_all`` queries every leader. Waits for disk reads. If there are no messages, raises
        Unavailable when a read failed, or when ``poll_all`` is set and a leader is unreachable.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        rounds = 0
        while True:
            rounds += 1
            if self._coordination.is_active:
                self._slots_to_poll |= self._remote_slots
            batch, is_reading, failure = await self._pull_from_leaders(options, poll_all=poll_all)
            waited_s = loop.time() - began_s
            if batch is not None or not self._live.is_open:
                return batch
            if is_reading and waited_s < DISK_READ_S_MAX:
                continue
            if failure is not None and failure.code == Unavailable.default_code:
                raise failure
            if failure is None and rounds < WITHHELD_PULL_ROUNDS and self._coordination.is_active:
                continue
            limits_leases = self._live.native.limits_key_leases
            # A response may have completed the keys' counts, or freed a key at another node.
            if limits_leases and rounds < WITHHELD_PULL_ROUNDS and self.may_have_messages:
                continue
            if failure is None or not poll_all:
                return None
            if waited_s >= OFFSET_WAIT_S:
                raise unreachable_error(failure)
            await asyncio.sleep(SHARD_RETRY_S)

    async def _pull_from_leaders(
        self, options: PullOptions, *, poll_all: bool
    ) -> tuple[PulledBatch | None, bool, SprawlError | None]:
        """Pull once from each leader that may have messages, rotating which one goes first.

        With ``poll_all``, the other leaders follow while there is credit left.
        Returns the messages, whether a leader is still reading, and the last failure.
        """
        live = self._live
        self._refresh_key_leases()
        marked = self._slots_to_poll if self.may_have_messages else 0
        leaders = self._router.leaders(self._remote_slots).items()
        self._coordination.retain({node_id for node_id, _ in leaders})
        satisfied = self._delegations.satisfied_nodes()
        # The entry with no slots stands for the local partitions.
        order: deque[tuple[str | None, Slots]] = deque([(None, 0)])
        last: deque[tuple[str | None, Slots]] = deque()
        for node_id, slots in leaders:
            if slots & marked:
                (last if node_id in satisfied else order).append((node_id, slots))
        self._round_robin_offset += 1
        order.rotate(self._round_robin_offset)
        last.rotate(self._round_robin_offset)
        order.extend(last)
        if poll_all:
            order.extend(one for one in leaders if not one[1] & marked)
        taken: list[PulledBatch] = []
        is_reading, failure = False, None
        credit = live.credit(options)
        for node_id, slots in order:
            left = _remaining_limits(options, credit, taken)
            if left is None or not live.is_open:
                break
            if not slots:
                if live.native.limits_key_leases:
                    await self._key_leases.wait_for_local_turn()
                taken += filter(None, [live.take(left)])
                continue
            if live.is_throttled:
                break
            try:
                pull = (
                    self._pull_in_turn if live.native.limits_key_leases else self._pull_within_rate
                )
                response = await pull(node_id, slots, left, is_stream=options.is_stream)
            except SprawlError as error:
                failure = error
                continue
            if response.data:
                taken.append(
                    PulledBatch(
                        response.data, response.messages, response.gaps, ((node_id, slots),)
                    )
                )
            is_reading = is_reading or response.has_more
        if taken:
            self._delegations.record_pull(taken[0].shards[0][0] if taken[0].shards else None)
        return _merge_batches(taken, options), is_reading, failure

    async def _pull_in_turn(
        self, node_id: str | None, slots: Slots, options: PullOptions, *, is_stream: bool
    ) -> Response:
        """Pull from a leader while no other node leases, or else only get its leases of keys."""
        live = self._live
        try:
            async with self._key_leases.turn(node_id, slots) as may_lease:
                if not live.is_open or live.is_throttled:
                    return Response()
                options = options if may_lease else replace(options, suspends_keys=True)
                return await self._pull_within_rate(node_id, slots, options, is_stream=is_stream)
        finally:
            self._wake_for_freed_keys()

    def _wake_for_freed_keys(self) -> None:
        marked = self._slots_to_poll
        self._refresh_key_leases()
        if self._live.native.take_freed() or self._slots_to_poll != marked:
            asyncio.get_running_loop().call_soon(self._live.wake)

    async def _pull_within_rate(
        self, node_id: str | None, slots: Slots, options: PullOptions, *, is_stream: bool
    ) -> Response:
        """Pull from a leader. Tokens are spent first, because other pulls run meanwhile."""
        if not self._live.config.max_rate:
            return await self._pull_from_node(node_id, slots, options, is_stream=is_stream)
        unused = self._live.queue.reserve_rate(options.messages_max)
        try:
            options = replace(options, messages_max=unused)
            response = await self._pull_from_node(node_id, slots, options, is_stream=is_stream)
            unused -= response.messages
        finally:
            self._live.queue.refund_rate(unused)
        return response

    async def _pull_from_node(
        self, node_id: str | None, slots: Slots, options: PullOptions, *, is_stream: bool
    ) -> Response:
        is_auto = self._live.config.ack == "auto" and node_id != self._router.node_id
        fields = (
            self._router.new_consumer() if is_auto else options.consumer,
            options.form,
            min(options.messages_max, PULL_MESSAGES_MAX),
            min(options.bytes_max, _BYTES_MAX),
            options.lease_ns,
        )
        is_named = self._live.config.history and node_id != self._router.node_id
        worker = self._live.worker_name(options.consumer) if is_named else ""
        if options.is_sqs_receive and self._router.supports(Feature.FIFO_BATCHES):
            request: Pull = Receive(*fields, options.is_prefetch, worker)
        elif is_named:
            request = NamedPull(*fields, options.is_prefetch, worker)
        else:
            request = (Prefetch if options.is_prefetch else Pull)(*fields)
        # Unmark while the request is in flight. The response says whether there is more.
        self._slots_to_poll &= ~slots
        try:
            response = await self._request(
                node_id,
                slots,
                request,
                wants_in_flight=is_stream or is_auto,
                suspends_keys=options.suspends_keys,
            )
            if response.rest:
                await read_chunks(self._router, node_id, response)
            if request.consumer in response.stalled:
                # Let the disconnect take effect before the consumer pulls again.
                await asyncio.sleep(0)
        except asyncio.CancelledError:
            self._slots_to_poll |= slots
            raise
        if is_auto and response.data:
            self._pending_auto_acks.setdefault(node_id, {})[request.consumer] = options.consumer
        return response

    async def leased_batch(
        self, node_id: str, credential: str, pull_id: bytes
    ) -> PulledBatch | None:
        """Return the messages of a direct pull at a node, or None if it has none or has failed."""
        query = GetLeasedBatch(self._live.number, credential, pull_id)
        try:
            batch = await query_leader(self._router, node_id, 0, query, PulledBatch)
        except SprawlError:
            return None
        return batch if batch.messages else None

    async def _commit_leases(self, batch: PulledBatch, request: QueuedRequest) -> None:
        """Commit a batch's leases at all their leaders, and report the result to its request.

        This is not part of the pull request, because the pulls from a shard run one at a time and
        must not wait for each other's commits.
        """
        commits = self._router.follower_commits

        async def commit_at(node_id: str | None, slots: Slots) -> None:
            is_follower = node_id != self._router.node_id and commits.can_confirm(slots)
            response = await self._request(node_id, slots, CommitLeases(is_follower))
            await commits.confirm(response.unconfirmed)

        written = self._live.write_soon(with_leases=True)
        try:
            await asyncio.gather(
                self._router.await_commit(written), *starmap(commit_at, batch.shards)
            )
        except SprawlError as error:
            request.end_remote_commit(unknown_outcome_error(error))
        else:
            request.end_remote_commit(None)

    def auto_ack_sent(self, consumer: int) -> None:
        """Tell the other partition leaders to auto-ack the messages sent to a consumer.

        If that fails, they are redelivered.
        """
        for node_id, unsent in self._pending_auto_acks.items():
            for number in [number for number, who in unsent.items() if who == consumer]:
                del unsent[number]
                self._router.spawn(self._send_best_effort(node_id, Sent(number)))

    # Seeks and stats

    async def flush_dead_letters(self) -> list[RejectedLetter]:
        """Make the other partition leaders publish their pending dead letters.

        Returns the rejected ones. Raises Unavailable if a leader is unreachable, and Timeout if the
        outcome is unknown.
        """
        responses = await self._request_all_leaders(self._remote_slots, FlushDeadLetters())
        return [letter for response in responses for letter in response.rejected]

    async def flush_outcomes(self) -> None:
        """Make the other partition leaders store their pending outcomes, if they can be reached."""

        async def flush_at(node_id: str | None, slots: Slots) -> None:
            with suppress(SprawlError):
                await self._request(node_id, slots, FlushOutcomes())

        await asyncio.gather(*starmap(flush_at, self._router.leaders(self._remote_slots).items()))

    async def inspect(self, slot: int, request: Inspect) -> MessageState:
        """Inspect, cancel or promote a message on its slot's leader. Raises Unavailable or Timeout."""
        (response,) = await self._request_all_leaders(slots_of([slot]), request)
        return response.inspected or MessageState("missing")

    async def heartbeat(self, leases: Sequence[LeaseReport], started_count: int) -> list[str]:
        """Apply a worker's heartbeat at the leaders of its leases, including this node."""
        return await apply_heartbeat(self._live, leases, started_count, self._router, self._request)

    async def list_messages(self, request: ListMessages) -> list[MessagePage]:
        """Return the page of each partition leader, including this node. Raises Unavailable."""
        try:
            return await self._collect(request, MessagePage)
        except Timeout as error:
            raise unreachable_error(error) from error

    async def list_totals(self) -> PartitionTotals:
        """Return the totals of all partitions, including local ones. Raises Unavailable or Timeout."""
        return [one for some in await self._collect(ListTotals(), PartitionTotals) for one in some]

    async def promote_retries(self) -> int:
        """Promote the retries on every partition leader, and return their number.

        Raises Unavailable or Timeout, possibly after some were promoted.
        """
        count = 0

        async def promote_at(node_id: str | None, led: Slots) -> None:
            nonlocal count
            step = PromotedRetries(0, (0, 0, 0))
            while step.next_position is not None:
                response = await self._request(node_id, led, PromoteRetries(step.next_position))
                step = decode_message(response.data, PromotedRetries)
                count += step.count

        slots = self._remote_slots | slots_of(self._live.native.slots)
        await at_all_leaders(self._router, slots, promote_at, SHARD_LEADER_WAIT_S)
        return count

    async def seek(self, sought: Sequence[tuple[int, Position]]) -> None:
        """Seek to each (slot, position) on that slot's leader, and wait for the commit.

        Raises Unavailable if nothing took effect, and Timeout if the result is partial or unknown.
        """
        is_partly_applied = False

        async def seek_at(node_id: str | None, led: Slots) -> None:
            nonlocal is_partly_applied
            positions = [position for slot, position in sought if led >> slot & 1]
            for first in range(0, len(positions), SHARD_POSITIONS_MAX):
                await self._request(
                    node_id, led, Seek(positions[first : first + SHARD_POSITIONS_MAX])
                )
                is_partly_applied = True

        try:
            with self._coordination.seek_in_progress():
                await at_all_leaders(
                    self._router,
                    slots_of({slot for slot, _ in sought}),
                    seek_at,
                    SHARD_LEADER_WAIT_S,
                )
        except Unavailable as error:
            if is_partly_applied:
                raise unknown_outcome_error(error) from error
            raise

    async def stats(self, leases_max: int = 1) -> SubscriptionStats:
        """Sum the subscription's statistics over the partition leaders that respond in time."""
        found = SubscriptionStats(partitions_count=0, health=DeliveryHealth(filter_rejections=0))
        # A response covers all of a node's slots, so a retry must replace the earlier one.
        by_node: dict[str | None, SubscriptionStats] = {}
        request = GetStatsWithLeases(leases_max) if leases_max != 1 else GetStats()

        async def stats_at(node_id: str | None, led: Slots) -> None:
            if (stats := (await self._request(node_id, led, request)).stats) is not None:
                by_node[node_id] = stats

        try:
            slots = self._remote_slots | slots_of(self._live.native.slots)
            await at_all_leaders(self._router, slots, stats_at, OFFSET_WAIT_S)
        except Unavailable, Timeout:
            found.is_whole = found.states.is_exact = False
        for stats in by_node.values():
            found.join(stats, leases_max)
        return found

    def check_leases(self, done: Callable[[int], None]) -> None:
        """Ask the other leaders when their last lease ends, and pass that time to ``done``.

        The time is 0 if there is no lease, and at least now if a leader is unreachable.
        """
        ends = [0]

        async def check_at(node_id: str | None, led: Slots) -> None:
            response = await self._request(node_id, led, GetStats())
            if response.leased_for_ns:
                ends.append(self._now_ns() + response.leased_for_ns)

        async def check() -> None:
            try:
                await at_all_leaders(self._router, self._remote_slots, check_at, OFFSET_WAIT_S)
            except Unavailable, Timeout:
                ends.append(self._now_ns())
            done(max(ends))

        self._router.spawn(check())

    # Requests

    async def _request_all_leaders(self, slots: Slots, request: Request) -> list[Response]:
        """Send one request to each leader of ``slots``, and return their responses."""
        request_at = partial(self._request, request=request)
        return await at_all_leaders(self._router, slots, request_at, SHARD_LEADER_WAIT_S)

    async def _collect[T](self, request: Request, kind: type[T]) -> list[T]:
        """Return the result in the ``data`` of each partition leader, including this node."""

        async def collect_at(node_id: str | None, led: Slots) -> T:
            response = await self._request(node_id, led, request)
            await read_chunks(self._router, node_id, response)
            return decode_message(response.data, kind)

        slots = self._remote_slots | slots_of(self._live.native.slots)
        return await at_all_leaders(self._router, slots, collect_at, SHARD_LEADER_WAIT_S)

    async def _send_best_effort(self, node_id: str | None, request: Request) -> None:
        """Send a best-effort request to a node. On failure, drop its cached consumer state."""
        slots = self._router.leaders(self._remote_slots).get(node_id, 0)
        try:
            if not slots:
                raise not_leader_error()  # handled like a rejection by the node
            await self._request(node_id, slots, request)
        except SprawlError:
            # The next leader will not know which consumer holds which lease.
            self._pending_auto_acks.pop(node_id, None)
            if self._in_flight.pop(node_id, None):
                self._live.wake_unblocked_consumers()

    async def _request(
        self,
        node_id: str | None,
        slots: Slots,
        request: Request,
        *,
        wants_in_flight: bool = False,
        suspends_keys: bool = False,
    ) -> Response:
        """Send a request to the leader of ``slots``, and cache the status in its response.

        ``wants_in_flight`` also requests each consumer's unacked message and byte counts.
        ``suspends_keys`` keeps a pull from leasing.
        """
        coordination = self._coordination
        directive = coordination.build_directive(node_id) if isinstance(request, Pull) else None
        generation = coordination.generation
        if directive is not None and suspends_keys:
            directive = structs.replace(directive, suspends_keys=True)
        address = Address(
            self._live.number,
            self._live.revision,
            slot_bits(slots).rstrip(b"\0"),
            wants_in_flight or node_id in self._in_flight,
            directive,
            self._key_leases.update_for(node_id),
        )
        # The response describes all slots that the node serves.
        led = slots | self._router.leaders(self._remote_slots).get(node_id, 0)
        try:
            response = await self._router.request(node_id, address, request)
        except SprawlError, asyncio.CancelledError:
            self._schedule_poll(node_id, _RETRY_NS, led)
            raise
        if directive is not None:
            coordination.observe(node_id, response.withheld, generation)
        if address.key_update and node_id is not None and not self._live.is_closed:
            self._key_leases.observe(node_id, response)
            self._wake_for_freed_keys()
        unsent = self._pending_auto_acks.get(node_id, {})
        stalled = [unsent.get(number, number) for number in response.stalled]
        if address.wants_in_flight:
            self._cache_in_flight(node_id, response.in_flight)
        if response.due_in_ns is not None:
            # Poll before the deadline: a new leader may redeliver these messages immediately.
            self._schedule_poll(node_id, min(response.due_in_ns, _POLL_NS), led)
        if response.has_more:
            self._slots_to_poll |= led
        if response.is_storing_dead_letters and node_id not in self._nodes_storing_dead_letters:
            self._nodes_storing_dead_letters.add(node_id)
            self._router.spawn(self._await_dead_letters(node_id, led))
        self._live.disconnect(stalled)
        # A pull continues by itself and wakes the next waiter when it is done.
        self._live.wake_unblocked_consumers(
            has_freed=response.has_more and not isinstance(request, Pull)
        )
        return response

    async def _await_dead_letters(self, node_id: str | None, slots: Slots) -> None:
        """Wait while a leader stores dead letters. Each response wakes the blocked consumers."""
        try:
            # A failed request schedules a poll.
            with suppress(SprawlError):
                is_storing = True
                while is_storing and not self._live.is_closed:
                    response = await self._request(node_id, slots, AwaitDeadLetters())
                    is_storing = response.is_storing_dead_letters
        finally:
            self._nodes_storing_dead_letters.discard(node_id)

    def _cache_in_flight(
        self, node_id: str | None, in_flight: Sequence[tuple[int, int, int]]
    ) -> None:
        if in_flight:
            self._in_flight[node_id] = {
                consumer: (messages, size) for consumer, messages, size in in_flight
            }
        else:
            self._in_flight.pop(node_id, None)
        if unsent := self._pending_auto_acks.get(node_id):
            for number in unsent.keys() - self._in_flight.get(node_id, {}).keys():
                del unsent[number]

    def _schedule_poll(self, node_id: str | None, in_ns: int, slots: Slots) -> None:
        if (now_ns := self._now_ns()) < self._clock_step_until_ns:
            in_ns = min(in_ns, _CLOCK_STEP_POLL_NS)
        at_ns = now_ns + in_ns
        before_ns, before = self._next_poll_by_node.get(node_id, (at_ns, 0))
        self._next_poll_by_node[node_id] = min(at_ns, before_ns), slots | before
        self._live.mark_busy()


def remote_shards_of(live: LiveSubscription) -> RemoteShards | None:
    """Return a subscription's client for other partition leaders, or None if all are local."""
    return cast("RemoteShards | None", live.shards if live.native.has_remote else None)


def _remaining_limits(
    options: PullOptions, credit: tuple[int, int], taken: Sequence[PulledBatch]
) -> PullOptions | None:
    """Return options for ``credit`` (messages, bytes) minus the batches ``taken``, if any is left."""
    messages_max, bytes_max = credit
    for batch in taken:
        messages_max, bytes_max = messages_max - batch.messages, bytes_max - len(batch.data)
    if min(messages_max, bytes_max) <= 0:
        return None
    if not (taken or options.is_stream):
        return options
    return replace(options, messages_max=messages_max, bytes_max=bytes_max, is_stream=False)


def _merge_batches(taken: Sequence[PulledBatch], options: PullOptions) -> PulledBatch | None:
    if len(taken) < 2:
        return taken[0] if taken else None
    data = (b"," if options.form == "json" else b"").join(batch.data for batch in taken)
    gaps = tuple(gap for batch in taken for gap in batch.gaps)
    shards = tuple(shard for batch in taken for shard in batch.shards)
    return PulledBatch(data, sum(batch.messages for batch in taken), gaps, shards)
