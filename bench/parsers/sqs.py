"""Cases for the SQS port."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from bench.api_node import ACCEPTED
from bench.parsers.documents import MARGIN_BYTES, VALUES, array, fields, nested
from bench.parsers.target import EITHER, REJECTED, Case, Target
from sprawl.limits import COLD_BODY_BYTES_MAX, SQS_BODY_BYTES_MAX, SQS_MESSAGE_BYTES_MAX

_ENTRIES: Final = partial(array, b'{"Id":"#"}')
_NAMES: Final = partial(array, b'"#"')
_MAP: Final = partial(fields, b'""')
_ATTRIBUTES: Final = partial(fields, b'{"DataType":"String","StringValue":"a"}')


def _policy(size: int) -> bytes:
    return b'{"RedrivePolicy":"%b"}' % VALUES["deep"](size)


def _longest_body(_: int) -> bytes:
    return b'"%b"' % (b"\\u0041" * SQS_MESSAGE_BYTES_MAX)


# The action, the field that is filled, the builder of its value, and the expected statuses.
_ROWS: Final[tuple[tuple[str, str, Callable[[int], bytes], Any], ...]] = (
    ("SendMessage", "MessageBody", _longest_body, ACCEPTED),
    ("SendMessage", "MessageAttributes", _ATTRIBUTES, REJECTED),
    ("SendMessage", "Deep", lambda size: nested(size // 2), REJECTED),
    ("SendMessage", "Oversized", lambda size: VALUES["numbers"](2 * size), REJECTED),
    ("SendMessageBatch", "Entries", _ENTRIES, REJECTED),
    ("DeleteMessageBatch", "Entries", _ENTRIES, REJECTED),
    ("ChangeMessageVisibilityBatch", "Entries", _ENTRIES, REJECTED),
    ("ReceiveMessage", "MessageAttributeNames", _NAMES, EITHER),
    ("ReceiveMessage", "AttributeNames", _NAMES, EITHER),
    ("CreateQueue", "Attributes", _MAP, REJECTED),
    ("CreateQueue", "tags", _MAP, REJECTED),
    ("GetQueueAttributes", "AttributeNames", partial(array, b'"All"'), ACCEPTED),
    ("SetQueueAttributes", "Attributes", _policy, REJECTED),
    ("TagQueue", "Tags", _MAP, REJECTED),
    ("UntagQueue", "TagKeys", _NAMES, ACCEPTED),
    ("ListQueues", "Deep", lambda size: nested(size // 2), REJECTED),
)


def cases() -> Iterator[Case]:
    """Yield the cases."""
    for action, field, build, expected in _ROWS:
        yield Case(f"sqs/{action}/{field}", partial(_send_field, action, field, build), expected)
    yield Case("sqs/query", _send_query, REJECTED)


def _send(target: Target, body: bytes, headers: dict[str, str]) -> int:
    credentials = {"Authorization": "AWS4-HMAC-SHA256", "X-Amz-Security-Token": target.token}
    return target.send("POST", "/", body, credentials | headers, target.sqs_port)


def _send_action(target: Target, action: str, more: bytes = b"") -> int:
    headers = {"X-Amz-Target": f"AmazonSQS.{action}", "Content-Type": "application/x-amz-json-1.0"}
    return _send(target, b'{"QueueName":"queue","QueueUrl":"queue"%b}' % more, headers)


def _send_field(action: str, field: str, build: Callable[[int], bytes], target: Target) -> int:
    assert _send_action(target, "CreateQueue") in ACCEPTED, target.response
    limit = SQS_BODY_BYTES_MAX if action.startswith("Send") else COLD_BODY_BYTES_MAX
    return _send_action(target, action, b',"%b":%b' % (field.encode(), build(limit - MARGIN_BYTES)))


def _send_query(target: Target) -> int:
    body = b"Action=SendMessage" + b"&a=b" * (COLD_BODY_BYTES_MAX // 5)
    return _send(target, body, {"Content-Type": "application/x-www-form-urlencoded"})
