"""Route subscription requests to slot leaders, and handle those for this node's shards.

Invariants:

- A request has no effect unless the shard serves every slot that it names.
- Acks, cancellations, promotions and seeks are committed before the response is sent, unless the
  response tells the owner to confirm the commit.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from itertools import count
from typing import Any, Final, Protocol, cast

from sprawl._native import AckRequest
from sprawl.common.features import Feature
from sprawl.common.model import Slots, slot_bits
from sprawl.delivery.rpc.coordination import follow_directive, report_withheld
from sprawl.delivery.rpc.messages import (
    REPEATED_PULL,
    Acknowledge,
    AcknowledgeAsFollower,
    AcknowledgeLate,
    Address,
    AwaitDeadLetters,
    ClampOffsets,
    CommitLeases,
    Delegation,
    Directive,
    FindGroupOffsets,
    FindInterests,
    GetLeasedBatch,
    GetStats,
    GetStatsWithLeases,
    Heartbeat,
    LeaderEnd,
    ListHolds,
    ListTotals,
    NamedPull,
    NextChunk,
    Poll,
    Prefetch,
    Pull,
    Query,
    ReadStarts,
    Receive,
    ReportPulls,
    Request,
    ReservePullId,
    Resolve,
    Response,
    Seek,
    Sent,
    decode_request,
    encode,
)
from sprawl.delivery.rpc.stats import collect_stats
from sprawl.delivery.shards.lifecycle import ReadProgress, ShardLifecycle
from sprawl.delivery.shards.retention_holds import RetentionHolds
from sprawl.delivery.state.records import Records
from sprawl.delivery.subscriptions.consumer import PullOptions, not_leader_error
from sprawl.delivery.subscriptions.heartbeats import apply_local_heartbeat
from sprawl.delivery.subscriptions.live import NEVER_NS, LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.remote_shards import RemoteShards
from sprawl.errors import SprawlError, Timeout
from sprawl.limits import (
    OFFSET_WAIT_S,
    SHARD_COMMIT_TIMEOUT_S,
    SHARD_DEAD_LETTER_POLL_S,
    SHARD_POLL_S,
    SHARD_READ_WAIT_S,
    SHARD_RESPONSE_BYTES_MAX,
    SHARD_RPC_TIMEOUT_S,
)
from sprawl.rpc.request import decode_message
from sprawl.system.clock import SECOND_NS

# The name by which the engine of a shard refers to the owner.
_OWNER: Final = ""
_DEAD_LETTER_POLL_NS: Final = int(SHARD_DEAD_LETTER_POLL_S * SECOND_NS)


class Leaders(Protocol):
    """RPC access to slot leaders. Implemented by ``cluster.subscription_rpc.SubscriptionRpc``."""

    @property
    def node_id(self) -> str:
        """This node's id."""

    def led(self) -> Mapping[str | None, Slots]:
        """Return each leader's slots from the latest slot table. None holds leaderless slots."""

    def call(self, node_id: str, body: bytes, timeout_s: float) -> Awaitable[bytes]:
        """Send an encoded subscription RPC to a node and return its response.

        Raises SprawlError if the request fails or times out.
        """

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine as a background task."""


class LocalShards:
    """Runs this node's shards: each subscription's state for the partitions that it leads.

    Also routes requests to other nodes' shards. ``read`` reads committed progress, ``apply_commits``
    applies newly committed records, and ``load_soon`` schedules a call to ``lifecycle.load``.
    """

    def __init__(
        self,
        delivery: Subscriptions,
        records: Records,
        leaders: Leaders,
        holds: RetentionHolds,
        *,
        read: ReadProgress,
        apply_commits: Callable[[], None],
        load_soon: Callable[[], None],
    ) -> None:
        self.node_id: Final = leaders.node_id
        self.spawn: Final = leaders.spawn
        self._delivery: Final = delivery
        self._holds: Final = holds
        self._leaders: Final = leaders
        assert delivery.broker is not None, "the broker is built before the cluster"
        self._broker: Final = delivery.broker
        self.follower_commits: Final = delivery.broker.follower_commits
        self._apply_commits: Final = apply_commits
        self._now_ns: Final = delivery.now_ns
        self.lifecycle: Final = ShardLifecycle(
            delivery, records, self, read=read, apply_commits=apply_commits, load_soon=load_soon
        )
        # Remaining chunks of oversized responses, by token.
        self._unsent_response_data: Final[dict[int, memoryview]] = {}
        self._chunk_tokens: Final = count(1)
        # Slot leadership at the last tick.
        self._slots_by_leader: Mapping[str | None, Slots] = {}

    def new_shard_client(self, live: LiveSubscription) -> RemoteShards:
        """Create the client through which an owned subscription reaches other partition leaders."""
        return RemoteShards(live, self, self._now_ns)

    # Owner side

    def tick(self) -> None:
        """Notify owned subscriptions of leader changes since the last call."""
        self.lifecycle.tick()
        before, led = self._slots_by_leader, self._leaders.led()
        if led is before:
            return
        self._slots_by_leader, moved = led, 0
        for node_id, slots in led.items():
            moved |= 0 if node_id is None else slots & ~before.get(node_id, 0)
        for live in tuple(self._delivery) if moved else ():
            if live.shards is not None:
                live.shards.invalidate(moved)

    def leaders(self, slots: Slots) -> Mapping[str | None, Slots]:
        """Group ``slots`` by leader. The key None holds leaderless slots."""
        return {node_id: led & slots for node_id, led in self._leaders.led().items() if led & slots}

    def supports(self, feature: Feature) -> bool:
        """Return whether every member supports a feature."""
        return self._broker.supports(feature)

    def new_consumer(self) -> int:
        """Allocate an unused consumer id."""
        return self._delivery.new_consumer()

    async def request(self, node_id: str | None, address: Address, request: Request) -> Response:
        """Execute a subscription request on a partition leader, which may be this node.

        Raises SprawlError, whose outcome ``none`` means that it had no effect. A ``node_id`` of
        None stands for leaderless slots and always fails.
        """
        if node_id is None:
            raise not_leader_error()
        if node_id == self.node_id:
            return await self._execute(address, request, is_own=True)
        timeout_s = (
            SHARD_RPC_TIMEOUT_S
            if isinstance(request, Pull | GetStats | Query)
            else SHARD_COMMIT_TIMEOUT_S
        )
        body = await self._leaders.call(node_id, encode((address, request)), timeout_s)
        return decode_message(body, Response)

    # Shard side

    async def handle(self, body: bytes) -> bytes:
        """Execute an encoded request from a subscription's owner, and encode the response.

        Raises LinkBroken if it is malformed.
        """
        address, request = decode_request(body)
        if isinstance(request, NextChunk):
            if (rest := self._unsent_response_data.pop(request.number, None)) is None:
                raise not_leader_error()
            return encode(self._fill_next_chunk(Response(), rest))
        response = await self._execute(address, request, is_own=False)
        if len(response.data) > SHARD_RESPONSE_BYTES_MAX:
            self._fill_next_chunk(response, memoryview(response.data))
        return encode(response)

    def _fill_next_chunk(self, response: Response, data: memoryview) -> Response:
        """Put as much of ``data`` in the response as fits, and briefly keep the remainder."""
        response.data = bytes(data[:SHARD_RESPONSE_BYTES_MAX])
        if len(data) > SHARD_RESPONSE_BYTES_MAX:
            response.rest = next(self._chunk_tokens)
            self._unsent_response_data[response.rest] = data[SHARD_RESPONSE_BYTES_MAX:]
            loop = asyncio.get_running_loop()
            loop.call_later(
                SHARD_COMMIT_TIMEOUT_S, self._unsent_response_data.pop, response.rest, None
            )
        return response

    async def _execute(self, address: Address, request: Request, *, is_own: bool) -> Response:
        if isinstance(request, Query):
            slots = int.from_bytes(address.slots, "little")
            return Response(data=encode(await self._query(slots, request)))
        if isinstance(request, Seek):
            await self._broker.locate_delays(await self._await_shard(address))
        live, response = await self._await_shard(address), Response()
        live.directive = address.directive or live.directive
        delivery, native = self._delivery, live.native
        # False if an update was missed, or the owner has yet to count its restored leases.
        is_current = True
        if address.key_update:
            is_current = native.apply_key_update(_OWNER, address.key_update) is not False
        elif live.config.is_fair and not is_own and isinstance(request, Pull | Poll):
            # The owner has no overrides, so any that are here are outdated.
            native.load_key_overrides(())
        match request:
            case Pull():
                directive = address.directive or Directive()
                follow_directive(native, directive, self._now_ns, is_owner=is_own)
                if address.key_update:
                    native.suspend_keys(directive.suspends_keys or not is_current)
                await self._handle_pull(live, request, response)
                response.withheld = report_withheld(native, directive.wanted_topics, self._now_ns())
            case Acknowledge():
                await self._handle_acks(live, address, request, response)
            case Heartbeat(leases, started_count):
                response.outcome = apply_local_heartbeat(live, leases, started_count)
            case CommitLeases(is_follower):
                followed = int.from_bytes(address.slots, "little") if is_follower else 0
                written = live.write_soon(with_leases=True)
                response.unconfirmed = await self.await_commit(written, followed)
            case Sent(consumer):
                delivery.acks.settle_sent(live, consumer)
                response.has_more = native.take_freed()
            case Seek(positions):
                native.seek_to(positions)
                live.mark_busy()
                response.has_more = True
                await self.await_commit(live.write_soon())
            case AwaitDeadLetters():
                if (attempt := delivery.scheduler.dead_letter_attempt(live)) is not None:
                    await asyncio.wait([attempt], timeout=SHARD_POLL_S)
                response.has_more = True
            case ListTotals():
                response.data = encode(native.partition_totals())
            case GetStats():
                leases_max = request.leases_max if isinstance(request, GetStatsWithLeases) else 1
                response.stats = await collect_stats(live, leases_max)
                response.leased_for_ns = max(0, native.leased_until_ns - self._now_ns())
            case Poll():
                live.expire_leases()
                response.has_more = True
            case _:
                response = await self._broker.serve_shard(live, request)
        self._fill_delivery_status(
            live, response, wants_in_flight=address.wants_in_flight and not is_own
        )
        if address.key_update:
            response.key_update = native.key_update_for(_OWNER, self._now_ns())
            response.served_slots = slot_bits(live.scope).rstrip(b"\0")
            # The owner's next request has what this one lacked.
            response.has_more |= not is_current
        return response

    async def _query(self, slots: Slots, query: Query) -> object:
        # Commits caused by a local fsync trigger no notification.
        self._apply_commits()
        served = self._delivery.table.served
        if slots & (served if isinstance(query, ListHolds) else ~served):
            raise not_leader_error()
        match query:
            case ListHolds():
                return self._holds.revisions(slots)
            case ReadStarts(numbers):
                return await self.lifecycle.read_starts(numbers)
            case Resolve():
                return self._delivery.positions.resolve_locally(slots, query)
            case ClampOffsets(offsets):
                return self._delivery.positions.clamp_locally(offsets)
            case FindInterests() | FindGroupOffsets():
                return await self._broker.interests.serve(query)
            case ReportPulls() | ReservePullId():
                return self._serve_delegate(query)
            case GetLeasedBatch():
                return await self._broker.idempotent_pulls.hand_over(query)
            case _:
                return await self._broker.rewind_cursor(query.entries)

    def _serve_delegate(self, query: ReportPulls | ReservePullId) -> Delegation | bool | None:
        live = self._delivery.table.find(query.number)
        if live is None or live.shards is None:
            raise not_leader_error()
        if isinstance(query, ReservePullId):
            return self._broker.idempotent_pulls.reserve(live, query)
        live.touched_ns = self._now_ns()
        for name, address in query.workers:
            self._delivery.workers.touch(live, name.encode(), address)
        return cast("RemoteShards", live.shards).apply_report(query)

    async def _handle_pull(self, live: LiveSubscription, take: Pull, response: Response) -> None:
        live.expire_leases()
        if take.consumer in live.stalled_consumers:
            # The owner disconnects the consumer when it gets this response.
            response.has_more = True
            return
        is_prefetch = isinstance(take, Prefetch)
        if isinstance(take, NamedPull):
            is_prefetch, workers = take.is_prefetch, self._delivery.workers
            if take.worker and workers.touch(live, take.worker.encode(), "") != take.consumer:
                workers.add_consumer(live, take.worker.encode(), "", take.consumer)
        options = PullOptions(
            consumer=take.consumer,
            form=take.form,
            messages_max=take.messages_max,
            bytes_max=take.bytes_max,
            lease_ns=take.lease_ns,
            is_prefetch=is_prefetch,
            is_sqs_receive=isinstance(take, Receive),
        )
        try:
            # Respond early during a slow disk read, so that the owner can try other shards.
            async with asyncio.timeout(SHARD_READ_WAIT_S):
                batch = await live.pull(options, 0, is_shard=True)
        except TimeoutError:
            # The read may have just ended, and `is_exhausted` does not account for its result.
            response.has_more = True
            return
        response.has_more = not live.is_exhausted
        if batch is not None:
            response.data, response.messages, response.gaps, _ = batch
            if live.config.ack == "none":
                await self.await_commit(live.write_soon())

    async def _handle_acks(
        self, live: LiveSubscription, address: Address, request: Acknowledge, response: Response
    ) -> None:
        accepts_late, followed = isinstance(request, AcknowledgeLate), 0
        if isinstance(request, AcknowledgeAsFollower):
            accepts_late, followed = request.accepts_late, int.from_bytes(address.slots, "little")
        reason = REPEATED_PULL if request.is_repeated_pull else request.reason
        acks = AckRequest.decode(
            request.verb, request.ack_ids, request.seconds, reason, accepts_late
        )
        response.outcome, written, has_freed = self._delivery.acks.apply_local(live, acks)
        # Dead letters may be stored during the commit, which unblocks messages too.
        response.has_more = has_freed or bool(live.native.dead(1))
        response.unconfirmed = await self.await_commit(written, followed)

    async def await_commit(
        self, written: asyncio.Future[None] | None, followed: Slots = 0
    ) -> list[LeaderEnd]:
        """Wait until changes so far are committed. Raises Timeout if the outcome is unknown.

        For changes in slots ``followed`` by the owner, it may return ends to confirm instead.
        """
        try:
            if written is not None:
                await asyncio.shield(written)
            if followed:
                return await self.follower_commits.sync_as_leader(followed)
            await self._broker.wait_durable()
        except SprawlError as error:
            raise Timeout(error.detail, code="leader_lost") from error
        return []

    def _fill_delivery_status(
        self, live: LiveSubscription, response: Response, *, wants_in_flight: bool
    ) -> None:
        """Fill in the status fields that every response carries."""
        due_ns = live.native.due_ns
        if live.native.dead(1):
            # Storing the dead letters will unblock later messages with the same keys.
            due_ns = min(due_ns, self._now_ns() + _DEAD_LETTER_POLL_NS)
            attempt = self._delivery.scheduler.dead_letter_attempt(live)
            response.is_storing_dead_letters = attempt is not None
        response.due_in_ns = None if due_ns == NEVER_NS else max(0, due_ns - self._now_ns())
        response.in_flight = sorted(live.native.in_flight_by_consumer()) if wants_in_flight else []
        response.stalled = sorted(live.stalled_consumers)
        live.stalled_consumers.clear()

    async def _await_shard(self, address: Address) -> LiveSubscription:
        """Return the addressed subscription once it serves the requested revision and slots.

        Raises Unavailable after a short wait, or at once if this node does not lead those slots.
        """
        slots = int.from_bytes(address.slots, "little")
        deadline_s = asyncio.get_running_loop().time() + OFFSET_WAIT_S
        while True:
            live = self._delivery.table.find(address.number)
            if (
                live
                and live.revision == address.revision > 0
                and live.scope
                and not slots & ~live.scope
            ):
                return live
            # Commits caused by a local fsync trigger no notification.
            self._apply_commits()
            listed = self.lifecycle.config_to_serve(address.number)
            is_due = listed is not None and listed.revision == address.revision
            if is_due and not slots & ~self._delivery.table.served:
                self.lifecycle.request_load(address.number)
            left_s = deadline_s - asyncio.get_running_loop().time()
            # Fail fast if another node leads the slots; the owner will retry.
            if left_s <= 0 or slots & ~self._leaders.led().get(self.node_id, 0):
                raise not_leader_error()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, OFFSET_WAIT_S / 50)):
                    await self.lifecycle.wait_for_change()
