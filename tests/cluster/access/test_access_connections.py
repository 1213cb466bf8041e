"""Pipelining, request bodies, quotas and revocation on authenticated connections."""

import time
from contextlib import ExitStack, suppress

import pytest
from websockets.exceptions import ConnectionClosed

from sprawl.security.auth_file import revoke_token
from sprawl.security.principal import Principal
from tests.cluster.access.raw_connections import dial, statuses
from tests.support.polling import until

MESSAGES = "/v1/topics/orders.wire/messages"
POST = f"POST {MESSAGES}"
UPLOAD = ("Content-Type: application/x-ndjson", "Transfer-Encoding: chunked")


def read_until_closed(connection):
    deadline_s = time.monotonic() + 20
    with suppress(ConnectionResetError):
        while connection.recv(65_536):
            assert time.monotonic() < deadline_s


def test_each_pipelined_request_has_its_own_credential(secured):
    cases = [("producer", 201), (None, 401), ("app", 201), ("consumer", 403), ("invalid", 401)] * 3
    cases += [(None, 401)] * 1_100
    data = b"".join(secured.head(role, POST, "Content-Length: 1") + b"x" for role, _ in cases)
    for node in secured.nodes:
        with dial(node, data) as connection:
            assert statuses(connection, len(cases)) == [status for _, status in cases]


def test_a_denial_does_not_overtake_earlier_responses(secured):
    lines = (POST, "POST /v1/topics/secret.pay/messages", POST)
    data = b"".join(secured.head("producer", line, "Content-Length: 1") + b"x" for line in lines)
    for node in secured.nodes:
        with dial(node, data) as connection:
            assert statuses(connection, 3) == [201, 403, 201]


@pytest.mark.parametrize(("role", "status"), [(None, 401), ("consumer", 403)])
def test_a_denial_precedes_the_body_which_is_then_skipped(secured, role, status):
    node = secured.nodes[-1]
    body = secured.head("admin", "GET /nowhere") * 10_000
    for framing, data in (
        (f"Content-Length: {len(body)}", body),
        (UPLOAD[1], b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)),
    ):
        with dial(node, secured.head(role, POST, framing)) as connection:
            assert statuses(connection) == [status]
            connection.sendall(data + secured.head(None, "GET /status"))
            assert statuses(connection) == [200]
    with dial(node, secured.head(role, POST, UPLOAD[1], "Expect: 100-continue")) as connection:
        assert statuses(connection) == [status]
        read_until_closed(connection)


def test_the_request_quota_spans_connections_and_recovers(secured):
    def publish():
        return secured.call("few-requests", "POST", MESSAGES, headers={"Connection": "close"})

    rejected = until(lambda: (response := publish()).status_code == 429 and response)
    assert rejected.headers["retry-after"] == "1"
    assert secured.call("producer", "POST", MESSAGES).status_code == 201
    until(lambda: publish().status_code == 201)


def test_a_large_publish_overdraws_the_byte_quota(secured):
    secured.ok("few-bytes", "POST", MESSAGES, content=b"x" * 10_000)
    rejected = secured.call("few-bytes", "POST", MESSAGES, content=b"x")
    assert rejected.status_code == 429
    assert 30 < int(rejected.headers["retry-after"]) <= 100
    secured.ok("few-bytes", "GET", "/v1/whoami")


def test_a_pipelined_chunked_publish_is_charged(secured):
    upload = secured.head("few-chunks", POST, UPLOAD[1]) + b"4000\r\n%b\r\n0\r\n\r\n" % bytes(
        0x4000
    )
    probe = secured.head(None, "GET /status")
    with dial(secured.nodes[-1], probe + upload + probe + upload) as connection:
        assert statuses(connection, 4) == [200, 201, 200, 429]


def test_a_websocket_over_the_byte_quota_is_paused(secured):
    with secured.websocket("slow-stream", MESSAGES, secured.nodes[-1]) as stream:
        stream.close_timeout = 0
        stream.send('{"publish":{"payload":"%s"}}' % list(range(10_000)))  # noqa: UP031
        assert "receipt" in stream.recv(10)
        stream.send('{"publish":{"payload":"x"}}')
        with pytest.raises(TimeoutError):
            stream.recv(0.3)
    assert secured.call("slow-stream", "POST", MESSAGES).status_code == 429


def test_the_connection_quota_is_released_on_close(secured):
    with dial(secured.nodes[-1], secured.head("one-connection", POST)) as connection:
        assert statuses(connection) == [201]
        rejected = secured.call("one-connection", "GET", "/v1/whoami")
        assert (rejected.status_code, rejected.headers["retry-after"]) == (429, "1")
    until(lambda: secured.call("one-connection", "GET", "/v1/whoami").is_success)


@pytest.mark.parametrize("cause", ["revoked", pytest.param("expired", marks=pytest.mark.long)])
def test_open_requests_end_with_their_credential(secured, cause):
    quiet, pull = "/v1/topics/orders.quiet/messages?from=latest", "/v1/subscriptions/quiet:pull"
    secured.publish("orders.quiet")
    assert secured.subscribe("admin", "quiet", "orders.never").is_success
    expiry = int(time.time()) + 10 if cause == "expired" else None
    rights = {"publish": (">",), "read": (">",), "subscriptions": ("quiet",)}
    secured.add(Principal(cause, **rights, expires_at_s=expiry))
    streams = [
        secured.head(cause, f"GET {path}", f"Accept: {kind}")
        for path in (quiet, pull)
        for kind in ("text/event-stream", "application/x-ndjson")
    ] + [secured.head(cause, POST, *UPLOAD)]
    polls = [
        secured.head(cause, f"GET {quiet}&wait=60"),
        secured.head(cause, f"POST {pull}", "Content-Length: 13") + b'{"wait_s":60}',
    ]
    read = secured.head(cause, "GET /v1/topics/orders.quiet/messages")
    with ExitStack() as stack:
        enter, nodes = stack.enter_context, secured.nodes
        waiting = [enter(dial(node, data)) for node in nodes for data in polls]
        streaming = [enter(dial(node, data)) for node in nodes for data in streams]
        idle = [enter(dial(node, read)) for node in nodes]
        assert all(statuses(connection) == [200] for connection in streaming + idle)
        sockets = [enter(secured.websocket(cause, p, n)) for n in nodes for p in (quiet, pull)]
        unaffected = enter(secured.websocket("app", quiet, nodes[-1]))
        if cause == "revoked":
            revoke_token(secured.path, cause)
        for connection in waiting + streaming:
            read_until_closed(connection)
        for stream in sockets:
            with pytest.raises(ConnectionClosed):
                stream.recv(20)
        for connection in idle:
            connection.sendall(read)
            assert statuses(connection) == [401]
        unaffected.send('{"publish":{"payload":"x"}}')
        assert "receipt" in unaffected.recv(30)
