"""InitProducerId for idempotent producers."""

import secrets

from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode


async def init_producer_id(call: Call) -> Fields:
    """Assign a random producer id, which needs no coordination between nodes or restarts."""
    request = call.request
    producer = getattr(request, "producer_id", -1), getattr(request, "producer_epoch", -1)
    if request.transactional_id == "" or producer.count(-1) == 1:
        return {"error_code": ErrorCode.invalid_request, "producer_epoch": -1}
    if request.transactional_id is not None:
        # Every client treats this code as fatal instead of retrying until a timeout.
        return {"error_code": ErrorCode.transactional_id_authorization_failed, "producer_epoch": -1}
    return {"producer_id": secrets.randbits(63), "producer_epoch": 0}
