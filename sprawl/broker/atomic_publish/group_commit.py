"""Let concurrent requests share transactions.

Compatible requests wait in one queue while its previous transaction is in progress, and then form the
next one. A request that arrives at an idle queue starts at the end of the event loop iteration.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from sprawl.broker.atomic_publish.key_release import is_key_released
from sprawl.broker.atomic_publish.request import TransactionRequest, failing_on_error
from sprawl.broker.atomic_publish.shared_transaction import SharedTransaction
from sprawl.broker.atomic_publish.standalone import StandaloneWriter
from sprawl.broker.atomic_publish.writer import TransactionWriter
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.transactions import FindReceipts
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.service import Transactions
from sprawl.delivery.push.endpoint import Spawn
from sprawl.errors import SprawlError, TaskFailed, Unavailable
from sprawl.limits import (
    HTTP_TRANSACTION_PARTITIONS_MAX,
    HTTP_TRANSACTION_TIMEOUT_S,
    MIB,
)

# A group never has more partitions than one request may have. A larger request runs alone.
_GROUP_MESSAGES_MAX: Final = HTTP_TRANSACTION_PARTITIONS_MAX
_GROUP_BYTES_MAX: Final = 1 * MIB
# How long a queue waits for its previous transaction, which may depend on a failed node.
_QUEUE_WAIT_S_MAX: Final = 0.1
# The age up to which a request moves to another transaction instead of failing.
_RETRY_AGE_S_MAX: Final = HTTP_TRANSACTION_TIMEOUT_S / 2
# How long the requests for a topic that caused an abort have queues of their own.
_ISOLATION_S: Final = 2.0


class _QueueKey(NamedTuple):
    """The properties that the requests of one transaction have in common."""

    owner: str
    window_s: int
    address: str
    isolated_topics: frozenset[str]


class _Queue:
    """The requests that will form the next transaction."""

    def __init__(self) -> None:
        self.requests: list[TransactionRequest] = []
        self.messages_count = 0
        self.size_bytes = 0

    def has_room(self, request: TransactionRequest) -> bool:
        return not self.requests or (
            self.messages_count + len(request.messages) <= _GROUP_MESSAGES_MAX
            and self.size_bytes + request.size_bytes <= _GROUP_BYTES_MAX
        )

    def add(self, request: TransactionRequest) -> None:
        self.requests.append(request)
        self.messages_count += len(request.messages)
        self.size_bytes += request.size_bytes

    def take(self) -> list[TransactionRequest]:
        requests, self.requests = self.requests, []
        self.messages_count = self.size_bytes = 0
        return requests


class GroupCommit:
    """Runs valid requests until each has a result."""

    def __init__(
        self,
        view: NodeView,
        router: OperationRouter,
        transactions: Transactions,
        standalone: StandaloneWriter,
        spawn: Spawn,
    ) -> None:
        self._node_view: Final = view
        self._router: Final = router
        self._transactions: Final = transactions
        self._writer: Final = TransactionWriter(transactions.slots, router)
        self._standalone: Final = standalone
        self._spawn: Final = spawn
        # A queue exists while its next transaction is scheduled, or waits for the previous one.
        self._queues: Final[dict[_QueueKey, _Queue]] = {}
        self._isolated_until_s: Final[dict[str, float]] = {}

    def add(self, request: TransactionRequest) -> None:
        """Queue a request whose topics are set."""
        # A leader charges a whole batch to one address.
        address = request.address if self._node_view.settings.publish_rate_per_address else ""
        key = _QueueKey(request.owner, request.window_s, address, self._isolated_topics(request))
        if (queue := self._queues.get(key)) is None:
            queue = self._queues[key] = _Queue()
            asyncio.get_running_loop().call_soon(self._start_next, key)
        if not queue.has_room(request):
            self._start(queue.take())
        queue.add(request)

    def look_up(self, request: TransactionRequest, error: SprawlError | None = None) -> None:
        """Replay the key's receipts. If it has none, fail with ``error``, or else queue it again."""
        self._run_task([request], self._look_up(request, error))

    def retry(self, request: TransactionRequest, error: SprawlError, *, is_alone: bool) -> None:
        """Run the request in another transaction, or fail it with ``error`` if it is too old."""
        if time.monotonic() - request.received_s > _RETRY_AGE_S_MAX:
            request.fail(error)
        elif is_alone:
            self._start([request])
        else:
            self.add(request)

    def isolate_topics(self, topics: Iterable[str]) -> None:
        """Keep the requests for these topics apart from other requests for a short time."""
        until_s = time.monotonic() + _ISOLATION_S
        for name in topics:
            # The dict stays in the order of expiry.
            self._isolated_until_s.pop(name, None)
            self._isolated_until_s[name] = until_s

    def _isolated_topics(self, request: TransactionRequest) -> frozenset[str]:
        until_s = self._isolated_until_s
        while until_s and until_s[oldest := next(iter(until_s))] < time.monotonic():
            del until_s[oldest]
        return frozenset(until_s.keys() & request.topics if until_s else ())

    def _start_next(self, key: _QueueKey) -> None:
        """Start a transaction for a queue's requests, and repeat that when it ends or is slow."""
        requests = self._queues[key].take()
        if not requests:
            del self._queues[key]
            return

        def proceed() -> None:
            timer.cancel()
            if not released.done():
                released.set_result(None)

        loop = asyncio.get_running_loop()
        # Its callback runs one iteration later, when the clients that have just got their
        # responses may have sent their next requests.
        released: asyncio.Future[None] = loop.create_future()
        released.add_done_callback(lambda _: self._start_next(key))
        timer = loop.call_later(_QUEUE_WAIT_S_MAX, proceed)
        self._start(requests, proceed)

    def _start(
        self, requests: Sequence[TransactionRequest], on_ended: Callable[[], None] = lambda: None
    ) -> None:
        loop = asyncio.get_running_loop()
        shared = SharedTransaction(
            requests, self, self._transactions, self._router, self._writer, self._standalone
        )
        self._run_task(requests, shared.run(partial(loop.call_soon, on_ended)))

    def _run_task(
        self, requests: Sequence[TransactionRequest], work: Coroutine[Any, Any, None]
    ) -> None:
        try:
            self._spawn("broker.transaction", work)
        except TaskFailed:
            for request in requests:
                request.fail(Unavailable("the node is stopping", code="draining", retry_after_s=1))

    async def _may_reuse(self, request: TransactionRequest, receipts: bytes) -> bool:
        """Return whether a request may run although its key has these receipts."""
        if request.is_resend_only:
            return request.reuses_key(receipts)
        engine = self._transactions.slots.engine
        return await is_key_released(engine, self._router, request, receipts)

    async def _look_up(self, request: TransactionRequest, error: SprawlError | None) -> None:
        with failing_on_error(request):
            found = await self._router.run(FindReceipts(request.key_id, request.owner))
            if found.receipts is not None and not await self._may_reuse(request, found.receipts):
                request.replay(found.receipts)
            elif request.is_resend_only and (found.receipts is not None or error is not None):
                is_first_try = error is None and not request.replaced_reservations
                if (
                    is_first_try
                    and found.producer_ids
                    and request.may_replace(found.receipts or b"")
                ):
                    # Take the key over, so that a resend of this call is recognized too.
                    request.replaced_reservations = found.producer_ids
                else:
                    # The key cannot be reserved, and topics without a window must not reject it.
                    request.window_s = 0
                self.add(request)
            elif error is not None:
                request.fail(error)
            else:
                request.replaced_reservations = found.producer_ids
                detail = "other attempts with this idempotency key are in progress"
                self.retry(request, Unavailable(detail, retry_after_s=1), is_alone=False)
