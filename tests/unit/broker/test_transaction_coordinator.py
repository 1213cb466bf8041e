"""The coordinator and its participants, with commits, leadership and messages under control."""

import asyncio
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec import msgpack

from sprawl._native import slot_of
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.operation_table.execution import execute
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operations.requests.transactions import (
    BatchReceipt,
    BeginSharedTransaction,
    EndTransaction,
    FindReceipts,
    KeyLookup,
    KeyReservation,
    Participants,
    ReadReceipts,
    ReserveKeys,
    VerifyParticipants,
    WriteMarkers,
)
from sprawl.broker.transactions.receipts import KeyedRequest, RequestReceipts, SharedReceipts
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.broker.transactions.service import Transactions
from sprawl.cluster.view import ClusterView
from sprawl.common.native_types import PartitionTransaction
from sprawl.delivery.groups.offsets import Commit
from sprawl.delivery.state.records import Records
from sprawl.delivery.transactions.key_index import hash_key
from sprawl.delivery.transactions.records import (
    SHARED_ID_PREFIX,
    Producer,
    TopicPartition,
    slot_of_transaction,
)
from sprawl.delivery.transactions.state_machine import TransactionRejected
from sprawl.delivery.transactions.table import TransactionTable
from sprawl.errors import Conflict, SprawlError, StorageFull, Timeout, Unavailable
from sprawl.limits import SLOTS_COUNT, TRANSACTIONAL_ID_IDLE_S
from sprawl.node.tasks import Tasks
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.group_log import Log
from tests.support.polling import async_until

PARTITION = TopicPartition(1, 0, 0)
ALL_SLOTS = range(SLOTS_COUNT)
OFFSETS = {"t": {0: Commit(5)}}
KEY, WINDOW_S = "$http/k", 600
BATCHES = [BatchReceipt(1, 0, 5, "", {})]
RECEIPTS = msgpack.encode(RequestReceipts(b"fingerprint", BATCHES, [0]))
# The records of an HTTP transaction with ``KEY`` as its id, which 0.6.0 writes for a 0.3.0 peer.
UNSHARED_OPEN = {
    b"y\xce\x9f\xcf\xf9=N\xecv\xe7\x08\xd8\x07jI\x9d\x00": b"\xdc\x00\x10\xa7$http/k\x92\xcf\x0b\x1c\x81sW\x87\xe7\xf8\x00\xcd\xea`\xcd\x03\xe8\xa0\x01\xa7Ongoing\x01\x91\x93\x01\x00\x00\x90\xc0\xc0\xc4\x00\x01\xc0\x90"
}
UNSHARED_COMMITTED = {
    b"y\xce\x9f\xcf\xf9=N\xecv\xe7\x08\xd8\x07jI\x9d\x00": b"\xdc\x00\x10\xa7$http/k\x92\xcf\x0b\x1c\x81sW\x87\xe7\xf8\x01\xcd\xea`\xcd\x03\xe8\xa0\x01\xaeCompleteCommit\x01\x90\x90\xc0\x92\xcf\x0b\x1c\x81sW\x87\xe7\xf8\x00\xc4\x08of 0.3.0\x01\xc0\x90"
}


