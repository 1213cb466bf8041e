"""The operations on transaction coordinators and participants."""

from functools import partial
from typing import Any, Final

from sprawl.broker.operation_table.row import Audit, Row
from sprawl.broker.operations.requests import transactions as requests
from sprawl.broker.operations.routing import BY_SLOT, Route
from sprawl.delivery.transactions.records import slot_of_producer, slot_of_transaction
from sprawl.features import Feature

_BY_ID: Final = Route(lambda op, _: slot_of_transaction(op.transactional_id))
_BY_PRODUCER: Final = Route(lambda op, _: slot_of_producer(op.producer.producer_id))
_BY_PRODUCER_ID: Final = Route(lambda op, _: slot_of_producer(op.producer_id))
_write: Final = partial(Row[Any], is_write=True)
_shared: Final = partial(_write, feature=Feature.SHARED_TRANSACTIONS)

ROWS: Final[tuple[Row[Any], ...]] = (
    _write(
        requests.AppendTransaction,
        Route(lambda op, _: op.batches[0].target.slot),
        lambda it, op: it.broker.transaction_appender.append(op),
    ),
    Row(
        requests.AwaitStableOffsets,
        Route(lambda op, _: op.offsets[0][0].slot),
        lambda it, op: it.broker.transaction_appender.await_stable_offsets(op),
    ),
    _write(
        requests.WriteMarkers,
        Route(lambda op, _: next(iter(op.leader_epochs))),
        lambda it, op: it.broker.transactions.participant.write_markers(op),
    ),
    _write(
        requests.BeginTransaction, _BY_ID, lambda it, op: it.broker.transactions.serve_begin(op)
    ),
    _write(requests.EndTransaction, _BY_ID, lambda it, op: it.broker.transactions.serve_end(op)),
    _write(
        requests.VerifyParticipants,
        _BY_PRODUCER,
        lambda it, op: it.broker.transactions.serve_verify(op),
    ),
    _write(
        requests.FindOrphans,
        _BY_PRODUCER_ID,
        lambda it, op: it.broker.transactions.serve_find_orphans(op.producer_id, op.participants),
    ),
    _write(
        requests.AbortProducer,
        _BY_PRODUCER,
        lambda it, op: it.broker.transactions.serve_abort_producer(op),
    ),
    _write(
        requests.AbortTransaction,
        _BY_ID,
        lambda it, op: it.broker.transactions.serve_abort(op.transactional_id),
        is_host_only=True,
        audit=Audit("abort_transaction", "POST", "/v1/transactions/{transactional_id}:abort"),
    ),
    Row(
        requests.DescribeTransaction,
        _BY_ID,
        lambda it, op: it.broker.transactions.serve_describe(op.transactional_id),
    ),
    Row(
        requests.ListOpenTransactions, BY_SLOT, lambda it, op: it.broker.transactions.serve_list(op)
    ),
    _shared(
        requests.BeginSharedTransaction,
        _BY_ID,
        lambda it, op: it.broker.transactions.serve_begin_shared(op),
    ),
    _shared(
        requests.ClaimKeys,
        Route(lambda op, _: slot_of_transaction(op.claims[0].key_id)),
        lambda it, op: it.broker.transactions.keys.claim(op),
    ),
    _shared(
        requests.FindReceipts,
        Route(lambda op, _: slot_of_transaction(op.key_id)),
        lambda it, op: it.broker.transactions.keys.find_receipts(op),
    ),
    _shared(
        requests.ReadReceipts,
        _BY_PRODUCER_ID,
        lambda it, op: it.broker.transactions.keys.read_receipts(op),
    ),
)
