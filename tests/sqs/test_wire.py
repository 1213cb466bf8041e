"""Requests that no SDK sends, and connections that end early."""

import json

import pytest

from sprawl.limits import COLD_BODY_BYTES_MAX, SQS_BODY_BYTES_MAX
from tests.sqs.support import Queue, bodies, connect, sqs_port, with_sqs_port
from tests.support.api.calls import ask
from tests.support.api.raw_socket import Wire
from tests.support.polling import until
from tests.support.security.users import Admin


@pytest.fixture
def queue(node):
    yield Queue(client := connect(node))
    client.close()


def encode(action, body, *headers, length=None):
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    lines = ["POST / HTTP/1.1", f"X-Amz-Target: AmazonSQS.{action}", *headers]
    lines += [] if any(one.startswith("Host:") for one in headers) else ["Host: localhost"]
    return "\r\n".join([*lines, f"Content-Length: {length or len(body)}", "", ""]).encode() + body


def exchange(node, request):
    with Wire(sqs_port(node)) as wire:
        wire.send(request)
        return wire.answer()


def error_of(response):
    name = json.loads(response.body)["__type"].removeprefix("com.amazonaws.sqs#")
    assert response.headers["x-amzn-query-error"].endswith(";Sender")
    return response.status, name


@pytest.mark.parametrize("action", ["SendMessage", "ReceiveMessage", "ListQueues"])
def test_a_malformed_body_gets_a_serialization_error(node, action):
    for body in (b"", b"{", b'{"QueueUrl":"\xff"}', b'{"x":' + b"[" * 100_000):
        assert error_of(exchange(node, encode(action, body))) == (400, "SerializationException")


def test_an_oversized_request_is_rejected_before_its_body_arrives(node):
    for action, limit in (("SendMessage", SQS_BODY_BYTES_MAX), ("ListQueues", COLD_BODY_BYTES_MAX)):
        response = exchange(node, encode(action, b"", length=limit + 1))
        assert error_of(response) == (400, "InvalidParameterValueException")
        assert str(limit) in response.body.decode()


def test_other_protocols_and_actions_are_rejected(node):
    assert error_of(exchange(node, encode("Publish", {}))) == (400, "InvalidAction")
    assert error_of(exchange(node, encode("AddPermission", {}))) == (400, "UnsupportedOperation")
    get = b"GET /v1/topics HTTP/1.1\r\nHost: localhost\r\n\r\n"
    assert error_of(exchange(node, get)) == (400, "UnsupportedOperation")
    publish = b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: n\r\nContent-Length: 1\r\n\r\nx"
    response = exchange(node, publish)
    assert (response.status, b"only the JSON protocol" in response.body) == (400, True)
    assert "t" not in [topic["name"] for topic in ask(node, "/v1/topics")["topics"]]


def test_web_pages_cannot_use_a_node_without_authentication(node):
    for header in ("Origin: https://example.com", "Host: rebound.example.com"):
        response = exchange(node, encode("ListQueues", {}, header))
        assert error_of(response) == (403, "AccessDeniedException")


@pytest.mark.parametrize(
    ("scheme", "headers"),
    [
        ("https", ["X-Forwarded-Proto: https"]),
        ("https", ["X-Forwarded-Proto: HTTPS, http"]),
        ("https", ["X-Forwarded-Proto: https", "X-Forwarded-Proto: http"]),
        ("https", ['Forwarded: for=192.0.2.1;proto="https"']),
        ("http", ["X-Forwarded-Proto: http"]),
        ("http", ["Forwarded: host=https.test;proto=http"]),
    ],
)
def test_queue_urls_have_the_scheme_that_a_proxy_reports(node, queue, scheme, headers):
    url = f"{scheme}://sqs.test/000000000000/{queue.name}"
    for action, body, expected in (
        ("CreateQueue", {"QueueName": queue.name}, {"QueueUrl": url}),
        ("GetQueueUrl", {"QueueName": queue.name}, {"QueueUrl": url}),
        ("ListQueues", {"QueueNamePrefix": queue.name}, {"QueueUrls": [url]}),
    ):
        response = exchange(node, encode(action, body, "Host: sqs.test", *headers))
        assert json.loads(response.body) == expected


