"""Dead-letter queues and move tasks, on one node and on four."""

import json
import time
from contextlib import closing, nullcontext

import pytest

from sprawl._native import parse_job_id
from sprawl.client.sync import Client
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


@pytest.fixture
def client(servers):
    with Client(servers[-1].url) as opened:
        yield opened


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
    assert queue.receive() == []
    (letter,) = dead.take()
    assert (letter["MessageId"], letter["MessageAttributes"]) == (sent["MessageId"], attributes)
    system = letter["Attributes"]
    assert (system["DeadLetterQueueSourceArn"], system["ApproximateReceiveCount"]) == (
        queue.arn,
        "3",
    )
    queue.until_counts(0, 0, 0)


@pytest.mark.parametrize("fifo", [False, True])
def test_a_message_can_be_deleted_after_a_last_receive_without_a_visibility_timeout(sqs, fifo):
    dead, more = Queue(sqs, fifo=fifo), {"ContentBasedDeduplication": "true"} if fifo else {}
    queue = Queue(sqs, fifo=fifo, VisibilityTimeout=0, RedrivePolicy=dead.policy(1), **more)
    queue.send_all(["failed", "deleted", "failed too"], MessageGroupId="a")
    received = {one["Body"]: one for one in queue.receive()}
    assert (len(received), queue.counts()) == (3, (3, 0, 0))
    # An edit restores the progress, as a restart does.
    sqs.set_queue_attributes(QueueUrl=queue.url, Attributes={"MaximumMessageSize": "2048"})
    queue.delete(received["deleted"])
    assert (queue.counts(), dead.counts()) == ((2, 0, 0), (0, 0, 0))
    assert queue.receive() == []
    assert bodies(dead.take(2)) == ["failed", "failed too"]
    queue.until_counts(0, 0, 0)


def test_the_dead_letters_of_a_fifo_batch_keep_their_order(sqs):
    dead = Queue(sqs, fifo=True)
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true", RedrivePolicy=dead.policy(1))
    queue.send_all(list("12345"), MessageGroupId="a")
    first, second, third, fourth = queue.receive(MaxNumberOfMessages=4)
    queue.set_visibility(fourth, 0)
    queue.delete(second)
    queue.set_visibility(first, 0)
    dead.until_counts(1, 0, 0)
    assert queue.receive() == []
    queue.set_visibility(third, 0)
    (last,) = queue.take()
    dead.until_counts(3, 0, 0)
    sqs.start_message_move_task(SourceArn=dead.arn)
    until_task_is(dead, "COMPLETED")
    assert (last["Body"], queue.receive()) == ("5", [])
    queue.delete(last)
    assert bodies(queue.take(3)) == ["1", "3", "4"]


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


def test_an_allow_policy_decides_which_queues_may_use_a_dead_letter_queue(sqs):
    dead, listed, other = (Queue(sqs) for _ in range(3))

    def use(queue, count):
        attributes = {"RedrivePolicy": dead.policy(count)}
        sqs.set_queue_attributes(QueueUrl=queue.url, Attributes=attributes)

    for count, permission, sources, allowed in (
        (3, "byQueue", {"sourceQueueArns": [listed.arn]}, [listed]),
        (2, "allowAll", {}, [listed, other]),
        (1, "denyAll", {}, []),
    ):
        policy = {"redrivePermission": permission, **sources}
        attributes = {"RedriveAllowPolicy": json.dumps(policy)}
        sqs.set_queue_attributes(QueueUrl=dead.url, Attributes=attributes)
        assert json.loads(dead.attributes()["RedriveAllowPolicy"]) == policy
        for queue in (listed, other):
            denied = fails_with("InvalidParameterValue", "RedriveAllowPolicy")
            with nullcontext() if queue in allowed else denied:
                use(queue, count)
    with fails_with("InvalidParameterValue", "RedriveAllowPolicy"):
        Queue(sqs, RedrivePolicy=dead.policy(1))
    other.send("x")
    fail_all(other, 2)
    assert bodies(dead.take()) == ["x"]


def test_an_invalid_allow_policy_is_rejected(node):
    with closing(connect(node)) as sqs:
        arn, by_queue = Queue(sqs).arn, {"redrivePermission": "byQueue"}
        for cause, policy in (
            ("JSON object", []),
            ("must be one of", {"redrivePermission": "allow"}),
            ("unknown field", {"redrivePermission": "denyAll", "sources": []}),
            ("not allowAll", {"redrivePermission": "allowAll", "sourceQueueArns": [arn]}),
            ("1 to 10", by_queue),
            ("1 to 10", by_queue | {"sourceQueueArns": [arn] * 11}),
            ("not the ARN", by_queue | {"sourceQueueArns": [7]}),
            ("not the ARN", by_queue | {"sourceQueueArns": [arn + "x" * 256]}),
        ):
            with fails_with("InvalidParameterValue", cause):
                Queue(sqs, RedriveAllowPolicy=json.dumps(policy))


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


