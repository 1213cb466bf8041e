"""A restore from the bucket drops a transactional id that has the receipts of lost messages."""

import pytest
from msgspec import msgpack

from sprawl.broker.transactions.receipts import KeyedRequest, RequestReceipts, SharedReceipts
from sprawl.cloud.tools.restore_receipts import without_lost_receipts
from sprawl.delivery.state.records import key_in_slot
from sprawl.delivery.transactions.records import (
    HTTP_ID_PREFIX,
    SHARED_ID_PREFIX,
    Producer,
    TransactionRecord,
)
from sprawl.delivery.transactions.table import encode_record
from sprawl.limits import TOPIC_STATE_BYTES_MAX

# The topic id, partition and base offset of each batch.
BATCHES = [(9, 0, 5), (9, 1, 7)]
# These make a record span two parts.
NUMBERS = [0] * TOPIC_STATE_BYTES_MAX


def records_of(name, receipt):
    record = TransactionRecord(name, Producer(1, 0), 1, 1, "", 1, "PrepareCommit", receipt=receipt)
    return {key_in_slot(1) + key: part for key, part in encode_record(record, 0)}


@pytest.mark.parametrize(
    ("prefix", "receipts"),
    [
        (HTTP_ID_PREFIX, RequestReceipts(b"", BATCHES, NUMBERS)),
        (SHARED_ID_PREFIX, SharedReceipts(BATCHES, [KeyedRequest(b"", b"", NUMBERS)])),
    ],
)
def test_transactional_id_is_dropped_only_if_a_batch_is_lost(prefix, receipts):
    kafka = records_of("kafka", b"")
    records = kafka | records_of(prefix + "0", msgpack.encode(receipts))
    assert without_lost_receipts(records, lambda at, offset: (*at, offset) in BATCHES) == records
    assert without_lost_receipts(records, lambda at, _: at == (9, 0)) == kafka