class Node(Log):
    """Stands in for the engine, the listener, the peers and the router of a node."""

    missing_quorum = None

    def __init__(self):
        super().__init__()
        self.transactions, self.markers, self.requests = self, [], []
        self.topics = self.clock = self.replicas = self
        self.held_commits, self.is_deposed, self.time_ns = None, False, 1
        self.before_response = None
        view = SimpleNamespace(
            node_id="n", cluster=ClusterView(members=(), leader_id="n"), now_ns=lambda: self.time_ns
        )
        waits, self.tasks = DiskWaits(), Tasks(pytest.fail)
        waits.attach(self)
        self.table = TransactionTable(Records(self, has_disk=True, now_ns=int))
        self.groups = self.open()
        slots = ServedSlots(self, view, ALL_SLOTS, waits, self)
        self.service = Transactions(slots, self.table, self.groups, self, None, self.tasks.start)
        self.coordinator = self.service.coordinator
        self.marks_count = 0

    def mark(self):
        self.marks_count += 1
        return self.marks_count

    def when_synced(self, _mark, callback, _is_patient):
        if self.held_commits is None:
            asyncio.get_running_loop().call_soon(callback, True)
        else:
            self.held_commits.append(callback)

    @contextmanager
    def holding_commits(self, *, are_durable):
        held = self.held_commits = []
        yield
        self.held_commits = None
        for callback in held:
            callback(are_durable)

    async def confirm_leadership(self, _since_s):
        return not self.is_deposed

    async def run(self, operation):
        self.requests.append(operation)
        execution = Execution(
            SimpleNamespace(producers=SimpleNamespace(transactions=self.service)), None
        )
        result = await execute(execution, operation)
        if (hook := self.before_response) is not None:
            self.before_response = None
            await hook()
        return result

    def write_marker(self, _topic_id, _partition, _id, epoch, _coordinator, is_commit, *_):
        self.markers.append((epoch, is_commit))

    def open_transactions(self):
        return []

    def discarded_transactions(self):
        return []

    def for_segment(self, ids):
        return [(topic_id, "t", []) for topic_id in ids]

    def kept_until(self, _since_ns, until_ns):
        return until_ns

    def schedule_tick(self):
        pass

    def reload(self, records):
        """Lose the slots, and regain them with the given committed records."""
        self.table.unload(ALL_SLOTS)
        self.records = dict(records)
        self.table.load(slot_of_transaction("id"), self.records)

    async def begin(self, timeout_ms=60_000):
        producer = await self.coordinator.init_producer("id", timeout_ms, None, None)
        await self.add(producer)
        return producer

    async def add(self, producer):
        await self.coordinator.add_participants(
            "id", producer, Participants((PARTITION,), ("g",)), None
        )

    def end(self, producer, *, is_commit=True):
        return self.coordinator.end_transaction(
            "id", producer, None, is_commit=is_commit, bumps_epoch=False
        )

    def commit_offsets(self, producer):
        request = VerifyParticipants(producer, Participants(groups=("g",)))
        return self.service.participant.commit_offsets(request, lambda: OFFSETS)

    def begin_shared(self, name):
        name = SHARED_ID_PREFIX + name
        return self.run(BeginSharedTransaction(name, (PARTITION,), "", 60_000, WINDOW_S))

    async def reserve(self, producer, replaces=()):
        request = ReserveKeys(producer.producer_id, "", WINDOW_S, [KeyReservation(KEY, replaces)])
        return not await self.run(request)

    def commit_shared(self, name, producer, key_id=KEY):
        receipts = SharedReceipts(BATCHES, [KeyedRequest(hash_key(key_id), b"fingerprint", [0])])
        request = EndTransaction(SHARED_ID_PREFIX + name, producer, msgpack.encode(receipts))
        return self.service.commit(request)

    def find_receipts(self):
        return self.run(FindReceipts(KEY, ""))

    async def wait_for_state(self, state):
        await async_until(lambda: self.table.by_id["id"].state == state)


@pytest.fixture
async def node():
    node = Node()
    node.service.start()
    yield node
    node.service.stop()
    await node.tasks.stop()


async def settle():
    for _ in range(20):
        await asyncio.sleep(0)


async def test_an_unknown_outcome_is_retriable_and_the_retry_finds_the_decision(node):
    producer = await node.begin()
    with node.holding_commits(are_durable=False):
        attempts = [asyncio.create_task(node.end(producer, is_commit=one)) for one in (True, False)]
        await settle()
        assert not node.markers and not any(one.done() for one in attempts)
    for attempt in attempts:
        with pytest.raises(Timeout):
            await attempt
    await node.end(producer)
    await node.wait_for_state("CompleteCommit")
    assert node.markers == [(0, True)]


async def test_a_decision_that_was_lost_with_the_slot_has_no_effect(node):
    producer = await node.begin()
    committed = dict(node.records)
    with node.holding_commits(are_durable=True):
        attempt = asyncio.create_task(node.end(producer))
        await settle()
        node.reload(committed)
    with pytest.raises(SprawlError) as raised:
        await attempt
    assert raised.value.retryable
    await node.end(producer, is_commit=False)
    await node.wait_for_state("CompleteAbort")
    assert node.markers == [(0, False)]


