"""Sending, receiving and deleting, through boto3, on one node and on four."""

import base64
import hashlib
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import batched

import pytest

from tests.sqs.support import Queue, bodies, connect, fails_with, with_sqs_port
from tests.support.api.calls import ask, call, store
from tests.support.polling import until

ATTRIBUTES = {
    "text": {"DataType": "String", "StringValue": 'é "quoted"'},
    "price.net": {"DataType": "Number.float", "StringValue": "1.50"},
    "image": {"DataType": "Binary.png", "BinaryValue": b"\x00\xff"},
}


def test_a_message_keeps_its_id_body_and_attributes(sqs):
    queue, body = Queue(sqs), 'line\n"two" \\ 🐍'
    trace = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1-2-3"}}
    sent = queue.send(body, MessageAttributes=ATTRIBUTES, MessageSystemAttributes=trace)
    (message,) = queue.take()
    assert str(uuid.UUID(sent["MessageId"])) == message["MessageId"]
    assert (message["Body"], message["MessageAttributes"]) == (body, ATTRIBUTES)
    assert (
        message["MD5OfBody"] == sent["MD5OfMessageBody"] == hashlib.md5(body.encode()).hexdigest()
    )
    assert message["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"]
    system = message["Attributes"]
    assert (system["ApproximateReceiveCount"], system["AWSTraceHeader"]) == ("1", "Root=1-2-3")
    assert abs(int(system["SentTimestamp"]) / 1000 - time.time()) < 120
    queue.until_counts(0, 1, 0)
    queue.delete(message)
    queue.delete(message)
    queue.until_counts(0, 0, 0)


@pytest.mark.parametrize("is_valid", [True, False])
def test_the_trace_of_a_request_is_the_default_of_its_messages(node, is_valid):
    trace = "Root=1-2-3;Sampled=1" + "x" * (0 if is_valid else 2_000)

    def add_trace(request, **_):
        request.headers["X-Amzn-Trace-Id"] = trace

    with closing(connect(node)) as client:
        client.meta.events.register("before-send.sqs", add_trace)
        queue = Queue(client)
        assert "MD5OfMessageSystemAttributes" not in queue.send("single")
        queue.send_all(["batch"])
        own = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=own"}}
        queue.send("own", MessageSystemAttributes=own)
        traces = {one["Body"]: one["Attributes"].get("AWSTraceHeader") for one in queue.take(3)}
    default = trace if is_valid else None
    assert traces == {"single": default, "batch": default, "own": "Root=own"}


def test_a_receive_returns_only_the_requested_attributes(sqs):
    queue = Queue(sqs)
    queue.send_all(["a", "b"], MessageAttributes=ATTRIBUTES)
    (plain,) = queue.take(MessageAttributeNames=[], MessageSystemAttributeNames=[])
    assert set(plain) == {"MessageId", "ReceiptHandle", "MD5OfBody", "Body"}
    (some,) = queue.take(
        MessageAttributeNames=["price.*", "image"], MessageSystemAttributeNames=["SentTimestamp"]
    )
    assert set(some["MessageAttributes"]) == {"price.net", "image"}
    assert set(some["Attributes"]) == {"SentTimestamp"}


def test_the_largest_message_fits_although_json_escapes_it(sqs):
    queue, body = Queue(sqs), "é" * 2**19
    queue.send(body)
    assert bodies(queue.take()) == [body]
    with fails_with("InvalidParameterValue", "1048577 bytes"):
        queue.send(body + "x")


def test_a_batch_has_a_result_for_each_entry(sqs):
    queue = Queue(sqs)
    entries = [{"Id": "good", "MessageBody": "a"}, {"Id": "bad", "MessageBody": "\x00"}]
    entries.append({"Id": "also", "MessageBody": "b"})
    sent = sqs.send_message_batch(QueueUrl=queue.url, Entries=entries)
    assert [(one["Id"], one["Code"], one["SenderFault"]) for one in sent["Failed"]] == [
        ("bad", "InvalidMessageContents", True)
    ]
    messages = queue.take(2)
    assert [one["MessageId"] for one in sent["Successful"]] == [m["MessageId"] for m in messages]
    handles = [m["ReceiptHandle"] for m in messages] + ["short", "A" * 64]
    entries = [{"Id": str(at), "ReceiptHandle": handle} for at, handle in enumerate(handles)]
    deleted = sqs.delete_message_batch(QueueUrl=queue.url, Entries=entries)
    assert [one["Id"] for one in deleted["Successful"]] == ["0", "1"]
    assert [one["Code"] for one in deleted["Failed"]] == ["ReceiptHandleIsInvalid"] * 2
    queue.until_counts(0, 0, 0)


