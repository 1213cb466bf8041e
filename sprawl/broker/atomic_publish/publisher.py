"""Validate an HTTP transaction on the node that received it, and pass it to the group commit.

Every check that depends only on the request and its topics runs here, so that an invalid request
does not abort a transaction that it would share with others.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from sprawl._native import Engine
from sprawl.broker.atomic_publish.batches import (
    check_partitions,
    check_partitions_count,
    group_by_topic,
    locate_errors,
)
from sprawl.broker.atomic_publish.group_commit import GroupCommit
from sprawl.broker.atomic_publish.key_release import is_key_released
from sprawl.broker.atomic_publish.request import Message, TransactionRequest, failing_on_error
from sprawl.broker.atomic_publish.standalone import StandaloneWriter
from sprawl.broker.atomic_publish.writer import not_committed
from sprawl.broker.leadership_check import confirm_slot_table
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.topics import DescribeTopic, PutTopic, TopicDescription
from sprawl.broker.operations.requests.transactions import FindReceipts
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import offload_if_large
from sprawl.broker.peers import Peers
from sprawl.broker.topics.lookup import describe_topic, reject_deleted_queue
from sprawl.broker.transactions.receipts import TransactionResult
from sprawl.broker.transactions.service import Transactions
from sprawl.delivery.push.endpoint import Spawn
from sprawl.errors import InvalidRequest, NotFound, PreconditionFailed, RateLimited, TooLarge
from sprawl.limits import HTTP_TRANSACTION_BYTES_IN_FLIGHT_MAX
from sprawl.security import rights

_MessagesByTopic = Mapping[str, Sequence[tuple[int, bytes]]]


class AtomicPublisher:
    """Publishes messages to any topics and partitions, all or none."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        peers: Peers | None,
        router: OperationRouter,
        transactions: Transactions,
        *,
        standalone: StandaloneWriter,
        spawn: Spawn,
    ) -> None:
        self._engine: Final = engine
        self._node_view: Final = view
        self._peers: Final = peers
        self._router: Final = router
        self._group_commit: Final = GroupCommit(view, router, transactions, standalone, spawn)
        self._spawn: Final = spawn
        self._bytes_in_flight = 0
        # The topics that were looked up in this event loop iteration.
        self._topic_cache: Final[dict[str, TopicDescription]] = {}

    def submit(
        self, body: bytes, idempotency_key: str | None, caller: Caller, prefer: str
    ) -> asyncio.Future[TransactionResult]:
        """Publish the messages of a JSON body. Errors are those of a publish, with a location.

        If the call itself raises, it has had no effect. Cancelling the result does not interrupt
        the transaction, which would block readers.
        """
        self._require_memory(len(body))
        return self._start(self._parse(body), len(body), idempotency_key, caller, prefer)

    async def publish(
        self, body: bytes, idempotency_key: str | None, caller: Caller, prefer: str
    ) -> TransactionResult:
        """Like ``submit``, but parse a large body on a thread, and wait for the result."""
        with self.reserving_memory(size_bytes := len(body)):
            messages = await offload_if_large(size_bytes, partial(self._parse, body))
        del body
        return await self._start(messages, size_bytes, idempotency_key, caller, prefer)

    def _parse(self, body: bytes) -> list[Message]:
        return list(map(Message._make, self._engine.transactions.parse(body)))

    def _start(
        self,
        messages: list[Message],
        size_bytes: int,
        idempotency_key: str | None,
        caller: Caller,
        prefer: str,
    ) -> asyncio.Future[TransactionResult]:
        by_topic = group_by_topic(messages)
        for name, indexed in by_topic.items():
            if not rights.may_publish(caller.principal, name):
                with locate_errors(indexed[0][0], "topic"):
                    rights.require_publish(caller.principal, name)
        request = TransactionRequest(messages, size_bytes, idempotency_key, caller, self._release)
        if prefer:
            request.apply_preferences(prefer, self._node_view.now_ns())
        self._require_memory(request.memory_bytes)
        is_ready = self._try_prepare(request, by_topic)
        if not is_ready:
            self._spawn("broker.transaction", self._prepare_and_run(request, by_topic))
        self._bytes_in_flight += request.memory_bytes
        if is_ready:
            self._group_commit.add(request)
        return request.result

    @contextmanager
    def reserving_memory(self, size_bytes: int) -> Iterator[None]:
        """Count another request's body with the transactions in progress. Raises RateLimited."""
        self._require_memory(size_bytes)
        self._bytes_in_flight += size_bytes
        try:
            yield
        finally:
            self._release(size_bytes)

    def _require_memory(self, size_bytes: int) -> None:
        if self._bytes_in_flight + size_bytes > HTTP_TRANSACTION_BYTES_IN_FLIGHT_MAX:
            detail = (
                "the transactions in progress would exceed http_transaction_bytes_in_flight_max "
                f"{HTTP_TRANSACTION_BYTES_IN_FLIGHT_MAX}"
            )
            raise RateLimited(detail, retry_after_s=1)

    def _release(self, size_bytes: int) -> None:
        self._bytes_in_flight -= size_bytes

    def _try_prepare(self, request: TransactionRequest, by_topic: _MessagesByTopic) -> bool:
        """Set a request's topics. Return False unless this node has them all and it is valid."""
        try:
            topics = self._check_local_topics(by_topic)
            if len(topics) < len(by_topic):
                return False
            check_partitions(request.messages, topics)
            request.set_topics(topics)
            check_partitions_count(request)
        except InvalidRequest, TooLarge:
            return False
        return True

    async def _prepare_and_run(
        self, request: TransactionRequest, by_topic: _MessagesByTopic
    ) -> None:
        with failing_on_error(request):
            if (receipts := await self._prepare(request, by_topic)) is not None:
                request.replay(receipts)
            else:
                self._group_commit.add(request)

    async def _prepare(
        self, request: TransactionRequest, by_topic: _MessagesByTopic
    ) -> bytes | None:
        """Find or create a request's topics, or else return the receipts of an earlier attempt."""
        table_epoch = self._node_view.cluster.table_epoch
        # A topic may have been changed or deleted since an earlier attempt committed.
        try:
            topics = self._check_local_topics(by_topic)
            for name in by_topic.keys() - topics.keys():
                # This node may lag, or store no metadata.
                with suppress(NotFound):
                    topics[name] = await self._router.run(DescribeTopic(name))
            check_partitions(request.messages, topics)
        except InvalidRequest, TooLarge:
            if (receipts := await self._find_receipts(request)) is None:
                raise
            return receipts
        if missing := [name for name in by_topic if name not in topics]:
            if (receipts := await self._find_receipts(request)) is not None:
                return receipts
            caller = Caller(request.principal, request.address)
            for name in missing:
                with not_committed(), locate_errors(by_topic[name][0][0], "topic"):
                    rights.require_auto_create(request.principal, name)
                    topics[name] = await self.create_topic(caller, name, table_epoch)
        request.set_topics(topics)
        check_partitions_count(request)
        return None

    async def _find_receipts(self, request: TransactionRequest) -> bytes | None:
        """Return the receipts of an earlier attempt that commits. One that stays open is aborted."""
        if not request.key_id:
            return None
        found = (await self._router.run(FindReceipts(request.key_id, request.owner))).receipts
        if found is not None and await is_key_released(self._engine, self._router, request, found):
            return None
        return found

    def _check_local_topics(self, by_topic: _MessagesByTopic) -> dict[str, TopicDescription]:
        """Apply the rules of the topics that this node knows to their messages, and describe them."""
        topics, now_ns = {}, self._node_view.now_ns()
        for name, indexed in by_topic.items():
            self._engine.transactions.check_messages(name, indexed, now_ns)
            if (topic := self._topic_cache.get(name) or self._describe_local(name)) is not None:
                topics[name] = topic
        return topics

    def _describe_local(self, name: str) -> TopicDescription | None:
        if (known := self._engine.topics.get(name)) is None:
            return None
        if not self._topic_cache:
            asyncio.get_running_loop().call_soon(self._topic_cache.clear)
        topic = self._topic_cache[name] = describe_topic(known, self._node_view.cluster)
        return topic

    async def create_topic(
        self, publisher: Caller, name: str, table_epoch: int
    ) -> TopicDescription:
        """Create a topic as a publish would. It was missing when the slot table had this epoch."""
        if not self._node_view.auto_create_topics:
            # A deposed leader may have reported the topic as missing.
            await confirm_slot_table(self._node_view, self._peers, table_epoch)
            detail = f"topic {name} does not exist and -autoCreateTopics is off; create it first"
            raise NotFound(detail, code="topic_not_found")
        reject_deleted_queue(self._engine, name)
        # The publisher needs no manage right, but the audit record names it.
        user = publisher.principal
        caller = None if user is None else Caller(replace(user, admin=True), publisher.address)
        with suppress(PreconditionFailed):
            return await self._router.run(PutTopic(name, {}, "create"), caller)
        return await self._router.run(DescribeTopic(name))