@pytest.mark.medium
def test_a_client_with_a_token_gets_plain_urls_only_for_hosts_without_tls(nodes, tmp_path):
    admin = Admin(tmp_path)
    settings = with_sqs_port(SPRAWL_SQS_PLAIN_HOSTS="sprawl,*.Plain.test", **admin.settings())
    node = nodes.start("secured", **settings)
    port, token = sqs_port(node), f"X-Amz-Security-Token: {admin.token}"
    for scheme, host, *headers in (
        ("http", f"127.0.0.1:{port}"),
        ("http", f"localhost:{port}"),
        ("http", f"[::1]:{port}"),
        ("http", "sprawl:19324"),
        ("http", "a.plain.TEST."),
        # Each of these can be a TCP load balancer that terminates TLS.
        ("https", "sqs.test"),
        ("https", f"sqs.test:{port}"),
        ("https", f"balancer:{port}"),
        ("https", f"192.0.2.1:{port}"),
        ("https", f"localhost:{port + 1}"),
        ("https", "sprawl.test"),
        ("https", "sqs.test", "X-Forwarded-Proto: http"),
        ("https", "sprawl", "X-Forwarded-Proto: https"),
    ):
        request = encode("CreateQueue", {"QueueName": "jobs"}, f"Host: {host}", token, *headers)
        url = json.loads(exchange(node, request).body)["QueueUrl"]
        assert url == f"{scheme}://{host}/000000000000/jobs"


def test_pipelined_requests_get_their_responses_in_order(node, queue):
    send = encode("SendMessage", {"QueueUrl": queue.url, "MessageBody": "x"})
    receive = encode("ReceiveMessage", {"QueueUrl": queue.url})
    with Wire(sqs_port(node)) as wire:
        wire.send((send + encode("SendMessage", {}) + receive + receive) * 50 + receive * 1_000)
        for _ in range(50):
            first_keys = [next(iter(json.loads(wire.answer().body)), None) for _ in range(4)]
            assert first_keys == ["MD5OfMessageBody", "__type", "Messages", None]
        assert {wire.answer().body for _ in range(1_000)} == {b"{}"}


def test_chunks_continue_and_close_work_as_in_http(node, queue):
    body = json.dumps({"QueueUrl": queue.url, "MessageBody": "x"}).encode()
    head = encode("SendMessage", b"", "Expect: 100-continue", "Connection: close")
    with Wire(sqs_port(node)) as wire:
        wire.send(head.replace(b"Content-Length: 0", b"Transfer-Encoding: chunked"))
        assert wire.answer().status == 100
        wire.send(b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body))
        response = wire.answer()
        assert (response.status, response.headers["connection"], wire.rest()) == (200, "close", b"")
    assert bodies(queue.take()) == ["x"]


def test_a_disconnected_long_poll_receives_nothing(node, queue):
    with Wire(sqs_port(node)) as wire:
        wire.send(encode("ReceiveMessage", {"QueueUrl": queue.url, "WaitTimeSeconds": 20}))
        until(lambda: ask(node, f"/v1/subscriptions/{queue.name}")["consumers"])
        wire.half_close()
        assert wire.rest() == b""
    queue.send("x")
    assert bodies(queue.receive()) == ["x"]


def test_a_stopping_node_ends_long_polls_and_keeps_its_queues(nodes):
    node = nodes.start("restarted", **with_sqs_port())
    queue = Queue(client := connect(node), DelaySeconds=900)
    queue.send("kept", DelaySeconds=0)
    (message,) = queue.take()
    with Wire(sqs_port(node)) as wire:
        wire.send(encode("ListQueues", {}))
        wire.answer()
        wire.send(encode("ReceiveMessage", {"QueueUrl": queue.url, "WaitTimeSeconds": 20}))
        queue.until_counts(0, 1, 0)
        assert node.stop() == 0
        assert wire.answer().body == b"{}"
    node.start()
    queue.delete(message)
    queue.send("delayed")
    queue.until_counts(0, 0, 1)
    client.close()
