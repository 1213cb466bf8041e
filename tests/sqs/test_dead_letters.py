"""Dead-letter queues and move tasks, on one node and on four."""

import json
import time

import pytest

from tests.sqs.support import Queue, bodies, connect, fails_with
from tests.support.polling import until


def fail_all(queue, count):
    for _ in range(count):
        queue.set_visibility(queue.take()[0], 0)


def latest_task(dead):
    (task,) = dead.client.list_message_move_tasks(SourceArn=dead.arn)["Results"]
    return task


def until_task_is(dead, status):
    until(lambda: latest_task(dead)["Status"] == status, lambda: latest_task(dead))
    return latest_task(dead)


def test_dead_letters_wait_until_their_deleted_queue_is_created_again(sqs, servers):
    dead = Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.policy(1))
    sqs.delete_queue(QueueUrl=dead.url)
    queue.send("x")
    fail_all(queue, 1)
    rejection = f"dead-letter queue {dead.name} does not exist"
    until(lambda: any(rejection in node.log.read_text() for node in servers))
    assert bodies(Queue(sqs, dead.name).take()) == ["x"]


def test_a_dead_letter_keeps_its_id_and_attributes(sqs):
    dead = Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.policy(2))
    assert json.loads(queue.attributes()["RedrivePolicy"]) == json.loads(dead.policy(2))
    (source,) = sqs.list_dead_letter_source_queues(QueueUrl=dead.url)["queueUrls"]
    assert source.endswith(queue.name)
    attributes = {"n": {"DataType": "Number", "StringValue": "1"}}
    sent = queue.send("x", MessageAttributes=attributes)
    fail_all(queue, 1)
    queue.take(VisibilityTimeout=0)
    (letter,) = dead.take()
    assert (letter["MessageId"], letter["MessageAttributes"]) == (sent["MessageId"], attributes)
    system = letter["Attributes"]
    assert (system["DeadLetterQueueSourceArn"], system["ApproximateReceiveCount"]) == (
        queue.arn,
        "3",
    )
    queue.until_counts(0, 0, 0)


@pytest.mark.parametrize("scope", ["queue", "messageGroup"])
def test_a_fifo_dead_letter_can_be_sent_back_with_its_ids(sqs, scope):
    dead = Queue(sqs, fifo=True)
    queue = Queue(sqs, fifo=True, DeduplicationScope=scope, RedrivePolicy=dead.policy(1))
    sent = queue.send("x", MessageGroupId="a", MessageDeduplicationId="first")
    for _ in range(2):
        fail_all(queue, 1)
        (letter,) = dead.take()
        ids = {
            one: letter["Attributes"][one] for one in ("MessageGroupId", "MessageDeduplicationId")
        }
        assert ids["MessageDeduplicationId"] == letter["MessageId"] == sent["MessageId"]
        sent = queue.send(letter["Body"], **ids)
        dead.delete(letter)
    fail_all(queue, 1)
    dead.until_counts(1, 0, 0)
    sqs.start_message_move_task(SourceArn=dead.arn)
    (moved,) = queue.take()
    assert moved["Attributes"]["MessageDeduplicationId"] == sent["MessageId"] != moved["MessageId"]


def test_without_a_redrive_policy_a_message_is_delivered_indefinitely(sqs):
    queue = Queue(sqs, RedrivePolicy=Queue(sqs).policy(1))
    sqs.set_queue_attributes(QueueUrl=queue.url, Attributes={"RedrivePolicy": ""})
    queue.send("x")
    fail_all(queue, 12)
    assert "RedrivePolicy" not in queue.attributes()
    queue.until_counts(1, 0, 0)


@pytest.mark.long
def test_messages_that_always_time_out_do_not_wait_for_each_other(node):
    dead = Queue(sqs := connect(node))
    queue = Queue(sqs, VisibilityTimeout=1, RedrivePolicy=dead.policy(3))
    queue.send_all([str(number) for number in range(1_000)])
    began, received = time.monotonic(), 0
    while (messages := queue.receive()) or dead.counts()[0] < 1_000:
        received += len(messages)
        assert time.monotonic() - began < 15, (received, dead.counts())
    assert received == 3_000
    sqs.close()


