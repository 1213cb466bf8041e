"""Encode the response to ``POST /v1/transactions``, for its handler and its fast path."""

import orjson

from sprawl._native import topic_id_text
from sprawl.broker.transactions.receipts import MessageReceipt, TransactionResult


def encode_receipts(result: TransactionResult) -> bytes:
    """Return the response body of a committed transaction."""
    results = list(map(_receipt, result.receipts))
    if result.is_duplicate:
        results = [one | {"duplicate": True} for one in results]
    return orjson.dumps({"results": results}, option=orjson.OPT_APPEND_NEWLINE)


def _receipt(receipt: MessageReceipt) -> dict[str, object]:
    topic, offset, batch = receipt
    return {
        "id": f"{topic_id_text(batch.topic_id)}-{batch.partition}-{offset}",
        "topic": topic,
        "partition": batch.partition,
        "offset": offset,
        "timestamp": batch.timestamp,
        "durability": batch.durability,
    }
