"""Binary batches are rejected before they are verified while the disk is behind."""

import pytest

from sprawl._native import encode_batch
from tests.support.storage.local import NOW, new_engine

BATCH = encode_batch([(None, bytes(100_000), None, 0)])


def post(engine, body):
    head = (
        b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: localhost\r\n"
        b"Content-Type: application/x-sprawl-batch\r\nContent-Length: %d\r\n\r\n" % len(body)
    )
    return engine.connection(1, True).receive(head + body, NOW)


def test_a_batch_is_rejected_unverified_until_the_disk_catches_up():
    engine = new_engine(0)
    engine.topics.put("t", {"durability": "memory"})
    corrupt = BATCH[:-1] + b"\1"
    assert b"bad_checksum" in post(engine, corrupt)
    responses = [post(engine, BATCH) for _ in range(21)]
    assert [b"disk_behind" in response for response in responses] == [False] * 20 + [True]
    assert b"disk_behind" in post(engine, corrupt)
    # Each of several batches still gets its own result.
    assert post(engine, BATCH * 2).count(b'"code":"disk_behind"') == 2
    engine.end_tick(NOW)
    _, _, end_lsn, mark = engine.take_commit(1 << 30)
    engine.synced(end_lsn, mark)
    assert post(engine, BATCH).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    ("headers", "producer"), [(None, (7, 0, 0)), ([(b"\2", b"idempotency key")], None)]
)
def test_a_retry_gets_its_receipt_while_the_disk_is_behind(headers, producer):
    engine = new_engine(0)
    engine.topics.put("t", {"durability": "memory"})
    retried = encode_batch([(None, bytes(100_000), headers, 0)], producer=producer)
    post(engine, retried)
    assert b"disk_behind" in [post(engine, BATCH) for _ in range(21)][-1]
    assert b'"duplicate":true' in post(engine, retried)
