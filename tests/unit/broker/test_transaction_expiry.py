"""An HTTP transaction does not commit after the TTL of one of its messages."""

import pytest

from sprawl.broker.atomic_publish import shared_transaction
from sprawl.broker.atomic_publish.batches import Layout
from sprawl.broker.operations.requests.transactions import TransactionBatch
from sprawl.delivery.transactions.records import TopicPartition


@pytest.mark.parametrize(
    ("elapsed_s", "expired"), [(0.5, None), (1.9, None), (2, [1]), (9, [1, 2])]
)
def test_the_batches_with_an_expired_message_fail(elapsed_s, expired):
    texts = b'{"ttl_s":null}', b'{"ttl_s":2.0}', b'{"ttl_s":5}', b'{"ttl_s":0}', b"{}"
    batches = [
        TransactionBatch("t", TopicPartition(1, at, 0), [(at, text)])
        for at, text in enumerate(texts)
    ]
    failure = shared_transaction.expiry_failure(Layout(batches, []), elapsed_s)
    assert (failure and failure.batch_numbers) == expired
    assert failure is None or failure.error.retryable
