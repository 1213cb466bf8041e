"""The handlers that list a subscription's unsettled messages and retry the failed ones."""

from base64 import b64encode
from codecs import getincrementaldecoder
from typing import Final, cast, get_args

from starlette.responses import Response

from sprawl.broker.explain.delivery import describe_state
from sprawl.broker.explain.listing import list_messages
from sprawl.broker.messages.lookup import format_message_id, parse_message_id
from sprawl.broker.operations.requests.subscriptions import RetryMessages
from sprawl.client.timestamps import format_timestamp
from sprawl.common.native_types import ListedRecord
from sprawl.delivery.rpc.messages import JobProgress, ListMessages, MessageState
from sprawl.delivery.rpc.states import UnsettledState
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, progress_fields, rfc3339_or_none
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.query import choice, integer
from sprawl.edge.schemas.explain import UnsettledMessage, UnsettledMessagePage
from sprawl.edge.schemas.requests import Nothing
from sprawl.errors import InvalidRequest
from sprawl.limits import MESSAGE_LIST_PAGE_MAX

_LIMIT_DEFAULT: Final = 100


async def page(call: Call) -> Response:
    """Return one page of a subscription's unsettled messages."""
    state = None
    if "state" in call.query:
        state = cast("UnsettledState", choice(call.query, "state", "", get_args(UnsettledState)))
    limit = integer(call.query, "limit", _LIMIT_DEFAULT, 1, MESSAGE_LIST_PAGE_MAX)
    token = call.query.get("page_token")
    if (start := parse_message_id(token) if token else (0, 0, 0)) is None:
        detail = "page_token is invalid; use the next_page_token of the previous page"
        raise InvalidRequest(detail, code="invalid_parameter", location="page_token")
    live = call.broker.delivery.table.get(call.path["name"])
    found = await list_messages(call.broker.disk_waits, live, ListMessages(state, start, limit))
    end = found.next_position
    document: UnsettledMessagePage = {
        "messages": [
            _describe(live, *one)
            for one in zip(found.records, found.previews, found.progress, strict=True)
        ],
        "next_page_token": None if end is None else format_message_id(end),
        "complete": found.is_complete,
    }
    return json_response(document)


async def retry(call: Call) -> Response:
    """Make every message that waits for a retry due now."""
    decode(call.body, Nothing)
    return json_response({"retried": await call.run(RetryMessages(call.path["name"]))})


def _describe(
    live: LiveSubscription,
    record: ListedRecord,
    preview: tuple[bytes, int] | None,
    progress: JobProgress | None,
) -> UnsettledMessage:
    state = record.state
    topic_id, partition, offset = state.position
    blocker = None
    if state.blocker is not None:
        blocker = format_message_id((topic_id, partition, state.blocker))
    status = describe_state(live, MessageState(state.name, blocker=blocker))
    reported = progress_fields(progress)
    message: UnsettledMessage = {
        "id": format_message_id(state.position),
        "topic": record.topic,
        "partition": partition,
        "offset": offset,
        "timestamp": format_timestamp(record.timestamp_ms),
        "key": None,
        "state": cast("UnsettledState", status.state),
        "reason": status.reason,
        "attempts": state.attempts,
        "last_error": state.last_error or None,
        "until": rfc3339_or_none(state.until_ns or None),
        "blocked_by": blocker,
        "leased_at": rfc3339_or_none(state.leased_ns or None),
        "stopping": status.is_stopping,
        "progress": reported["progress"],
        "progress_at": reported["progress_at"],
    }
    if record.key is not None:
        try:
            message["key"] = record.key.decode()
        except UnicodeDecodeError:
            message["key_base64"] = b64encode(record.key).decode()
    if preview is not None:
        start, size = preview
        message["payload_bytes"] = size
        try:
            # A truncated value may end inside a character.
            message["preview"] = getincrementaldecoder("utf-8")().decode(start, len(start) == size)
        except UnicodeDecodeError:
            message["preview_base64"] = b64encode(start).decode()
    return message
