"""Build the response to a request that has failed as a whole.

Clients retry without end after a disconnect, so a failure gets an error code wherever the response
has a field for one: at the top level, or else in each item that the request names.
"""

import asyncio
import logging
from collections.abc import Iterator
from dataclasses import asdict, is_dataclass
from datetime import UTC, datetime
from typing import Any, Final

from kio.index import load_response_schema

from sprawl.common.native_types import OversizedRequest
from sprawl.errors import SprawlError
from sprawl.kafka.api import Fields
from sprawl.kafka.codec import encode_response, fields_of
from sprawl.kafka.errors import ErrorCode, ProtocolError, error_code
from sprawl.kafka.rejection import Rejected, error_fields

_log: Final = logging.getLogger("sprawl.kafka")

_PRODUCE, _METADATA, _JOIN_GROUP, _SYNC_GROUP, _SASL_AUTHENTICATE = 0, 3, 11, 14, 36
_OVERSIZED_CODES: Final = {
    _JOIN_GROUP: ErrorCode.message_too_large,
    _SYNC_GROUP: ErrorCode.message_too_large,
    _SASL_AUTHENTICATE: ErrorCode.sasl_authentication_failed,
}
# The APIs of the group and transaction coordinators, whose clients retry only coordinator errors.
_COORDINATOR_KEYS: Final = frozenset((*range(8, 17), 22, 24, 25, 26, 28, 42, 47, 65, 66, 68, 69))
# The fields that identify an item, and their names in a request where those differ.
_ID_FIELDS: Final = frozenset(
    {"name", "topic", "topic_name", "topic_id", "partition", "partition_id", "partition_index"}
    | {"group_id", "key", "user", "transactional_id", "producer_id"}
    | {"resource_type", "resource_name"}
)
_REQUEST_NAMES: Final = {"topic_name": "name", "user": "name"}
_UNKNOWN_VALUES: Final[Fields] = {
    **dict.fromkeys(("committed_offset", "low_watermark", "node_id", "port"), -1),
    **dict.fromkeys(("producer_id", "producer_epoch"), -1),
    "transaction_start_time": datetime.fromtimestamp(0, UTC),
}


async def failure_response(request: Any, correlation_id: int, error: Exception) -> bytes:
    """Return the frame that reports a handler's exception. Raises ProtocolError if there is none."""
    key, version = request.__api_key__, request.__version__
    failure = _failure_fields(key, error)

    def encode() -> bytes:
        if (fields := _fail(load_response_schema(key, version), request, failure)) is None:
            raise ProtocolError(failure["error_message"] or failure["error_code"].name)
        return encode_response(key, version, correlation_id, fields)

    return await asyncio.to_thread(encode)


def oversized_response(request: OversizedRequest) -> bytes:
    """Return the frame that rejects an undecoded request. Raises ProtocolError if there is none."""
    key, version, correlation_id, reason = request
    # Produce is advertised from version 0, for which there is no schema.
    if key == _PRODUCE or not _has_error_code(load_response_schema(key, version)):
        raise ProtocolError(reason)
    failure = error_fields(_OVERSIZED_CODES.get(key, ErrorCode.invalid_request), reason)
    return encode_response(key, version, correlation_id, _UNKNOWN_VALUES | failure)


def _failure_fields(key: int, error: Exception) -> Fields:
    if isinstance(error, Rejected):
        return error_fields(error.code, error.message)
    if not isinstance(error, SprawlError):
        _log.error("Kafka request failed", exc_info=error)
        return error_fields(ErrorCode.unknown_server_error, "internal error; see the broker's log")
    if error.retryable and key in _COORDINATOR_KEYS:
        return error_fields(ErrorCode.coordinator_not_available, error.detail)
    return error_fields(error_code(error), error.detail)


def _fail(struct: Any, item: Any, failure: Fields) -> Fields | None:
    """Return the fields of ``struct`` that report the failure of ``item``, or None if none can."""
    names = {field.name for field in fields_of(struct)}
    fields = {name: _id_value(item, name) for name in names & _ID_FIELDS}
    if "entity" in names:
        fields["entity"] = [asdict(one) for one in item.entity]
    # Clients look for the errors of Metadata in its topics.
    is_metadata = getattr(struct, "__api_key__", None) == _METADATA and "topics" in names
    if _has_error_code(struct) and not is_metadata:
        return fields | _UNKNOWN_VALUES | failure | {"partition_error_code": failure["error_code"]}
    array = [field for field in fields_of(struct) if field.is_array][-1]
    results = [found for one in _children(item) if (found := _fail(array.kind, one, failure))]
    return fields | {array.name: results} if results else None


def _has_error_code(struct: Any) -> bool:
    return any(field.kind == "error_code" for field in fields_of(struct))


def _id_value(item: Any, name: str) -> Any:
    return getattr(item, _REQUEST_NAMES.get(name, name), None) if is_dataclass(item) else item


def _children(item: Any) -> Iterator[Any]:
    """Yield the elements of a request's arrays."""
    for field in fields_of(item.__class__):
        for child in (getattr(item, field.name) or ()) if field.is_array else ():
            # AlterReplicaLogDirs groups its topics by directory, but its response does not.
            yield from child.topics if field.name == "dirs" else (child,)
