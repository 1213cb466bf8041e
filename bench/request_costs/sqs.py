"""The actions of the SQS API."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cached_property, partial
from typing import Any, Final

import orjson

from bench.api_node import ApiNode
from bench.request_costs.connection import Connection
from bench.request_costs.objects import Objects
from bench.request_costs.timing import NEEDS_REDRIVE, Case, Interface, Send, select_cases
from sprawl.sqs.server import ACTIONS

# The engine serves these, so they are not in the server's table.
_NATIVE_ACTIONS: Final = [
    "ReceiveMessage",
    *(
        action + suffix
        for action in ("SendMessage", "DeleteMessage", "ChangeMessageVisibility")
        for suffix in ("", "Batch")
    ),
]
_SHARED: Final = {"QueueUrl": "shared"}
_OWN: Final = {"QueueUrl": "{queue}"}
_HANDLE: Final = {"ReceiptHandle": "{receipt_handle}"}
_TIMEOUT: Final = {"VisibilityTimeout": 600}

_BODIES: Final[dict[str, dict[str, Any] | str]] = {
    "SendMessage": _SHARED | {"MessageBody": "0"},
    "SendMessageBatch": _SHARED
    | {"Entries": [{"Id": str(one), "MessageBody": "0"} for one in range(10)]},
    "ReceiveMessage": {"QueueUrl": "{filled_queue}"},
    "DeleteMessage": _SHARED | _HANDLE,
    "DeleteMessageBatch": _SHARED | {"Entries": [{"Id": "0"} | _HANDLE]},
    "ChangeMessageVisibility": _SHARED | _HANDLE | _TIMEOUT,
    "ChangeMessageVisibilityBatch": _SHARED | {"Entries": [{"Id": "0"} | _HANDLE | _TIMEOUT]},
    "CreateQueue": {"QueueName": "{new}"},
    "GetQueueUrl": {"QueueName": "shared"},
    "DeleteQueue": _OWN,
    "PurgeQueue": _OWN,
    "ListQueues": {},
    "ListDeadLetterSourceQueues": _SHARED,
    "GetQueueAttributes": _SHARED | {"AttributeNames": ["All"]},
    "SetQueueAttributes": _OWN | {"Attributes": {"VisibilityTimeout": "60"}},
    "TagQueue": _OWN | {"Tags": {"team": "b"}},
    "UntagQueue": _OWN | {"TagKeys": ["team"]},
    "ListQueueTags": _SHARED,
    "StartMessageMoveTask": {"SourceArn": "{dead_letter_arn}"},
    "ListMessageMoveTasks": {"SourceArn": "{dead_letter_arn}"},
    "CancelMessageMoveTask": NEEDS_REDRIVE,
}


class _SqsObjects(Objects):
    def __init__(self, node: ApiNode, connection: Connection) -> None:
        super().__init__(node)
        self._connection: Final = connection

    def prepare(self, action: str, body: dict[str, Any]) -> Send:
        headers = {"X-Amz-Target": f"AmazonSQS.{action}"}
        request = self._connection.encode("POST /", self.fill(body), headers)
        return partial(self._connection.send, request)

    def call(self, action: str, body: dict[str, Any]) -> Any:
        self.prepare(action, body)()
        return orjson.loads(self._connection.body)

    @cached_property
    def queue(self) -> str:
        name = self.node.unique_name()
        self.call("CreateQueue", {"QueueName": name, "tags": {"team": "a"}})
        return name

    @cached_property
    def filled_queue(self) -> str:
        self.call("SendMessage", _SHARED | {"MessageBody": "0"})
        return "shared"

    @cached_property
    def receipt_handle(self) -> str:
        received = self.call(
            "ReceiveMessage", {"QueueUrl": self.filled_queue, "WaitTimeSeconds": 10}
        )
        return str(received["Messages"][0]["ReceiptHandle"])

    @cached_property
    def dead_letter_arn(self) -> str:
        found = self.call("GetQueueAttributes", _OWN | {"AttributeNames": ["QueueArn"]})
        arn: str = found["Attributes"]["QueueArn"]
        policy = orjson.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1}).decode()
        # The braces of the policy are not placeholders.
        attributes = {"RedrivePolicy": policy.replace("{", "{{").replace("}", "}}")}
        self.call("CreateQueue", {"QueueName": self.new, "Attributes": attributes})
        return arn


@contextmanager
def interface(node: ApiNode) -> Iterator[Interface]:
    headers = {
        "Authorization": "AWS4-HMAC-SHA256",
        "X-Amz-Security-Token": node.token,
        "Content-Type": "application/x-amz-json-1.0",
    }
    with closing(Connection(node.sqs_port, headers)) as connection:
        _SqsObjects(node, connection).call("CreateQueue", {"QueueName": "shared"})

        def prepare(action: str, body: dict[str, Any], _: Objects) -> Send:
            return _SqsObjects(node, connection).prepare(action, body)

        cases: dict[str, Case | str] = {
            action: body if isinstance(body, str) else partial(prepare, action, body)
            for action, body in _BODIES.items()
        }
        actions = [*_NATIVE_ACTIONS, *ACTIONS]
        yield Interface("SendMessage", select_cases(actions, cases, "SQS actions"))