def test_each_entry_of_a_batch_has_its_own_visibility_timeout(sqs):
    queue = Queue(sqs, VisibilityTimeout=600)
    queue.send_all(["now", "soon", "late"])
    entries = [
        {"Id": m["Body"], "ReceiptHandle": m["ReceiptHandle"], "VisibilityTimeout": seconds}
        for m, seconds in zip(queue.take(3), (0, 1, 900), strict=True)
    ]
    changed = sqs.change_message_visibility_batch(QueueUrl=queue.url, Entries=entries)
    assert [one["Id"] for one in changed["Successful"]] == ["now", "soon", "late"]
    again = queue.take(2)
    assert sorted(bodies(again)) == ["now", "soon"]
    assert {m["Attributes"]["ApproximateReceiveCount"] for m in again} == {"2"}
    assert queue.receive() == []


def test_any_handle_deletes_a_message_of_a_standard_queue(sqs):
    queue = Queue(sqs)
    queue.send("late")
    (message,) = queue.take(VisibilityTimeout=0)
    queue.until_counts(1, 0, 0)
    queue.delete(message)
    queue.until_counts(0, 0, 0)
    queue.send("stale")
    (first,), (latest,) = queue.take(VisibilityTimeout=0), queue.take()
    with fails_with("InvalidParameterValue", "newer receipt handle"):
        queue.set_visibility(first, 60)
    queue.delete(first)
    assert queue.counts() == (0, 0, 0)
    with fails_with("InvalidParameterValue", "deleted"):
        queue.set_visibility(latest, 60)


def test_a_batch_of_old_handles_deletes_visible_and_received_messages(sqs):
    queue = Queue(sqs)
    queue.send_all(list("abc"))
    queue.send_all(list("def"), MessageGroupId="tenant")
    old = queue.take(6)
    for message in old:
        queue.set_visibility(message, 0)
    queue.set_visibility(queue.take(3)[0], 0)
    entries = [{"Id": one["Body"], "ReceiptHandle": one["ReceiptHandle"]} for one in old]
    for _ in range(2):
        assert "Failed" not in sqs.delete_message_batch(QueueUrl=queue.url, Entries=entries)
        assert (queue.counts(), queue.receive()) == ((0, 0, 0), [])


def test_an_old_handle_does_not_delete_a_message_of_a_fifo_queue(sqs):
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true")
    queue.send("x", MessageGroupId="a")
    (first,), _ = queue.take(VisibilityTimeout=0), queue.take()
    with fails_with("InvalidParameterValue", "expired"):
        queue.delete(first)
    assert queue.counts() == (0, 1, 0)


def test_the_delay_of_a_message_overrides_that_of_its_queue(sqs):
    queue = Queue(sqs, DelaySeconds=900)
    queue.send("default")
    queue.send("second", DelaySeconds=1)
    queue.send("now", DelaySeconds=0)
    assert sorted(bodies(queue.take(2))) == ["now", "second"]
    queue.until_counts(0, 2, 1)


@pytest.mark.parametrize("fifo", [False, True])
def test_a_visibility_timeout_of_zero_leaves_a_message_visible(sqs, fifo):
    ids = {"MessageGroupId": "a", "MessageDeduplicationId": "a"} if fifo else {}
    for of_queue, of_receive in ((0, {}), (30, {"VisibilityTimeout": 0})):
        queue = Queue(sqs, fifo=fifo, VisibilityTimeout=of_queue)
        queue.send("x", **ids)
        received = [queue.take(**of_receive), *(queue.receive(**of_receive) for _ in range(8))]
        counts = [[m["Attributes"]["ApproximateReceiveCount"] for m in one] for one in received]
        assert counts == [[str(count)] for count in range(1, 10)]
        assert queue.counts() == (1, 0, 0)
        queue.delete(*received[-1])
        assert (queue.receive(), queue.counts()) == ([], (0, 0, 0))


def test_a_fifo_queue_keeps_its_order_while_its_delay_changes(sqs):
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true")

    def set_delay(seconds):
        sqs.set_queue_attributes(QueueUrl=queue.url, Attributes={"DelaySeconds": str(seconds)})

    queue.send("1", MessageGroupId="a")
    set_delay(900)
    queue.send("2", MessageGroupId="a", DelaySeconds=0)
    assert queue.counts() == (0, 0, 2)
    set_delay(1)
    began = time.monotonic()
    queue.send_all(["3", "4"], MessageGroupId="a")
    for expected in "1234":
        (message,) = queue.receive(WaitTimeSeconds=20, MaxNumberOfMessages=1)
        assert (message["Body"], message["Attributes"]["ApproximateReceiveCount"]) == (
            expected,
            "1",
        )
        assert expected in "12" or time.monotonic() - began >= 1
        queue.delete(message)
    assert queue.counts() == (0, 0, 0)


