"""CORS headers on every kind of response, from the leader and through another node."""

from functools import partial

import httpx
import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from sprawl._native import CorsFilter
from tests.support.api.calls import retry_unavailable, store
from tests.support.api.raw_http import chunked, request
from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.sharded import leader_first

APP = "https://app.test"
OTHER = "https://app.test.other.test"
ALLOW = "Access-Control-Allow-Origin"
MESSAGES = "/v1/topics/t/messages"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("cors"), no_failover=True)
    try:
        for name in "abc":
            nodes.start(
                name, *nodes.all[:1], SPRAWL_CORS_ORIGINS="http://x.test, HTTPS://App.test/"
            )
        until_all_vote(nodes.all)
        store(nodes.all[0], "t", "first")
        yield leader_first(nodes.all, "t")
    finally:
        nodes.close()


@pytest.fixture(params=[0, 2], ids=["leader", "forwarded"])
def page(cluster, request):
    headers = {"Origin": APP, "Sec-Fetch-Site": "cross-site"}
    with httpx.Client(base_url=cluster[request.param].url, headers=headers, timeout=60) as client:
        yield client


@pytest.mark.long
def test_only_the_listed_origin_can_write_or_read_responses(page):
    lines = {"Content-Type": "application/x-ndjson"}
    for method, path, body, headers, status in [
        ("POST", MESSAGES, b"x", {}, 201),
        ("POST", MESSAGES, [b'{"payload":"x"}\n'], lines, 200),
        ("POST", "/publish", b'{"topic":"t","payload":"x"}', {}, 200),
        ("POST", MESSAGES, b"x", {"Sprawl-TTL": "soon"}, 400),
        ("HEAD", "/v1/topics/t", None, {}, 200),
        ("GET", MESSAGES, None, {}, 200),
        ("GET", "/v1/missing", None, {}, 404),
        ("PUT", f"/v1/subscriptions/s{page.base_url.port}", b'{"topics":["t"]}', {}, 201),
        ("OPTIONS", MESSAGES, None, {"Access-Control-Request-Method": "POST"}, 204),
    ]:
        send = partial(page.request, method, path, content=body)
        denied = retry_unavailable(partial(send, headers=headers | {"Origin": OTHER}))
        assert denied.status_code == (status if method in {"GET", "HEAD"} else 403)
        assert ALLOW not in denied.headers and "Origin" in denied.headers["Vary"]
        allowed = retry_unavailable(partial(send, headers=headers))
        assert (allowed.status_code, allowed.headers.get(ALLOW)) == (status, APP), allowed.text


def test_streams(page):
    path = f"{MESSAGES}?from=earliest"
    with page.stream("GET", path, headers={"Accept": "text/event-stream"}) as events:
        assert events.headers[ALLOW] == APP
        assert "first" in next(line for line in events.iter_lines() if line.startswith("data"))
    url = f"ws://127.0.0.1:{page.base_url.port}{path}"
    with connect(url, origin=APP, proxy=None) as socket:
        socket.send('{"credit":{"messages":1}}')
        assert "first" in socket.recv(60)
    with pytest.raises(InvalidStatus, match="403"), connect(url, origin=OTHER, proxy=None):
        pass


def test_listed_origin_cannot_use_host_only_operations(page):
    assert page.post("/v1/node/clock:accept").json()["code"] == "foreign_origin"


@pytest.mark.parametrize("size", [1, 2, 7, 10_000])
@pytest.mark.parametrize("allowed", [APP, "*"])
def test_filter_matches_pipelined_responses_however_they_are_split(size, allowed):
    def split(data):
        return [data[at : at + size] for at in range(0, len(data), size)]

    decoy = request("GET", "/", Origin=APP)
    body = b"HTTP/1.1 200 OK\r\n\r\n"
    sized = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n" % len(body)
    streamed = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n"
    granted = f"{ALLOW}: {allowed}\r\nAccess-Control-Expose-Headers: *\r\n".encode()
    exchanges = [
        (request("POST", "/", decoy), sized, b"", body),
        (request("HEAD", "/", Origin=APP), sized, granted, b""),
        (
            request("POST", "/", chunked(decoy), Transfer_Encoding="chunked"),
            streamed,
            b"",
            chunked(body),
        ),
        (request("GET", "/"), sized, b"", body),
        (decoy, b"HTTP/1.1 101 Switching Protocols\r\n", granted, body),
    ]
    cors = CorsFilter([allowed])
    for part in split(b"".join(sent for sent, *_ in exchanges)):
        cors.observe(part)
    assert cors.rewrite(b"HTTP/1.1 100 Continue\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
    written = b"".join(head + b"\r\n" + rest for _, head, _, rest in exchanges)
    expected = b"".join(b"%bVary: Origin\r\n%b\r\n%b" % row[1:] for row in exchanges)
    assert b"".join(map(cors.rewrite, split(written))) == expected
