"""An HTTP transaction does not commit after the TTL of one of its messages."""

from unittest.mock import AsyncMock, Mock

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


async def test_a_transaction_aborts_after_the_ttl_of_a_message(monkeypatch):
    batch = TransactionBatch("t", TopicPartition(1, 0, 0), [(0, b'{"ttl_s":1}')])
    monkeypatch.setattr(shared_transaction, "group_by_partition", lambda *_: Layout([batch], []))
    monkeypatch.setattr(shared_transaction, "time", Mock(monotonic=Mock(side_effect=[0, 2])))
    transactions = Mock(abort=AsyncMock(), slots=())
    shared = shared_transaction.SharedTransaction(
        [Mock(window_s=0)], Mock(), transactions, Mock(), Mock(), Mock()
    )
    shared._begin, shared._commit, shared._hand_back = AsyncMock(), AsyncMock(), Mock()
    shared._append = AsyncMock(return_value=Mock(spec=shared_transaction.Appended))
    await shared._run()
    assert transactions.abort.called and not shared._commit.called