def test_a_long_poll_waits_for_a_message_or_the_queue_s_wait_time(sqs):
    queue, began = Queue(sqs, ReceiveMessageWaitTimeSeconds=1), time.monotonic()
    assert queue.receive() == []
    assert time.monotonic() - began >= 1
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(queue.receive, WaitTimeSeconds=20)
        queue.send("wake")
        assert bodies(waiting.result()) == ["wake"]


@pytest.mark.parametrize("fifo", [False, True])
def test_long_polls_keep_waiting_while_their_queue_is_edited(sqs, servers, fifo):
    queue = Queue(sqs, fifo=fifo)

    def until_all_wait():
        path = f"/v1/subscriptions/{queue.name}"
        until(lambda: any(one.done() for one in polls) or ask(servers[0], path)["consumers"])

    with ExitStack() as stack, ThreadPoolExecutor(len(servers)) as pool:
        polls = [
            pool.submit(
                stack.enter_context(closing(connect(server, attempts=1))).receive_message,
                QueueUrl=queue.url,
                WaitTimeSeconds=20,
                ReceiveRequestAttemptId=str(at),
            )
            for at, server in enumerate(servers)
        ]
        for seconds in ("40", "50"):
            until_all_wait()
            sqs.tag_queue(QueueUrl=queue.url, Tags={"timeout": seconds})
            until_all_wait()
            sqs.set_queue_attributes(QueueUrl=queue.url, Attributes={"VisibilityTimeout": seconds})
        for body in map(str, range(len(polls))):
            queue.send(
                body, MessageGroupId=body, **{"MessageDeduplicationId": body} if fifo else {}
            )
        assert [len(one.result()["Messages"]) for one in polls] == [1] * len(polls)


def test_a_fifo_receive_returns_the_messages_of_a_group_together(sqs):
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true")
    numbers = [
        queue.send(body, MessageGroupId=body[0])["SequenceNumber"]
        for body in ("a1", "b1", "a2", "a3", "a4", "b2")
    ]
    assert numbers == sorted(set(numbers))
    first, second, third = queue.receive(MaxNumberOfMessages=3)
    assert bodies([first, second, third]) == ["a1", "a2", "a3"]
    assert (bodies(queue.receive()), queue.receive()) == (["b1", "b2"], [])
    queue.until_counts(1, 5, 0)
    system = first["Attributes"]
    assert (system["MessageGroupId"], system["SequenceNumber"]) == ("a", numbers[0])
    assert system["MessageDeduplicationId"] == hashlib.sha256(b"a1").hexdigest()

    queue.set_visibility(first, 0)
    queue.delete(second)
    assert (queue.receive(), queue.counts()) == ([], (2, 3, 0))
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(queue.receive, WaitTimeSeconds=20)
        queue.set_visibility(third, 0)
        again = waiting.result()
    assert bodies(again) == ["a1", "a3", "a4"]
    assert [one["Attributes"]["ApproximateReceiveCount"] for one in again] == ["2", "2", "1"]
    with fails_with("InvalidParameterValue", "expired"):
        queue.delete(first)
    for message in (*reversed(again), again[0]):
        queue.delete(message)
    assert queue.counts() == (0, 2, 0)


def test_an_http_pull_gets_one_message_of_a_fifo_group(sqs, servers):
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true")
    queue.send_all(list("123"), MessageGroupId="a")
    (pulled,) = call(servers[0], "POST", f"subscriptions/{queue.name}:pull").json()["messages"]
    assert (pulled["payload"], queue.receive()) == ("1", [])
    call(servers[0], "POST", f"subscriptions/{queue.name}:ack", ack_ids=[pulled["ack_id"]])
    assert bodies(queue.receive()) == ["2", "3"]


def test_the_partitions_of_a_fifo_queue_return_batches_from_every_leader(sqs, servers):
    name = f"q-{uuid.uuid4().hex[:12]}.fifo"
    call(servers[0], "PUT", f"topics/{name}", partitions=8, sqs_queue=True)
    queue = Queue(sqs, name, fifo=True, ContentBasedDeduplication="true")
    for group in "abcdefghijkl":
        sent = [f"{group}{number}" for number in range(10)]
        queue.send_all(sent, MessageGroupId=group)
        assert bodies(queue.receive(WaitTimeSeconds=20)) == sent


