"""Bank transfers in a simulated cluster: transactions that debit one topic and credit another.

Producers follow Kafka's protocol in both transaction versions, and time out, retry and abandon
transactions. Others send HTTP transactions. Every replica is read all the time. The invariants are:

- A record is read only if its producer has requested a commit that was not definitely rejected.
- All replicas show the same records at the same offsets.
- After healing, a transfer is complete or absent, each acknowledged one is complete, and the
  balances add up to zero.
"""

from collections import Counter
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Literal

import orjson

from sprawl._native import slot_of
from sprawl.broker.atomic_publish import shared_transaction
from sprawl.broker.atomic_publish.request import _key_id
from sprawl.broker.operations.requests.transactions import Participants
from sprawl.broker.transactions import coordinator, service
from sprawl.clock import SECOND_NS
from sprawl.delivery.transactions.records import (
    SHARED_ID_PREFIX,
    Producer,
    TopicPartition,
    slot_of_transaction,
)
from sprawl.delivery.transactions.state_machine import TransactionRejected
from sprawl.errors import SprawlError
from tests.sim import slots
from tests.sim.consumers import DRAINED_S, Consumers
from tests.sim.transactions import REQUEST_TIMEOUT_S, TransactionNode, Work

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.world import World

ACCOUNTS_COUNT: Final = 3
PRODUCERS_COUNT: Final = 4
TRANSFERS_S: Final = 26
_READ_INTERVAL_S: Final = 0.1
_PAGE_BATCHES: Final = 8
_NO_RESPONSE: Final = object()

_Steps = Generator[float | tuple[int, Work], Any, Any]
"""A client, which yields a pause in seconds, or a slot and a request for its leader."""


class _Rejected(Exception):
    """A request failed definitely, so its producer must start over."""


@dataclass(slots=True, eq=False)
class Transfer:
    """A transfer, what its producer knows about it, and the accounts in which it was read."""

    amounts: dict[str, int]
    state: Literal["open", "committing", "committed", "aborted"] = "open"
    read_in: set[str] = field(default_factory=set)


