"""Nodes with an SQS port, and boto3 clients that can reach nothing else."""

import json
import os
import uuid
from contextlib import contextmanager
from pathlib import Path

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from tests.support.nodes.sharded import until_settled
from tests.support.polling import until
from tests.support.ports import free_port

SOURCES = Path(__file__).with_name("sdks")
SDK_ENVIRONMENT = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_ACCESS_KEY_ID": "sprawl",
    "AWS_SECRET_ACCESS_KEY": "sprawl",
    "AWS_REGION": "us-east-1",
    "NO_PROXY": "*",
}
_COUNTS = ["", "NotVisible", "Delayed"]


def with_sqs_port(**settings):
    return {"SPRAWL_SQS_PORT": str(free_port()), **settings}


def sqs_port(node):
    return int(node.settings["SPRAWL_SQS_PORT"])


def endpoint(node):
    return f"{node.url.rpartition(':')[0]}:{sqs_port(node)}"


def start_cluster(nodes, count):
    first = nodes.make("n0", **with_sqs_port())
    cluster = [first, *(nodes.make(f"n{at}", first, **with_sqs_port()) for at in range(1, count))]
    for node in cluster:
        node.spawn()
    until_settled(cluster)
    return cluster


def connect(node, token=None, *, attempts=5, region="us-east-1", service="sqs"):
    """Return a client that sends invalid parameters too."""
    return boto3.client(
        service,
        endpoint_url=endpoint(node),
        region_name=region,
        aws_access_key_id="sprawl",
        aws_secret_access_key="sprawl",
        aws_session_token=token,
        verify=str(node.ca.file) if hasattr(node, "ca") else False,
        config=Config(parameter_validation=False, retries={"total_max_attempts": attempts}),
    )


@contextmanager
def fails_with(code, text=""):
    with pytest.raises(ClientError) as raised:
        yield
    error = raised.value.response["Error"]
    assert error["Code"].removeprefix("AWS.SimpleQueueService.") == code, error
    assert text in error["Message"], error


class Queue:
    """A queue with a random name, and a client for it."""

    def __init__(self, client, name=None, *, fifo=False, **attributes):
        self.client = client
        self.name = name or f"q-{uuid.uuid4().hex[:12]}{'.fifo' * fifo}"
        attributes = {key: str(value) for key, value in attributes.items()}
        attributes |= {"FifoQueue": "true"} if fifo else {}
        self.url = client.create_queue(QueueName=self.name, Attributes=attributes)["QueueUrl"]
        self.arn = f"arn:aws:sqs:us-east-1:000000000000:{self.name}"

    def send(self, body, **more):
        return self.client.send_message(QueueUrl=self.url, MessageBody=body, **more)

    def send_all(self, bodies, **more):
        for start in range(0, len(bodies), 10):
            entries = [
                {"Id": str(at), "MessageBody": body, **more}
                for at, body in enumerate(bodies[start : start + 10])
            ]
            assert "Failed" not in self.client.send_message_batch(
                QueueUrl=self.url, Entries=entries
            )

    def receive(self, **more):
        defaults = {
            "MaxNumberOfMessages": 10,
            "MessageSystemAttributeNames": ["All"],
            "MessageAttributeNames": ["All"],
        }
        return self.client.receive_message(QueueUrl=self.url, **defaults | more).get("Messages", [])

    def take(self, count=1, **more):
        """Receive until ``count`` messages have arrived."""
        found = []

        def has_all():
            wanted = min(count - len(found), 10)
            found.extend(self.receive(WaitTimeSeconds=1, MaxNumberOfMessages=wanted, **more))
            return len(found) == count

        until(has_all, lambda: found, interval_s=0)
        return found

    def delete(self, message):
        self.client.delete_message(QueueUrl=self.url, ReceiptHandle=message["ReceiptHandle"])

    def set_visibility(self, message, seconds):
        self.client.change_message_visibility(
            QueueUrl=self.url, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=seconds
        )

    def attributes(self):
        response = self.client.get_queue_attributes(QueueUrl=self.url, AttributeNames=["All"])
        return response["Attributes"]

    def counts(self):
        """Return the numbers of visible, leased and delayed messages."""
        attributes = self.attributes()
        return tuple(int(attributes[f"ApproximateNumberOfMessages{one}"]) for one in _COUNTS)

    def until_counts(self, *expected):
        until(lambda: self.counts() == expected, self.counts)

    def policy(self, receive_count_max):
        """Return the redrive policy that makes this a dead-letter queue."""
        return json.dumps({"deadLetterTargetArn": self.arn, "maxReceiveCount": receive_count_max})


def bodies(messages):
    return [message["Body"] for message in messages]
