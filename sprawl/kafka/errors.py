"""Kafka error codes, and their mapping from Sprawl's errors."""

from typing import Final

from kio.schema.errors import ErrorCode

from sprawl.errors import SprawlError

__all__ = ["ErrorCode", "ProtocolError", "TooManyItems", "error_code"]

_BY_CODE: Final = {
    "topic_not_found": ErrorCode.unknown_topic_or_partition,
    "invalid_topic": ErrorCode.invalid_topic_exception,
}
_BY_STATUS: Final = {
    400: ErrorCode.invalid_request,
    403: ErrorCode.topic_authorization_failed,
    413: ErrorCode.message_too_large,
    429: ErrorCode.policy_violation,
    503: ErrorCode.leader_not_available,
    504: ErrorCode.request_timed_out,
    507: ErrorCode.kafka_storage_error,
}


class ProtocolError(Exception):
    """A request that cannot have a response. Its connection is closed."""


class TooManyItems(ProtocolError):
    """A request exceeds ``KAFKA_REQUEST_ITEMS_MAX``."""


def error_code(error: SprawlError) -> ErrorCode:
    """Return the Kafka code for an error of an operation on a topic."""
    return _BY_CODE.get(error.code) or _BY_STATUS.get(error.status, ErrorCode.unknown_server_error)
