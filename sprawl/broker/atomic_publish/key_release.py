"""Release the idempotency key of an HTTP transaction whose messages have all been cancelled."""

from collections import Counter

from msgspec import msgpack

from sprawl._native import Engine, slot_of, topic_id_parse
from sprawl.broker.atomic_publish.request import TransactionRequest
from sprawl.broker.messages.lookup import topic_name
from sprawl.broker.operations.requests.idempotency_keys import CheckCancelled
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.receipts import RequestReceipts
from sprawl.errors import Timeout, Unavailable
from sprawl.util.decoding import prepared


async def is_key_released(
    engine: Engine, router: OperationRouter, request: TransactionRequest, receipts: bytes
) -> bool:
    """Return whether ``request`` may use its key again, given the key's encoded receipts.

    A resend may not, because it would revive the cancelled messages. Raises Timeout
    if the leader of one of their partitions does not respond.
    """
    stored = msgpack.decode(receipts, type=prepared(RequestReceipts))
    if request.is_resend_of(stored):
        return False
    # This node may store no metadata.
    names = {topic_id_parse(one.topic_id): name for name, one in request.topics.items()}
    for number, count in Counter(stored.batch_numbers).items():
        batch = stored.batches[number]
        if (topic := names.get(batch.topic_id) or topic_name(engine, batch.topic_id)) is None:
            return False
        slot, partition = slot_of(topic, batch.partition), (batch.topic_id, batch.partition)
        try:
            if not await router.run(CheckCancelled(slot, partition, batch.base_offset, count)):
                return False
        except Unavailable as error:
            # Its outcome, "nothing was stored", would be wrong for a retry.
            detail = (
                "this idempotency key has a committed transaction, which may have been cancelled"
            )
            raise Timeout(f"{detail}; retry: {error.detail}", code="leader_lost") from error
    return True
