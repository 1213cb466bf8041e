"""Run a pull that has a ``Pull-Id`` as a coroutine. The fast path sends repeated ones here."""

import asyncio
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime
from typing import Any, Final, cast

import msgspec

from sprawl.broker.operations.requests.subscriptions import AckCommand
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.pending_pull import PendingPull, PullScheduler
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.broker.subscriptions.pull_ids import PullKey
from sprawl.delivery.rpc.messages import GetLeasedBatch, ReservePullId
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.remote_shards import RemoteShards
from sprawl.errors import SprawlError
from sprawl.system.clock import SECOND_NS


class _Delivered(msgspec.Struct):
    ack_id: str
    lease_until: str


_split_messages: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_leases: Final = msgspec.json.Decoder(list[_Delivered]).decode


class IdempotentPulls:
    """Makes the repeat of a pull return the leases of the first, or take over its wait."""

    def __init__(
        self,
        pulls: Pulls,
        acks: Acks,
        spawn: Callable[[str, Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._pulls: Final = pulls
        self._acks: Final = acks
        self._spawn: Final = spawn

    async def pull(
        self,
        live: LiveSubscription,
        options: PullOptions,
        wait_s: float,
        key: PullKey,
        *,
        has_acked: bool,
    ) -> PulledBatch | None:
        """Like ``Pulls.pull``, for a subscription with explicit acks. The leases are durable.

        Raises Timeout if it is unknown whether they are.
        """
        ids, renewed = self._pulls.ids, None
        # Each wait lets another repeat start or finish.
        while True:
            if (running := ids.running.get(key)) is not None:
                await running.hand_over()
                continue
            leased = ids.find(key)
            if leased is None or leased is renewed or leased.topics != live.config.topics:
                break
            batch: PulledBatch | None = leased.batch
            if leased.node_id is not None:
                batch = await cast("RemoteShards", live.shards).leased_batch(
                    leased.node_id, key.credential, key.pull_id
                )
            if batch is not None and (batch := await self._renew(live, options, batch)) is not None:
                return batch
            renewed = leased
        scheduler = PullScheduler(self._pulls, asyncio.get_running_loop(), self._spawn)
        pull = _AwaitedPull(scheduler, live, options, wait_s, key)
        pull.start(has_acked=has_acked)
        try:
            return await pull.result
        except asyncio.CancelledError:
            pull.cancel()
            raise

    def reserve(self, live: LiveSubscription, query: ReservePullId) -> bool:
        """Record that another node serves a pull. Return False if the pull is a repeat."""
        ids, key = self._pulls.ids, PullKey(query.credential, query.number, query.pull_id)
        if key in ids:
            return False
        ids.add(key, PulledBatch(b"", 0), live.config.topics, query.consumer, query.node_id)
        return True

    async def hand_over(self, query: GetLeasedBatch) -> PulledBatch:
        """End a direct pull on this node for its repeat, and return its batch, which may be empty."""
        ids, key = self._pulls.ids, PullKey(query.credential, query.number, query.pull_id)
        if (running := ids.running.get(key)) is not None:
            await running.hand_over()
        leased = ids.find(key)
        return PulledBatch(b"", 0) if leased is None else leased.batch._replace(shards=())

    async def _renew(
        self, live: LiveSubscription, options: PullOptions, batch: PulledBatch
    ) -> PulledBatch | None:
        """Restart the leases of a batch, and return the messages whose leases are still valid."""
        array = b"[%b]" % batch.data
        leases = _decode_leases(array)
        until = datetime.fromtimestamp((live.now_ns() + options.lease_ns) / SECOND_NS, UTC)
        renewed = _lease_field(until.isoformat(timespec="milliseconds").replace("+00:00", "Z"))
        ack_ids, lease_s = [lease.ack_id for lease in leases], options.lease_ns / SECOND_NS
        # Taking back an expired lease is a delivery, which a pause forbids.
        extend = AckCommand("extend", ack_ids, lease_s, accepts_late=not live.is_paused)
        results = await self._acks.execute(live.name, extend)
        valid = [
            bytes(message).replace(_lease_field(lease.lease_until), renewed)
            for message, lease, result in zip(_split_messages(array), leases, results, strict=True)
            if result == "ok"
        ]
        return PulledBatch(b",".join(valid), len(valid), batch.gaps) if valid else None


def _lease_field(until: str) -> bytes:
    return b'"lease_until":"%b"' % until.encode()


class _AwaitedPull(PendingPull):
    """A pending pull that completes a future."""

    __slots__ = ("result",)

    def __init__(
        self,
        scheduler: PullScheduler,
        live: LiveSubscription,
        options: PullOptions,
        wait_s: float,
        key: PullKey,
    ) -> None:
        self.result: Final[asyncio.Future[PulledBatch | None]] = scheduler.loop.create_future()
        super().__init__(scheduler, live, options, wait_s, self, key)

    @property
    def is_closing(self) -> bool:
        """Whether the request has been cancelled or has its result."""
        return self.result.done()

    def send(self, batch: PulledBatch | None) -> None:
        if not self.result.done():
            self.result.set_result(batch)

    def send_error(self, error: SprawlError) -> None:
        if not self.result.done():
            self.result.set_exception(error)