def test_the_delayed_messages_of_a_fifo_queue_are_not_due(sqs, servers):
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true", DelaySeconds=900)

    def counts():
        stats = call(servers[0], "GET", f"subscriptions/{queue.name}").json()
        return stats["due"], stats["states"]["waiting"], stats["backlog"]

    for body in ("a1", "a2", "b1"):
        queue.send(body, MessageGroupId=body[0])
    assert (counts(), queue.counts()) == ((0, 0, 3), (0, 0, 3))
    listed = call(servers[0], "GET", f"subscriptions/{queue.name}/messages?state=delayed")
    assert len(listed.json()["messages"]) == 3
    assert queue.receive() == []
    queue.send("c1", MessageGroupId="c")
    assert (counts(), queue.counts()) == ((0, 0, 4), (0, 0, 4))
    sqs.set_queue_attributes(QueueUrl=queue.url, Attributes={"DelaySeconds": "0"})
    assert sorted(bodies(queue.receive(WaitTimeSeconds=5))) == ["a1", "a2", "b1", "c1"]
    assert counts() == (4, 0, 4)


@pytest.mark.long
@pytest.mark.parametrize("settings", [{}, {"max_rate_per_key": 1_000, "fair": True}])
def test_the_delayed_groups_of_a_fifo_queue_keep_their_order_through_a_restart(nodes, settings):
    node = nodes.start("delayed", **with_sqs_port())
    with closing(connect(node)) as sqs:
        queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true", DelaySeconds=900)
        call(node, "PATCH", f"subscriptions/{queue.name}", **settings)
        # With this many groups, their first messages move to the progress pages.
        sent = {str(group): [f"{group}-0", f"{group}-1"] for group in range(150)}
        entries = [
            {"Id": body, "MessageBody": body, "MessageGroupId": group}
            for group in sent
            for body in sent[group]
        ]
        for batch in batched(entries, 10, strict=True):
            assert "Failed" not in sqs.send_message_batch(QueueUrl=queue.url, Entries=batch)
        assert (queue.receive(WaitTimeSeconds=2), queue.counts()) == ([], (0, 0, 300))
        assert node.stop() == 0
        node.start()
        assert queue.receive() == []
        sqs.set_queue_attributes(QueueUrl=queue.url, Attributes={"DelaySeconds": "0"})
        queue.send("last", MessageGroupId="0")
        sent["0"].append("last")
        received, deadline = {group: [] for group in sent}, time.monotonic() + 90
        while received != sent and time.monotonic() < deadline:
            handles = []
            for message in queue.receive(WaitTimeSeconds=1):
                received[message["Attributes"]["MessageGroupId"]].append(message["Body"])
                handles.append({"Id": message["Body"], "ReceiptHandle": message["ReceiptHandle"]})
            if handles:
                sqs.delete_message_batch(QueueUrl=queue.url, Entries=handles)
        assert received == sent


def test_a_fifo_queue_drops_a_repeated_id_whatever_its_body(sqs):
    queue = Queue(sqs, fifo=True)
    ids = [
        queue.send(body, MessageGroupId=group, MessageDeduplicationId="one")["MessageId"]
        for body, group in (("first", "a"), ("first", "a"), ("other", "b"))
    ]
    assert ids[0] == ids[1]
    queue.until_counts(1, 0, 0)
    by_group = Queue(sqs, fifo=True, DeduplicationScope="messageGroup")
    for group in "aab":
        by_group.send("x", MessageGroupId=group, MessageDeduplicationId="one")
    by_group.until_counts(2, 0, 0)


def test_a_repeated_receive_attempt_returns_the_same_messages(sqs):
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true")
    queue.send("x", MessageGroupId="a")
    first, second = (queue.receive(ReceiveRequestAttemptId="try", WaitTimeSeconds=20) for _ in "12")
    assert [m["ReceiptHandle"] for m in second] == [first[0]["ReceiptHandle"]]


@pytest.mark.parametrize("removal", ["PurgeQueue", "topic purge"])
def test_a_repeated_receive_attempt_returns_no_removed_message(sqs, servers, removal):
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true")
    queue.send("x", MessageGroupId="a")
    assert queue.receive(ReceiveRequestAttemptId="try", WaitTimeSeconds=20)
    if removal == "PurgeQueue":
        sqs.purge_queue(QueueUrl=queue.url)
    else:
        call(servers[0], "POST", f"topics/{queue.name}:purge")
    assert queue.receive(ReceiveRequestAttemptId="try") == []