class Bank(Consumers):
    """Replaces the subscriptions of a run. Its topics and ids avoid the slots of ``topics``."""

    def __init__(self, world: "World", topics: dict[str, int]) -> None:
        super().__init__(world, topics)
        self.can_shard = True
        names = slots.topics(len(topics) + ACCOUNTS_COUNT + PRODUCERS_COUNT)[len(topics) :]
        self._accounts: Final = {name: slot_of(name, 0) for name in names[:ACCOUNTS_COUNT]}
        self._transactional_ids: Final = names[ACCOUNTS_COUNT:]
        self._partitions: Final[dict[str, TopicPartition]] = {}
        self._nodes: Final[dict[Host, TransactionNode]] = {}
        self._positions: Final[dict[tuple[Host, str], int]] = {}
        self._records: Final[dict[tuple[str, int], str]] = {}
        self.transfers: Final[list[Transfer]] = []
        self._end_ns: Final = world.now_ns + TRANSFERS_S * SECOND_NS
        self._running_count = 0
        self.http_commits_count = 0
        coordinator.secrets = SimpleNamespace(randbits=world.rng.getrandbits)  # type: ignore[attr-defined,assignment]
        shared_transaction.secrets = SimpleNamespace(token_hex=self._new_shared_id)
        service.time = SimpleNamespace(monotonic=lambda: world.now_ns / SECOND_NS)

    def _new_shared_id(self, _size: int) -> str:
        return self._name_in_simulated_slot(lambda name: SHARED_ID_PREFIX + name)

    def _name_in_simulated_slot(self, id_of: Callable[[str], str]) -> str:
        while slot_of_transaction(id_of(name := self._rng.randbytes(12).hex())) >= slots.COUNT:
            pass
        return name

    def some_slots(self) -> list[int]:
        coordinators = map(slot_of_transaction, self._transactional_ids)
        return self._rng.sample([*self._accounts.values(), *coordinators], 4)

    def begin(self) -> None:
        self._read_all()
        self._start(self._open_accounts())

    # --- Producers ---

    def _start(self, client: _Steps) -> None:
        self._running_count += 1
        self._resume(client, None)

    def _resume(self, client: _Steps, result: Any) -> None:
        world, pending = self._world, [client]

        def respond(response: Any) -> None:
            if pending:
                world.later(self._rng.uniform(0, 0.01), self._resume, pending.pop(), response)

        try:
            step = client.send(result)
        except StopIteration:
            self._running_count -= 1
            return
        if not isinstance(step, tuple):
            world.later(step, respond, None)
            return
        slot, work = step
        table = self._rng.choice(list(world.hosts.values())).table if world.hosts else None
        leader = world.hosts.get((table and table.leader_id(slot)) or "")
        if leader in self._nodes:
            self._nodes[leader].receive(work, respond)
        world.later(REQUEST_TIMEOUT_S if leader in self._nodes else 0, respond, _NO_RESPONSE)

    def _call(self, slot: int, work: Work) -> _Steps:
        """Repeat a request until it succeeds or is definitely rejected."""
        while True:
            result = yield slot, work
            if (
                isinstance(result, TransactionRejected)
                and result.reason != "concurrent_transactions"
            ):
                raise _Rejected
            if isinstance(result, SprawlError) and result.status == 409:
                raise _Rejected
            if result is not _NO_RESPONSE and not isinstance(result, Exception):
                return result
            yield self._rng.uniform(0.05, 0.3)

    def _open_accounts(self) -> _Steps:
        for account, slot in self._accounts.items():

            async def create(
                node: TransactionNode, account: str = account, slot: int = slot
            ) -> int:
                node.service.slots.require(slot)
                engine = node.host.engine
                info = engine.topic_get(account) or (
                    engine.topic_put(account, {}) and engine.topic_get(account)
                )
                assert info
                await node.service.slots.disk_waits.synced(engine.mark())
                return self._world.topic_id(info["topic_id"])

            self._partitions[account] = TopicPartition(
                (yield from self._call(slot, create)), 0, slot
            )
        for number, name in enumerate(self._transactional_ids):
            self._start(self._run_producer(name, bumps_epoch=number % 2 == 0))
        for is_keyed in (False, True):
            self._start(self._run_http_client(is_keyed=is_keyed))

    def _new_transfer(self) -> tuple[int, Transfer]:
        amount, accounts = self._rng.randint(1, 100), self._rng.sample(list(self._accounts), 2)
        self.transfers.append(Transfer(dict(zip(accounts, (-amount, amount), strict=True))))
        return len(self.transfers) - 1, self.transfers[-1]

    def _run_http_client(self, *, is_keyed: bool) -> _Steps:
        while self._world.now_ns < self._end_ns:
            number, transfer = self._new_transfer()
            transfer.state = "committing"
            publish = partial(
                TransactionNode.publish_atomically,
                values={name: f"{number} {change}" for name, change in transfer.amounts.items()},
                partitions=self._partitions,
                key=self._name_in_simulated_slot(partial(_key_id, "")) if is_keyed else None,
            )
            result = yield self._rng.randrange(slots.COUNT), publish
            if result is None:
                transfer.state = "committed"
                self.http_commits_count += 1
            elif isinstance(result, SprawlError) and result.outcome == "none":
                transfer.state = "aborted"
                assert not transfer.read_in, f"transfer {number} was rejected after it was read"
            yield self._rng.uniform(0, 0.6)
        # A late request must not begin after the final checks.
        yield 3 * REQUEST_TIMEOUT_S

    def _run_producer(self, name: str, *, bumps_epoch: bool) -> _Steps:
        timeout_ms = self._rng.choice((1_000, 5_000))
        while self._world.now_ns < self._end_ns:
            try:
                producer, sequences = (
                    (yield from self._initialize(name, timeout_ms)),
                    Counter[Any](),
                )
                while producer is not None and self._world.now_ns < self._end_ns:
                    producer = yield from self._transfer(name, producer, sequences, bumps_epoch)
                    yield self._rng.uniform(0, 0.3)
            except _Rejected:
                pass
            yield self._rng.uniform(0, 1.5)

    def _initialize(self, name: str, timeout_ms: int) -> _Steps:
        producer = None

        async def initialize(node: TransactionNode) -> Producer | None:
            # A late request would fence the producer, which could then not learn its outcome.
            if producer is not None:
                return None
            return await node.service.coordinator.init_producer(name, timeout_ms, None, None)

        producer = yield from self._call(slot_of_transaction(name), initialize)
        return producer

    def _transfer(
        self, name: str, producer: Producer, sequences: Counter[Any], bumps_epoch: bool
    ) -> _Steps:
        """Run one transaction. Return the next producer, or None after abandoning it."""
        rng, slot = self._rng, slot_of_transaction(name)
        number, transfer = self._new_transfer()
        if not bumps_epoch:
            added = Participants(tuple(self._partitions[account] for account in transfer.amounts))
            yield from self._call(
                slot,
                lambda at: at.service.coordinator.add_participants(name, producer, added, None),
            )
        for account, change in transfer.amounts.items():
            partition = self._partitions[account]
            record = producer, partition, sequences[producer, account], f"{number} {change}"
            sequences[producer, account] += 1
            yield from self._call(
                partition.slot,
                lambda at, record=record: at.produce(*record, adds=bumps_epoch),  # type: ignore[misc]
            )
            yield rng.uniform(0, 0.2)
        if rng.random() < 0.05:
            return None
        is_commit, is_answered = rng.random() < 0.7, False

        async def end(node: TransactionNode) -> Producer | None:
            if is_answered and not bumps_epoch:
                # Without a new epoch, a late EndTxn would end the next transaction, as in Kafka.
                return None
            return await node.service.coordinator.end_transaction(
                name, producer, None, is_commit=is_commit, bumps_epoch=bumps_epoch
            )

        transfer.state = "committing" if is_commit else "aborted"
        try:
            following = yield from self._call(slot, end)
        except _Rejected:
            transfer.state = "aborted"
            assert not transfer.read_in, f"transfer {number} was rejected after it was read"
            raise
        finally:
            is_answered = True
        transfer.state = "committed" if is_commit else "aborted"
        return following

    # --- Readers ---

    def _read_all(self) -> None:
        hosts = self._world.hosts.values()
        for host in [host for host in self._nodes if host not in hosts]:
            del self._nodes[host]
        for host in hosts:
            if self._world.now_ns < host.paused_until_ns:
                continue
            if host not in self._nodes:
                self._nodes[host] = TransactionNode(host, self._nodes)
            for account, slot in self._accounts.items():
                if not host.engine.snapshots.absent_slots([slot]) and account in self._partitions:
                    position = self._positions.get((host, account), 0)
                    offsets = self._read(host, account, position)
                    self._positions[host, account] = max(offsets, default=position - 1) + 1
        self._world.later(_READ_INTERVAL_S, self._read_all)

    def _read(self, host: "Host", account: str, start: int) -> dict[int, str]:
        """Read a replica from offset ``start``, check the records, and return them by offset."""
        found: dict[int, str] = {}
        info = host.engine.topic_get(account)
        if info is None or start >= info["partitions"][0]["high_offset"]:
            return found
        query, now_ns = b"read=follower&from=offset:%d" % start, host.node_ns()
        reader = host.engine.reader(account, query, "ndjson", None, now_ns)
        while True:
            for line in (reader.pull(1 << 20, 1_000, now_ns) or b"").splitlines():
                message = orjson.loads(line)
                assert "payload" in message, f"{host.name} reports {message} in {account}"
                found[message["offset"]] = message["payload"]
            if (want := reader.want) is not None:
                reader.feed(host.disk.page(want, _PAGE_BATCHES))
            elif not reader.more:
                break
        for offset, value in found.items():
            transfer = self.transfers[int(value.split()[0])]
            assert transfer.state in ("committing", "committed"), (
                f"{host.name} shows a record of an {transfer.state} transfer at {account}:{offset}"
            )
            assert self._records.setdefault((account, offset), value) == value, "replicas differ"
            transfer.read_in.add(account)
        return found

    # --- The end of a run ---

    def _unfinished_work(self) -> str:
        if self._running_count:
            return f"{self._running_count} producers are still running"
        for host, node in self._nodes.items():
            for name in node.service.coordinator.table.open_ids:
                if slot_of_transaction(name) in node.service.slots:
                    return f"{host.name} has not completed the transaction of {name}"
            if listed := host.engine.transactions.open_transactions():
                return f"{host.name} has the open transactions {listed}"
        return ""

    def drain(self) -> None:
        """Wait until every transaction has ended, and check the accounts on all replicas."""
        world = self._world
        assert world.play_until(lambda: not self._unfinished_work(), DRAINED_S), (
            self._unfinished_work()
        )
        world.heal_all()
        world.check_stable()
        for number, transfer in enumerate(self.transfers):
            is_due = transfer.state == "committed" or transfer.read_in
            assert not is_due or transfer.read_in == transfer.amounts.keys(), (
                f"the {transfer.state} transfer {number} is only in {sorted(transfer.read_in)}"
            )
        total = 0
        for account, slot in self._accounts.items():
            expected = {at: value for (name, at), value in self._records.items() if name == account}
            assert len(set(expected.values())) == len(expected), f"{account} has a record twice"
            total += sum(int(value.split()[1]) for value in expected.values())
            for host in world.replicas(slot):
                assert self._read(host, account, 0) == expected, (
                    f"{host.name} has lost committed records of {account}"
                )
        assert total == 0, f"the balances add up to {total}"