async def test_a_new_coordinator_repeats_markers_and_an_overtaken_one_is_ignored(node):
    producer = await node.begin()
    await node.end(producer)
    decided = dict(node.records)
    await node.wait_for_state("CompleteCommit")
    node.reload(decided)
    await node.wait_for_state("CompleteCommit")
    assert node.markers == [(0, True)] * 2
    await node.add(producer)
    await node.commit_offsets(producer)
    late = next(one for one in node.requests if isinstance(one, WriteMarkers))
    assert await node.run(late) == []
    assert len(node.markers) == 2 and not node.groups.offsets.of_group("g")


async def test_a_deposed_coordinator_reports_neither_success_nor_a_definite_error(node):
    producer = await node.begin()
    await node.end(producer)
    await node.wait_for_state("CompleteCommit")
    node.is_deposed = True
    for request in (node.end(producer), node.end(Producer(producer.producer_id, 9))):
        with pytest.raises(SprawlError, match="does not serve"):
            await request


async def test_a_deposed_group_leader_does_not_acknowledge_a_marker(node):
    producer = await node.begin()
    node.is_deposed = True
    await node.end(producer)
    await async_until(lambda: len(node.requests) > 1)
    assert node.table.by_id["id"].state == "PrepareCommit"


async def test_offsets_are_rejected_if_the_marker_overtakes_their_verification(node):
    producer = await node.begin()

    async def abort():
        await node.end(producer, is_commit=False)
        await node.wait_for_state("CompleteAbort")

    node.before_response = abort
    with pytest.raises(TransactionRejected):
        await node.commit_offsets(producer)
    assert not node.groups.pending.names


async def test_only_offsets_that_the_coordinator_does_not_know_are_aborted(node):
    producer = await node.begin()
    await node.commit_offsets(producer)
    node.time_ns += 10 * SECOND_NS
    await node.service.orphans.check()
    node.is_deposed = True
    node.reload({})
    await node.service.orphans.check()
    assert list(node.groups.pending.names) == ["g"]
    node.is_deposed = False
    await node.service.orphans.check()
    assert not node.groups.pending.names and not node.groups.offsets.of_group("g")


async def test_a_partition_aborts_only_what_the_coordinator_does_not_know(node):
    producer = await node.coordinator.init_producer("id", 60_000, None, None)
    added = Participants((TopicPartition(1, 0, slot_of("t", 0)),))
    await node.coordinator.add_participants("id", producer, added, None)
    node.open_transactions = lambda: [
        PartitionTransaction(1, "t", 0, producer.producer_id, producer.epoch, 0, 1, -1)
    ]
    node.time_ns += 10 * SECOND_NS
    await node.service.orphans.check()
    node.is_deposed = True
    node.reload({})
    await node.service.orphans.check()
    assert node.markers == []
    node.is_deposed = False
    await node.service.orphans.check()
    assert node.markers == [(producer.epoch, False)]


async def test_an_invalid_record_is_neither_replaced_nor_treated_as_aborted(node):
    producer = await node.begin()
    await node.commit_offsets(producer)
    node.time_ns += 10 * SECOND_NS
    node.reload(dict.fromkeys(node.records, b"\xc1"))
    with pytest.raises(Unavailable, match="is invalid"):
        await node.begin()
    with pytest.raises(Unavailable, match="is invalid"):
        await node.end(producer)
    with pytest.raises(Unavailable, match="is invalid"):
        await node.run(ReadReceipts(producer.producer_id, KEY, ""))
    await node.service.orphans.check()
    assert list(node.groups.pending.names) == ["g"]
    await node.coordinator.delete_invalid("id")
    await node.service.orphans.check()
    assert not node.groups.pending.names


async def test_a_loaded_transaction_times_out_and_its_idle_id_expires(node):
    await node.begin()
    node.time_ns += 61 * SECOND_NS
    node.reload(node.records)
    await node.wait_for_state("CompleteAbort")
    assert node.markers == [(1, False)] and node.coordinator.stats().timed_out_total == 1
    await node.coordinator.delete_expired()
    assert node.records
    node.time_ns += TRANSACTIONAL_ID_IDLE_S * SECOND_NS
    await node.coordinator.delete_expired()
    assert not node.records