def test_a_tenant_s_backlog_does_not_delay_another_tenant(sqs):
    queue = Queue(sqs)
    queue.send_all(["noisy"] * 50, MessageGroupId="noisy")
    queue.send("quiet", MessageGroupId="quiet")
    assert "quiet" in bodies(queue.take(10))


def test_http_producers_can_feed_a_queue(sqs, servers):
    queue = Queue(sqs)
    store(servers[0], queue.name, "text", headers={"Sprawl-Header-Tenant": "a"})
    store(servers[0], queue.name, b"\xff\x00")
    text, binary = queue.take(2)
    assert text["MessageAttributes"] == {"Tenant": {"DataType": "String", "StringValue": "a"}}
    assert base64.b64decode(binary["Body"]) == b"\xff\x00"
    assert binary["MessageAttributes"]["Sprawl.Encoding"]["StringValue"] == "base64"


def test_a_standard_queue_can_gain_partitions(sqs, servers):
    queue = Queue(sqs)
    call(servers[0], "PUT", f"topics/{queue.name}", partitions=8)
    entries = [{"Id": str(n), "MessageBody": str(n), "MessageGroupId": str(n)} for n in range(10)]
    sent = sqs.send_message_batch(QueueUrl=queue.url, Entries=entries)["Successful"]
    messages = queue.take(10)
    assert {m["Body"]: m["MessageId"] for m in messages} == {m["Id"]: m["MessageId"] for m in sent}
    for message in messages:
        queue.delete(message)
    queue.until_counts(0, 0, 0)


def test_invalid_parameters_get_the_errors_of_sqs_and_store_nothing(sqs):
    queue, fifo = Queue(sqs, MaximumMessageSize=1024), Queue(sqs, fifo=True)
    text = {"DataType": "String", "StringValue": "x"}
    for target, code, more in (
        (queue, "MissingParameter", {"body": ""}),
        (queue, "InvalidParameterValue", {"body": "x" * 1025}),
        (queue, "InvalidMessageContents", {"body": "\uffff"}),
        (
            queue,
            "InvalidParameterValue",
            {"MessageAttributes": {"a": text | {"StringValue": "\b"}}},
        ),
        (queue, "InvalidParameterValue", {"DelaySeconds": 901}),
        (queue, "InvalidParameterValue", {"MessageDeduplicationId": "a"}),
        (queue, "InvalidParameterValue", {"MessageAttributes": {"AWS.x": text}}),
        (queue, "InvalidParameterValue", {"MessageAttributes": dict.fromkeys("abcdefghijk", text)}),
        (
            queue,
            "InvalidParameterValue",
            {"MessageAttributes": {"n": text | {"DataType": "Number"}}},
        ),
        (fifo, "MissingParameter", {"MessageDeduplicationId": "a"}),
        (fifo, "InvalidParameterValue", {"MessageGroupId": "a"}),
        (fifo, "InvalidParameterValue", {"MessageGroupId": "a b", "MessageDeduplicationId": "a"}),
    ):
        with fails_with(code):
            target.send(**{"body": "x"} | more)
    ids = {"MessageGroupId": "a", "MessageDeduplicationId": "a"}
    with fails_with("InvalidParameterValue", "DelaySeconds"):
        fifo.send("x", DelaySeconds=1, **ids)
    with fails_with("InvalidParameterValue", "16384"):
        fifo.send("x", MessageAttributes={"a": text | {"StringValue": "x" * 2**14}}, **ids)
    entry = {"Id": "a", "MessageBody": "x"}
    with fails_with("InvalidParameterValue", "MessageGroupId"):
        sqs.send_message_batch(QueueUrl=fifo.url, Entries=[entry | {"MessageDeduplicationId": "a"}])
    for code, entries in (
        ("EmptyBatchRequest", []),
        ("TooManyEntriesInBatchRequest", [entry] * 11),
        ("BatchEntryIdsNotDistinct", [entry] * 2),
        ("InvalidBatchEntryId", [entry | {"Id": "a.b"}]),
        ("BatchRequestTooLong", [entry, {"Id": "b", "MessageBody": "x" * 2**20}]),
    ):
        with fails_with(code):
            sqs.send_message_batch(QueueUrl=queue.url, Entries=entries)
    for more in ({"MaxNumberOfMessages": 11}, {"WaitTimeSeconds": 21}, {"VisibilityTimeout": -1}):
        with fails_with("InvalidParameterValue", *more):
            queue.receive(**more)
    assert queue.counts() == fifo.counts() == (0, 0, 0)
