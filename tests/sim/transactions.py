"""Runs a simulated node's real transaction coordinator and participant on the virtual clock.

This module replaces only the routing of operations, the Produce handler and the group commit.
"""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import orjson

from sprawl._native import encode_batch, topic_id_text
from sprawl.broker.atomic_publish.appender import TransactionAppender
from sprawl.broker.atomic_publish.request import Message, TransactionRequest
from sprawl.broker.atomic_publish.shared_transaction import SharedTransaction
from sprawl.broker.atomic_publish.writer import TransactionWriter, retry_error
from sprawl.broker.operation_table.execution import execute
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.transactions import (
    AppendTransaction,
    AwaitStableOffsets,
    Participants,
    VerifyParticipants,
)
from sprawl.broker.transactions.served_slots import ServedSlots, not_leader_error
from sprawl.broker.transactions.service import Transactions
from sprawl.clock import SECOND_NS
from sprawl.cluster.control.commands import Barrier
from sprawl.delivery.transactions.records import Producer, TopicPartition
from sprawl.delivery.transactions.state_machine import TransactionRejected
from sprawl.errors import SprawlError, Timeout
from tests.support.fakes.gossip_network import MS

if TYPE_CHECKING:
    from tests.sim.host import Host

Work = Callable[["TransactionNode"], Awaitable[Any]]
"""A request, which runs on the node that it is sent to."""

REQUEST_TIMEOUT_S: Final = 2
# The share of requests that arrive after their timeout, and so after any retry.
_LATE_SHARE: Final = 0.03


class TransactionNode:
    """One process's transaction service. ``nodes`` has those of the running processes."""

    def __init__(self, host: "Host", nodes: "dict[Host, TransactionNode]") -> None:
        delivery = host.delivery
        assert delivery is not None, "transactional ids are loaded with the subscriptions"
        self.host: Final = host
        self._nodes: Final = nodes
        self._loop: Final = delivery.loop
        # This object stands in for the node's view of the cluster, its peers and its router.
        stand_in: Any = self
        self.node_id, self.now_ns = host.name, host.node_ns
        slots = ServedSlots(
            host.engine, stand_in, delivery.all.table.slots, delivery.waits, stand_in
        )
        self.service: Final = Transactions(
            slots, delivery.all.transactions, delivery.groups, stand_in, None, self._spawn
        )
        self._writer: Final = TransactionWriter(slots, stand_in)
        self._appender: Final = TransactionAppender(
            host.engine, stand_in, delivery.waits, self.service.participant
        )
        self._loop.within(self.service.start)

    def _spawn(self, _name: str, work: Any) -> "asyncio.Task[None]":
        task = self._loop.create_task(work)
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        return task

    @property
    def cluster(self) -> SimpleNamespace:
        table = self.host.state.table
        return SimpleNamespace(table=table, first_epoch=1, supports=lambda _: True)

    @property
    def missing_quorum(self) -> str | None:
        return "there is no Raft leader" if self.host.state.leader_id is None else None

    async def confirm_leadership(self, _since_s: float) -> bool:
        confirmed = self._loop.create_future()
        self.host.agree(Barrier(), lambda ok: confirmed.done() or confirmed.set_result(ok))
        return await confirmed is not None

    # --- Requests ---

    def receive(self, work: Work, respond: Callable[[Any], None]) -> None:
        """Run a request after a network delay. ``respond`` gets its result or its error."""

        async def run() -> None:
            try:
                result = await work(self)
            except (SprawlError, TransactionRejected) as error:
                result = error
            respond(result)

        world = self.host.world
        is_late = world.rng.random() < _LATE_SHARE
        delay_ns = world.rng.randrange(3 * REQUEST_TIMEOUT_S * SECOND_NS if is_late else 20 * MS)
        world.at(self.host, delay_ns, lambda: self._spawn("request", run()))

    async def run(self, operation: Any) -> Any:
        """Run an operation on the node that leads its slot, as far as this node knows."""
        host = self.host
        slot = OPERATIONS[type(operation)].route.slot(operation, host.engine)
        leader = host.table and host.table.leader_id(slot)
        if leader == host.name:
            return await self._execute(operation)
        link, peer = host.links.get(leader or ""), host.world.hosts.get(leader or "")
        if link is None or peer not in self._nodes:
            raise not_leader_error(slot)
        response: asyncio.Future[Any] = self._loop.create_future()

        def finish(result: Any) -> None:
            if not response.done():
                response.set_result(result)

        is_last_append = isinstance(operation, AppendTransaction) and host.world.loses_next_append

        def respond(result: Any) -> None:
            if is_last_append or (
                host.links.get(peer.name) is link
                and (peer.name, host.name) not in host.world.blocked
            ):
                host.world.at(host, host.world.rng.randrange(5 * MS), finish, result)

        if (host.name, peer.name) not in host.world.blocked:
            self._nodes[peer].receive(lambda node: node._execute(operation), respond)
        if is_last_append:
            self._nodes[peer]._crash_before_replicating()
        self._loop.call_later(REQUEST_TIMEOUT_S, finish, Timeout("no response", code="leader_lost"))
        if isinstance(result := await response, Exception):
            raise result
        return result

    def _crash_before_replicating(self) -> None:
        """Drop this node's outgoing entries, and restart it after its slots have failed over."""
        world, name = self.host.world, self.host.name
        world.loses_next_append = False
        world.block((name, other) for other in world.names if other != name)
        world.later(0.3, lambda: world.crash(name, has_power=True))
        world.later(6, world.heal)
        world.later(6.1, world.restart, name)

    async def _execute(self, operation: Any) -> Any:
        if isinstance(operation, AwaitStableOffsets):
            return None
        broker = SimpleNamespace(transactions=self.service, transaction_appender=self._appender)
        return await execute(Execution(broker, None), operation)

    async def publish_atomically(
        self, values: dict[str, str], partitions: dict[str, TopicPartition], key: str | None
    ) -> None:
        """Make one attempt of an HTTP transaction, with a value for each topic."""
        fields = [{"topic": name, "partition": 0, "payload": values[name]} for name in values]
        parsed = self.host.engine.parse_transaction(orjson.dumps({"messages": fields}))
        request = TransactionRequest(
            list(map(Message._make, parsed)), 0, key, Caller(None, ""), int
        )
        config = {"dedup_window_s": 600}
        request.set_topics(
            {
                name: SimpleNamespace(topic_id=topic_id_text(one.topic_id), config=config)
                for name, one in partitions.items()
            }
        )

        def give_up(*_: Any, **__: Any) -> None:
            request.fail(retry_error(Timeout("the request was handed back")))

        scheduler = SimpleNamespace(look_up=give_up, retry=give_up, isolate_topics=list)
        await SharedTransaction([request], scheduler, self.service, self, self._writer).run(int)
        await request.result

    async def produce(
        self,
        producer: Producer,
        partition: TopicPartition,
        sequence: int,
        value: str,
        *,
        adds: bool,
    ) -> None:
        """Durably append one record. With ``adds``, the partition joins the transaction."""
        log, slots = self.host.engine.transactions, self.service.slots
        slots.require(partition.slot)
        identity = producer.producer_id, producer.epoch
        guard = log.verification_guard(partition.topic_id, 0, *identity)
        if guard is not None:
            request = VerifyParticipants(producer, Participants((partition,)), adds)
            await self.service.participant.check_with_coordinator(request)
        batch = encode_batch([(None, value.encode(), None, 0)], producer=(*identity, sequence))
        *_, mark = log.append(partition.topic_id, 0, batch, guard, self.now_ns())
        await slots.disk_waits.synced(mark)
