"""The handlers that list a subscription's jobs and retry the failed ones."""

import re
from base64 import b64decode, b64encode
from codecs import getincrementaldecoder
from typing import Final, cast, get_args

from sprawl.broker.explain.delivery import describe_state
from sprawl.broker.explain.listing import list_messages
from sprawl.broker.messages.lookup import Position, format_message_id, parse_message_id
from sprawl.broker.operation_table.job_history import HistoryPosition, list_finished
from sprawl.broker.operations.requests.subscriptions import RetryMessages
from sprawl.broker.subscriptions.access import may_read_history
from sprawl.client.timestamps import format_timestamp
from sprawl.common.features import Feature, require_feature
from sprawl.common.native_types import ListedRecord
from sprawl.delivery.rpc.messages import JobProgress, ListMessages, MessageState
from sprawl.delivery.rpc.states import UnsettledState
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.edge.request import query
from sprawl.edge.request.call import Call
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.endpoint import PAGE, Parameter, integer
from sprawl.edge.request.formats import progress_fields, rfc3339_or_none
from sprawl.edge.schemas.explain import ListedState, Retried, UnsettledMessage, UnsettledMessagePage
from sprawl.edge.schemas.requests import Nothing
from sprawl.edge.v1.job_attempts import FINISHED_STATES, describe_finished
from sprawl.errors import Conflict, InvalidRequest, invalid_parameter
from sprawl.limits import KEY_BYTES_MAX, MESSAGE_LIST_PAGE_MAX
from sprawl.security import rights

_LIMIT_DEFAULT: Final = 100
_HISTORY_TOKEN: Final = re.compile(r"history-([0-9]{1,4})-([0-9]{1,18})")


@endpoint(
    "GET /v1/subscriptions/{name}/messages",
    permission="consume",
    parameters=(
        Parameter("state", ListedState, "The default is all with `key`, else the unsettled ones."),
        Parameter("key", str, "List only the messages with this key."),
        Parameter("key_base64", str, "Like `key`, in base64 or base64url, for a binary key."),
        Parameter("task", str, "List only the jobs of this task."),
        Parameter("limit", integer(1, MESSAGE_LIST_PAGE_MAX), "Maximum number of messages."),
        PAGE[1],
    ),
    errors=("subscription_not_found", "invalid_parameter", "not_available"),
)
async def list_subscription_messages(call: Call, name: str) -> UnsettledMessagePage:
    """List jobs with their state, attempts, last error and due time.

    The unsettled jobs come first, and then the finished ones.
    """
    live, key = call.broker.delivery.table.get(name), _key_of(call)
    if (task := query.task_name(call.query)) is not None:
        require_feature(call.view.cluster, Feature.TASK_NAMES, "the parameter task")
    state = "" if key is None else "all"
    if "state" in call.query:
        state = query.choice(call.query, "state", "", get_args(ListedState))
    limit = query.integer(call.query, "limit", _LIMIT_DEFAULT, 1, MESSAGE_LIST_PAGE_MAX)
    token = call.query.get("page_token", "")
    is_unsettled = state in ("", "all", *get_args(UnsettledState))
    has_history = live.config.history and may_read_history(call.principal, live.name)
    if not (is_unsettled or has_history):
        raise Conflict(
            f"subscription {live.name} has no history of {state} jobs that the caller may read; "
            "turn on its setting history",
            code="subscription_conflict",
        )
    lists_finished = has_history and state in ("all", *FINISHED_STATES.values())
    document: UnsettledMessagePage = {"messages": [], "next_page_token": None, "complete": True}
    start = _HISTORY_TOKEN.fullmatch(token)
    if is_unsettled and start is None:
        wanted = cast("UnsettledState | None", None if state in {"", "all"} else state)
        document = await _list_unsettled(
            call, live, ListMessages(wanted, _start_of(token), limit, key, task)
        )
    elif token and start is None:
        raise _invalid_token_error()
    if lists_finished and document["next_page_token"] is None:
        records, end = await list_finished(
            call.broker,
            live.name,
            outcome=next((one for one, text in FINISHED_STATES.items() if text == state), None),
            key=key,
            task=task,
            start=HistoryPosition(*map(int, start.groups())) if start else HistoryPosition(),
            limit=limit - len(document["messages"]),
        )
        # The history can have jobs of topics that the subscription no longer reads.
        document["messages"] += [
            describe_finished(one, one.topic) | {"job_id": one.message_id}
            for one in records
            if one.topic is not None and rights.may_read(call.principal, one.topic)
        ]
        document["next_page_token"] = end and f"history-{end.partition}-{end.offset}"
    return document


def _key_of(call: Call) -> bytes | None:
    match call.query.get("key"), call.query.get("key_base64"):
        case None, None:
            return None
        case str(text), None:
            key = text.encode(errors="replace")
        case None, str(text):
            try:
                key = b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
            except ValueError:
                raise invalid_parameter(f"key_base64 {text[:64]!r} is not base64") from None
        case _:
            raise invalid_parameter("give either key or key_base64, not both")
    if not 0 < len(key) <= KEY_BYTES_MAX:
        detail = f"key has {len(key)} bytes; a key has 1 to {KEY_BYTES_MAX}"
        raise InvalidRequest(detail, code="invalid_parameter", location="key")
    return key


def _start_of(token: str) -> Position:
    if (start := parse_message_id(token) if token else (0, 0, 0)) is None:
        raise _invalid_token_error()
    return start


def _invalid_token_error() -> InvalidRequest:
    detail = "page_token is invalid; use the next_page_token of the previous page"
    return InvalidRequest(detail, code="invalid_parameter", location="page_token")


async def _list_unsettled(
    call: Call, live: LiveSubscription, request: ListMessages
) -> UnsettledMessagePage:
    found = await list_messages(call.broker.disk_waits, live, request)
    end = found.next_position
    columns = found.records, found.previews, found.progress, found.ids, found.tasks
    return {
        "messages": [_describe(live, *one) for one in zip(*columns, strict=True)],
        "next_page_token": None if end is None else format_message_id(end),
        "complete": found.is_complete,
    }


@endpoint(
    RetryMessages,
    request=Nothing,
    errors=("bad_json", "invalid_member", "subscription_not_found", "not_available"),
)
async def retry_messages(call: Call, name: str) -> Retried:
    """Make all messages that wait for a retry due now."""
    return {"retried": await call.run(RetryMessages(name))}


def _describe(
    live: LiveSubscription,
    record: ListedRecord,
    preview: tuple[bytes, int] | None,
    progress: JobProgress | None,
    ids: tuple[str | None, str | None] | None,
    task: str | None,
) -> UnsettledMessage:
    state = record.state
    topic_id, partition, offset = state.position
    blocker = None
    if state.blocker is not None:
        blocker = format_message_id((topic_id, partition, state.blocker))
    status = describe_state(live, MessageState(state.name, blocker=blocker))
    reported = progress_fields(progress)
    message_id, (publisher_id, origin_id) = format_message_id(state.position), ids or (None, None)
    message: UnsettledMessage = {
        "id": message_id,
        "job_id": origin_id or message_id,
        "publisher_id": publisher_id,
        "task": task,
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
