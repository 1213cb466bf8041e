"""The operations on transaction coordinators and participants."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from sprawl.broker.operation_table.row import Audit, Execution, Row
from sprawl.broker.operations.requests import transactions as requests
from sprawl.broker.operations.routing import BY_SLOT, Route
from sprawl.broker.transactions.service import Transactions
from sprawl.delivery.transactions.records import slot_of_producer, slot_of_transaction

_BY_ID: Final = Route(lambda op, _: slot_of_transaction(op.transactional_id))
_BY_PRODUCER: Final = Route(lambda op, _: slot_of_producer(op.producer.producer_id))
_BY_PRODUCER_ID: Final = Route(lambda op, _: slot_of_producer(op.producer_id))
_write: Final = partial(Row[Any], is_write=True)


def _serve(method: Callable[[Transactions, Any], object]) -> Callable[[Execution, Any], object]:
    return lambda it, op: method(it.broker.producers.transactions, op)


ROWS: Final[tuple[Row[Any], ...]] = (
    _write(
        requests.AppendTransaction,
        Route(lambda op, _: op.batches[0].target.slot),
        lambda it, op: it.broker.producers.transaction_appender.append(op),
    ),
    Row(
        requests.AwaitStableOffsets,
        Route(lambda op, _: op.offsets[0][0].slot),
        lambda it, op: it.broker.producers.transaction_appender.await_stable_offsets(op),
    ),
    _write(
        requests.WriteMarkers,
        Route(lambda op, _: next(iter(op.leader_epochs))),
        lambda it, op: it.broker.producers.transactions.participant.write_markers(op),
    ),
    _write(requests.EndTransaction, _BY_ID, _serve(Transactions.serve_end)),
    _write(requests.VerifyParticipants, _BY_PRODUCER, _serve(Transactions.serve_verify)),
    _write(requests.FindOrphans, _BY_PRODUCER_ID, _serve(Transactions.serve_find_orphans)),
    _write(requests.AbortProducer, _BY_PRODUCER, _serve(Transactions.serve_abort_producer)),
    _write(
        requests.AbortTransaction,
        _BY_ID,
        _serve(Transactions.serve_abort),
        is_host_only=True,
        audit=Audit("abort_transaction", "POST", "/v1/transactions/{transactional_id}:abort"),
    ),
    Row(requests.DescribeTransaction, _BY_ID, _serve(Transactions.serve_describe)),
    Row(requests.ListOpenTransactions, BY_SLOT, _serve(Transactions.serve_list)),
    _write(requests.BeginSharedTransaction, _BY_ID, _serve(Transactions.serve_begin_shared)),
    _write(
        requests.ReserveKeys,
        Route(lambda op, _: slot_of_transaction(op.reservations[0].key_id)),
        lambda it, op: it.broker.producers.transactions.keys.reserve(op),
    ),
    _write(
        requests.FindReceipts,
        Route(lambda op, _: slot_of_transaction(op.key_id)),
        lambda it, op: it.broker.producers.transactions.keys.find_receipts(op),
    ),
    _write(
        requests.ReadReceipts,
        _BY_PRODUCER_ID,
        lambda it, op: it.broker.producers.transactions.keys.read_receipts(op),
    ),
)