@pytest.mark.parametrize("fifo", [False, True])
def test_a_redrive_moves_the_visible_dead_letters_of_its_queue(sqs, client, fifo):
    dead = Queue(sqs, fifo=fifo, VisibilityTimeout=600)
    queue, other = (Queue(sqs, fifo=fifo, RedrivePolicy=dead.policy(1)) for _ in range(2))
    names = ["leased", "deleted", "moved", "purged", "foreign"]
    for name in names:
        source = other if name == "foreign" else queue
        source.send(name, MessageGroupId=name, **{"MessageDeduplicationId": name} if fifo else {})
        fail_all(source, 1)
    taken = {one["Body"]: one for one in dead.take(5)}
    dead.delete(taken["deleted"])
    for name in names[2:]:
        dead.set_visibility(taken[name], 0)
    letters = client.dead_letters(queue.name)
    assert {one.data.decode() for one in letters.list()} == {"leased", "moved", "purged"}

    assert letters.purge(key="purged").messages == letters.redrive().messages == 1
    assert (dead.counts(), queue.counts()) == ((1, 1, 0), (1, 0, 0))
    dead.set_visibility(taken["leased"], 0)
    sqs.start_message_move_task(SourceArn=dead.arn)
    assert until_task_is(dead, "COMPLETED")["ApproximateNumberOfMessagesMoved"] == 2
    assert (letters.redrive().messages, list(letters.list())) == (0, [])
    assert (dead.counts(), queue.counts(), other.counts()) == ((0, 0, 0), (2, 0, 0), (1, 0, 0))
    for message in queue.take(2):
        assert message["Body"] in ("leased", "moved") and "MessageAttributes" not in message
        queue.delete(message)
    queue.until_counts(0, 0, 0)


def test_deleted_dead_letters_leave_the_depth(sqs, client):
    dead = Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.policy(1))
    queue.send_all(["x"] * 3)
    fail_all(queue, 3)
    for letter in dead.take(3)[1:]:
        dead.delete(letter)
    until(lambda: client.subscriptions().get(queue.name).dead_letter_depth == 1)


def test_a_job_keeps_its_identity_through_move_tasks(sqs, client):
    dead = Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.policy(1))
    client.subscriptions().edit(queue.name, history=True)
    ids = [queue.send("x")["MessageId"]]
    (job,) = client.subscriptions().messages(queue.name)
    for destination in ({}, {"DestinationArn": queue.arn}):
        (message,) = queue.take()
        ids.append(message["MessageId"])
        queue.set_visibility(message, 0)
        (letter,) = dead.take()
        assert letter["MessageId"] == ids[-1] and "MessageAttributes" not in letter
        dead.set_visibility(letter, 0)
        sqs.start_message_move_task(SourceArn=dead.arn, **destination)
        until_task_is(dead, "COMPLETED")
        assert [one.job_id for one in client.subscriptions().messages(queue.name)] == [job.id]
        assert client.status(job.id).state == "waiting"
    (message,) = queue.take()
    ids.append(message["MessageId"])
    queue.delete(message)
    assert ids[0] == ids[1] and len(set(ids)) == 3
    assert set(map(parse_job_id, ids)) == {parse_job_id(job.id)}

    def outcomes():
        return [one.outcome for one in client.status(job.id).history]

    until(lambda: outcomes()[-1:] == ["acknowledged"], outcomes)


def test_a_message_with_the_attributes_of_a_redriven_copy_keeps_its_own_id(sqs, client):
    dead = Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.policy(1))
    values = {"redrive-origin": client.publish(Queue(sqs).name, "other").id, "redrive-count": "1"}
    attributes = {name: {"DataType": "String", "StringValue": one} for name, one in values.items()}
    expected = queue.send("x", MessageAttributes=attributes)["MessageId"], attributes
    (message,) = queue.take()
    queue.set_visibility(message, 0)
    for received in (message, *dead.take()):
        assert (received["MessageId"], received.get("MessageAttributes")) == expected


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
    with fails_with("InvalidParameterValue", "not the handle"):
        sqs.cancel_message_move_task(TaskHandle="malformed")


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
