"""Apply acks, nacks, lease extensions and terminations, and schedule their progress writes."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Protocol, cast

from sprawl._native import ForwardedAcks
from sprawl.delivery.rpc.messages import EXTENDING_VERBS, Verb
from sprawl.delivery.subscriptions.ack_forwarding import ELSEWHERE, AckForwarder
from sprawl.delivery.subscriptions.consumer import PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.progress_writer import ProgressWriter
from sprawl.delivery.subscriptions.remote_shards import RemoteShards, remote_shards_of
from sprawl.delivery.subscriptions.scheduler import Scheduler
from sprawl.delivery.subscriptions.table import SubscriptionTable
from sprawl.limits import REASON_LENGTH_MAX
from sprawl.system.clock import SECOND_NS


class AckDelegate(Protocol):
    """Stands in for the owner on another node. Implemented by ``delegate.Delegate``."""

    @property
    def acks(self) -> AckForwarder:
        """Forwards the acks of remote partitions."""

    def record_acks(self, *, has_freed: bool) -> None:
        """Note that acks were applied to the local shard, which may have unblocked messages."""


class AckHandler:
    """Applies acks and nacks locally, and forwards the rest to their partitions' leaders."""

    def __init__(
        self,
        table: SubscriptionTable,
        writer: ProgressWriter,
        scheduler: Scheduler,
        has_disk: bool,
        now_ns: Callable[[], int],
    ) -> None:
        self._table: Final = table
        self._writer: Final = writer
        self._scheduler: Final = scheduler
        self._has_disk: Final = has_disk
        self._now_ns: Final = now_ns

    async def apply(
        self,
        name: str,
        verb: Verb,
        ack_ids: Sequence[str],
        seconds: float | None = None,
        reason: str = "",
    ) -> list[str]:
        """Ack, nack, defer, extend or terminate leased messages of the subscription ``name``.

        ``seconds`` is the redelivery delay or the new lease duration. The last ``reason`` is
        recorded in a message's dead letter. Returns ``ok`` or a rejection reason for each id. The
        change is then in the log; the caller must still wait for it to become durable.
        """
        outcome, written = self.apply_nowait(name, verb, ack_ids, seconds, reason)
        if written is not None:
            await asyncio.shield(written)
        return outcome

    def apply_nowait(
        self,
        name: str,
        verb: Verb,
        ack_ids: Sequence[str],
        seconds: float | None = None,
        reason: str = "",
        *,
        accepts_late: bool = False,
    ) -> tuple[list[str], asyncio.Future[None] | None]:
        """Like ``apply``, but return at once with the results and the pending write, if any.

        The future is shared, so await it through ``asyncio.shield``. Results for remote partitions
        are filled in when it completes, and it may raise Unavailable or Timeout.
        ``accepts_late`` also accepts an expired lease whose message was not delivered again.
        """
        live = self._table.get(name)
        if verb == "start" and not live.config.consumers_settle:
            # Every lease counts as started.
            verb = "extend"
        reason = reason[:REASON_LENGTH_MAX]
        outcome, written = self.apply_local(
            live, verb, ack_ids, seconds, reason, accepts_late=accepts_late
        )
        if live.shards is None or ELSEWHERE not in outcome:
            return outcome, written
        acks = ForwardedAcks(live.native, ack_ids, outcome)
        shards = cast("RemoteShards", live.shards)
        return outcome, shards.acks.forward(
            acks, written, verb, seconds, reason, outcome, accepts_late=accepts_late
        )

    def apply_local(
        self,
        live: LiveSubscription,
        verb: Verb,
        ack_ids: Sequence[str],
        seconds: float | None,
        reason: str,
        *,
        accepts_late: bool = False,
    ) -> tuple[list[str], asyncio.Future[None] | None]:
        """Like ``apply_nowait``, but only for the partitions that this node serves.

        Returns a result per id, ``elsewhere`` for other partitions, and any pending progress write.
        """
        live.touched_ns = self._now_ns()
        live.mark_busy()
        ns = None if seconds is None else int(seconds * SECOND_NS)
        live.expire_leases()
        outcome = live.native.acknowledge(verb, ack_ids, ns, self._now_ns(), accepts_late, reason)
        # Wake consumers even if all ids were rejected, because leases may have expired.
        live.wake_unblocked_consumers()
        if "ok" not in outcome:
            return outcome, None
        if verb != "ack" and verb not in EXTENDING_VERBS:
            self._scheduler.store_dead_letters(live)
        return outcome, self._writer.write_soon(live, with_leases=verb in EXTENDING_VERBS)

    def ack(
        self, live: LiveSubscription, body: bytes, delegate: AckDelegate | None = None
    ) -> tuple[bytes | ForwardedAcks, asyncio.Future[None] | None] | None:
        """Apply a plain ack request body natively. Returns the response body and any pending write.

        If other leaders apply some of the acks, the body is available from the returned object once
        the future completes. Returns None, with nothing acknowledged, if the request needs the
        general path. A node other than the owner passes its ``delegate``.
        """
        now_ns = live.touched_ns = self._now_ns()
        live.mark_busy()
        live.expire_leases()
        acked = live.native.ack(body, now_ns)
        if acked is None:
            return None
        response, has_settled, has_freed = acked
        live.wake_unblocked_consumers(has_freed=has_freed)
        # Retention holds and shards need the write even without a disk tier.
        is_written = self._has_disk or live.config.hold_retention or live.revision
        written = self._writer.write_soon(live) if has_settled and is_written else None
        if delegate is not None:
            delegate.record_acks(has_freed=has_freed)
        if isinstance(response, ForwardedAcks):
            written = (delegate or cast("RemoteShards", live.shards)).acks.forward(
                response, written
            )
        return response, written

    def auto_ack_sent(self, live: LiveSubscription, options: PullOptions) -> None:
        """Acknowledge a consumer's messages after sending them, if the ack mode is ``auto``."""
        if live.config.ack == "auto":
            self.settle_sent(live, options.consumer)
            if (shards := remote_shards_of(live)) is not None:
                shards.auto_ack_sent(options.consumer)

    def settle_sent(self, live: LiveSubscription, consumer: int) -> None:
        """Acknowledge all of a consumer's messages in the local partitions."""
        live.native.ack_all(consumer)
        live.wake_unblocked_consumers()
        self._writer.write_soon(live)