async def test_a_stored_unshared_transaction_keeps_its_key_until_it_expires(node):
    node.reload(UNSHARED_COMMITTED)
    shared = await node.begin_shared("a")
    assert not await node.reserve(shared)
    assert (await node.find_receipts()).receipts == b"of 0.3.0"
    node.time_ns += 2 * SECOND_NS
    assert await node.reserve(shared)


async def test_an_unshared_transaction_that_was_left_open_frees_its_key_by_timeout(node):
    node.reload(UNSHARED_OPEN)
    assert not await node.reserve(await node.begin_shared("a"))
    node.time_ns += 61 * SECOND_NS
    node.reload(UNSHARED_OPEN)
    await async_until(lambda: node.table.by_id[KEY].state == "CompleteAbort")
    assert await node.reserve(await node.begin_shared("b"))


async def test_a_reservation_is_replaced_only_after_its_transaction_cannot_commit(
    node, monkeypatch
):
    monkeypatch.setattr("sprawl.broker.transactions.idempotency_keys._DECISION_WAIT_S", 0)
    stalled, retry, late = [await node.begin_shared(name) for name in "abc"]
    assert await node.reserve(stalled)
    assert not await node.reserve(retry)
    found = await node.find_receipts()
    assert found == KeyLookup(None, (stalled.producer_id,))
    with pytest.raises(Conflict):
        await node.commit_shared("a", stalled)
    assert await node.reserve(retry, found.producer_ids)
    assert not await node.reserve(late, found.producer_ids)
    await node.commit_shared("b", retry)
    assert (await node.find_receipts()).receipts == RECEIPTS


async def test_a_key_is_free_if_its_transaction_committed_without_it(node):
    producer = await node.begin_shared("a")
    assert await node.reserve(producer)
    await node.commit_shared("a", producer, key_id="$http/other")
    assert await node.find_receipts() == KeyLookup(None, (producer.producer_id,))


async def test_a_reservation_that_was_lost_with_the_slot_is_not_acknowledged(node):
    producer = await node.begin_shared("a")
    committed = dict(node.records)
    with node.holding_commits(are_durable=True):
        attempt = asyncio.create_task(node.reserve(producer))
        await settle()
        node.reload(committed)
    with pytest.raises(Unavailable):
        await attempt


async def test_a_lost_transaction_is_reported_only_after_a_commit_in_its_slot(node):
    producer = await node.begin_shared("a")
    await node.reserve(producer)
    node.reload({key: value for key, value in node.records.items() if key[:1] != b"y"})
    node.slots.clear()
    assert await node.find_receipts() == KeyLookup(None, (producer.producer_id,))
    assert node.slots == {producer.producer_id % SLOTS_COUNT}


async def test_a_deposed_leader_does_not_report_that_a_key_is_free(node):
    node.is_deposed = True
    for request in (FindReceipts(KEY, ""), ReadReceipts(7, KEY, "")):
        with pytest.raises(SprawlError, match="does not serve"):
            await node.run(request)


async def test_receipts_outlive_their_transactional_id_and_expire_with_the_window(node):
    async def advance(seconds):
        node.time_ns += seconds * SECOND_NS
        await node.coordinator.delete_expired()
        await node.service.keys.delete_expired()
        node.reload(node.records)

    producer = await node.begin_shared("a")
    await node.reserve(producer)
    await node.commit_shared("a", producer)
    await advance(WINDOW_S - 1)
    assert not node.table.by_id
    assert (await node.find_receipts()).receipts == RECEIPTS
    node.time_ns += SECOND_NS
    assert (await node.find_receipts()).receipts is None
    await advance(30)
    assert not node.records
    assert set(node.service.keys.gauges().values()) == {0}


@pytest.mark.parametrize("is_marker_rejected", [False, True])
async def test_a_commit_at_once_is_finished_even_if_the_log_rejects_its_marker(
    node, is_marker_rejected
):
    producer, name = await node.begin_shared("a"), SHARED_ID_PREFIX + "a"
    if is_marker_rejected:
        node.write_marker = Mock(side_effect=StorageFull("the disk is full"))
    request = EndTransaction(name, producer, b"", 1, (PARTITION,))
    assert node.service.try_commit_at_once(request) is not is_marker_rejected
    if is_marker_rejected:
        del node.write_marker
        await node.service.commit(request)
    assert (node.table.by_id[name].state, node.markers) == ("CompleteCommit", [(1, True)])
