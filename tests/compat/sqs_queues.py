"""Write and check the SQS queues of 0.7.0: a standard and a FIFO one, each with dead letters.

The requests are plain HTTP, so that no SDK's version or clock affects them.
"""

import json

import httpx

from tests.compat.cases import DEADLINE_S
from tests.compat.deployment import assert_matches
from tests.support.api.calls import retry_unavailable
from tests.support.polling import until

# The dead-letter queue of each queue.
_QUEUES = {"invoices": "invoices-failed", "ledger.fifo": "ledger-failed.fifo"}
_ATTRIBUTES = {
    "attempt": {"DataType": "Number", "StringValue": "1"},
    "signature": {"DataType": "Binary", "BinaryValue": "/wA="},
}
_MESSAGE_FIELDS = ("MessageId", "Body", "MD5OfBody", "MessageAttributes")
_WAITING = ["first é", "second", "third"]


def sqs_request(node, action, queue=None, **fields):
    """Return the arguments with which httpx posts an action to a node."""
    url = f"http://{node.address}:{node.settings['SPRAWL_SQS_PORT']}"
    headers = {"X-Amz-Target": f"AmazonSQS.{action}", "Content-Type": "application/x-amz-json-1.0"}
    fields |= {"QueueUrl": f"{url}/000000000000/{queue}"} if queue else {}
    return {"url": url, "headers": headers, "json": fields}


def call_sqs(node, action, queue=None, **fields):
    request = sqs_request(node, action, queue, **fields)
    response = retry_unavailable(lambda: httpx.post(**request, timeout=60))
    assert response.is_success, f"{action}: {response.text}"
    return response.json() if response.content else None


def _arn(queue):
    return f"arn:aws:sqs:us-east-1:000000000000:{queue}"


def _send(node, queue, body, group="account"):
    fields = {"MessageBody": body, "MessageAttributes": _ATTRIBUTES}
    if queue.endswith(".fifo"):
        fields["MessageGroupId"] = group
    sent = call_sqs(node, "SendMessage", queue, **fields)
    return {
        "MessageId": sent["MessageId"],
        "Body": body,
        "MD5OfBody": sent["MD5OfMessageBody"],
        "MessageAttributes": _ATTRIBUTES,
    }


def _receive(node, queue):
    fields = {"WaitTimeSeconds": 1, "MessageAttributeNames": ["All"]}
    return until(lambda: call_sqs(node, "ReceiveMessage", queue, **fields).get("Messages"))[0]


def _change(node, action, queue, message, **fields):
    call_sqs(node, action, queue, ReceiptHandle=message["ReceiptHandle"], **fields)


def _consume(node, queue):
    message = _receive(node, queue)
    _change(node, "DeleteMessage", queue, message)
    return {field: message[field] for field in _MESSAGE_FIELDS}


def _describe(node, queue):
    """Return a queue's settings and tags, and its number of messages."""
    found = call_sqs(node, "GetQueueAttributes", queue, AttributeNames=["All"])["Attributes"]
    counts = [int(found.pop(name)) for name in list(found) if name.startswith("Approximate")]
    return found | call_sqs(node, "ListQueueTags", queue), sum(counts)


def _until_count(node, queue, count):
    until(lambda: _describe(node, queue)[1] == count, lambda: _describe(node, queue))


def write(node):
    """Leave two dead letters, a message in flight and three waiting ones for each queue."""
    expected = {}
    for queue, failed in _QUEUES.items():
        attributes = {"VisibilityTimeout": str(DEADLINE_S)}
        if queue.endswith(".fifo"):
            attributes |= {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
        call_sqs(node, "CreateQueue", QueueName=failed, Attributes=attributes)
        policy = {"deadLetterTargetArn": _arn(failed), "maxReceiveCount": 2}
        attributes["RedrivePolicy"] = json.dumps(policy)
        call_sqs(node, "CreateQueue", QueueName=queue, Attributes=attributes, tags={"team": "é"})
        _send(node, queue, "deleted")
        _consume(node, queue)
        dead = []
        for body in ("dead", "moved back"):
            dead.append(_send(node, queue, body))
            for _ in range(2):
                message = _receive(node, queue)
                _change(node, "ChangeMessageVisibility", queue, message, VisibilityTimeout=0)
            _until_count(node, failed, len(dead))
        sent = _send(node, queue, "in flight", group="other")
        expected[queue] = {
            "dead": dead,
            "in_flight": sent,
            "received": _receive(node, queue),
            "waiting": [_send(node, queue, body) for body in _WAITING],
            "settings": _describe(node, queue)[0],
        }
    return expected


def check(node, expected, *, has_lease):
    """Receive every message once. With ``has_lease``, the release's receipt handle deletes its own."""
    for queue, failed in _QUEUES.items():
        served = expected[queue]
        assert_matches(_describe(node, queue)[0], served["settings"], queue)
        if has_lease:
            _change(node, "DeleteMessage", queue, served["received"])
        received = [_consume(node, queue) for _ in range(len(_WAITING) + (not has_lease))]
        if not has_lease:
            received.remove(served["in_flight"])
        assert received == served["waiting"]
        _until_count(node, queue, 0)

        dead, moved_back = served["dead"]
        assert _consume(node, failed) == dead
        call_sqs(node, "StartMessageMoveTask", SourceArn=_arn(failed))
        message = _consume(node, queue)
        assert (message["Body"], message["MessageAttributes"]) == (moved_back["Body"], _ATTRIBUTES)
        _until_count(node, failed, 0)