def test_a_task_returns_each_message_to_its_source(sqs):
    dead = Queue(sqs)
    sources = [Queue(sqs, RedrivePolicy=dead.policy(1)) for _ in range(2)]
    attributes = {"b": {"DataType": "Binary", "BinaryValue": b"\xff"}}
    for source in sources:
        source.send_all([source.name] * 3, MessageAttributes=attributes)
        fail_all(source, 3)
    dead.until_counts(6, 0, 0)
    sqs.start_message_move_task(SourceArn=dead.arn)
    task = until_task_is(dead, "COMPLETED")
    assert (task["ApproximateNumberOfMessagesMoved"], dead.counts()) == (6, (0, 0, 0))
    for source in sources:
        for message in source.take(3):
            assert (message["Body"], message["MessageAttributes"]) == (source.name, attributes)
            assert message["Attributes"]["ApproximateReceiveCount"] == "1"
            source.set_visibility(message, 0)
    dead.until_counts(6, 0, 0)


def test_a_task_keeps_the_order_of_a_fifo_group(sqs):
    dead, destination = Queue(sqs, fifo=True), Queue(sqs, fifo=True)
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true", RedrivePolicy=dead.policy(1))
    queue.send_all(list("123"), MessageGroupId="a")
    fail_all(queue, 3)
    dead.until_counts(3, 0, 0)
    sqs.start_message_move_task(SourceArn=dead.arn, DestinationArn=destination.arn)
    for expected in "123":
        (message,) = destination.take()
        assert message["Body"] == expected
        destination.delete(message)
    assert until_task_is(dead, "COMPLETED")["DestinationArn"] == destination.arn


def test_a_cancelled_task_leaves_the_other_messages(sqs):
    dead, destination = Queue(sqs), Queue(sqs)
    Queue(sqs, RedrivePolicy=dead.policy(1))
    dead.send_all(["x"] * 100)
    start = {"SourceArn": dead.arn, "DestinationArn": destination.arn}
    handle = sqs.start_message_move_task(**start, MaxNumberOfMessagesPerSecond=1)["TaskHandle"]
    with fails_with("InvalidParameterValue", "running move task"):
        sqs.start_message_move_task(**start)
    assert latest_task(dead)["TaskHandle"] == handle
    sqs.cancel_message_move_task(TaskHandle=handle)
    moved = until_task_is(dead, "CANCELLED")["ApproximateNumberOfMessagesMoved"]
    assert 0 < moved < 100
    assert (dead.counts(), destination.counts()) == ((100 - moved, 0, 0), (moved, 0, 0))
    with fails_with("ResourceNotFoundException"):
        sqs.cancel_message_move_task(TaskHandle=handle)


def test_a_task_fails_without_loss_if_a_source_is_gone(sqs):
    dead = Queue(sqs)
    with fails_with("InvalidParameterValue", "not the dead-letter queue"):
        sqs.start_message_move_task(SourceArn=dead.arn)
    gone, _ = (Queue(sqs, RedrivePolicy=dead.policy(1)) for _ in range(2))
    gone.send("x")
    fail_all(gone, 1)
    dead.until_counts(1, 0, 0)
    sqs.delete_queue(QueueUrl=gone.url)
    sqs.start_message_move_task(SourceArn=dead.arn)
    assert gone.name in until_task_is(dead, "FAILED")["FailureReason"]
    assert bodies(dead.take()) == ["x"]


def test_a_task_moves_no_message_to_a_forged_source(sqs):
    dead, other = Queue(sqs), Queue(sqs)
    Queue(sqs, RedrivePolicy=dead.policy(1))
    source = {"DataType": "String", "StringValue": other.name}
    dead.send("x", MessageAttributes={"dead-letter-subscription": source})
    dead.until_counts(1, 0, 0)
    sqs.start_message_move_task(SourceArn=dead.arn)
    assert other.name in until_task_is(dead, "FAILED")["FailureReason"]
    assert (other.counts(), bodies(dead.take())) == ((0, 0, 0), ["x"])
