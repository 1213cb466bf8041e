"""Streams, uploads and host-only operations with and without a proxy."""

import json
import subprocess
import sys

import httpx
import pytest

from tests.support.polling import until
from tests.support.programs.nginx import MINIMAL, RECOMMENDED, nginx_proxy

SSE = {"Accept": "text/event-stream"}
NDJSON = {"Content-Type": "application/x-ndjson"}


def first_payload(stream):
    line = next(line for line in stream.iter_lines() if '"payload"' in line)
    return json.loads(line.removeprefix("data: "))["payload"]


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("site", [MINIMAL, RECOMMENDED], ids=["minimal", "recommended"])
@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
def test_nginx_does_not_buffer_streams(node_urls, topic, path, site, accept):
    subscription = f"/v1/subscriptions/{topic}"
    with nginx_proxy(node_urls, site) as url, httpx.Client(base_url=url, timeout=60) as proxy:
        proxy.put(subscription, json={"topics": [topic]}).raise_for_status()
        for target in (f"{path}?from=latest", f"{subscription}:pull"):
            with proxy.stream("GET", target, headers={"Accept": accept}) as stream:
                proxy.post(path, content="live").raise_for_status()
                assert first_payload(stream) == "live"


@pytest.mark.parametrize("position", ["latest", "-1ns"])
@pytest.mark.parametrize("suffix", ["", ".new", ".*"])
def test_initial_event_id_resumes_before_the_first_message(http, topic, path, position, suffix):
    http.post(path, content="old").raise_for_status()
    until(lambda: http.get(path).json()["messages"])
    target = f"/v1/topics/{topic}{suffix}/messages"
    with http.stream("GET", f"{target}?from={position}", headers=SSE) as stream:
        lines = stream.iter_lines()
        field, cursor = next(lines).split(": ")
        assert (field, next(lines)) == ("id", "")
    http.post(target.replace("*", "new"), content="missed").raise_for_status()
    headers = SSE | {"Last-Event-ID": cursor}
    with http.stream("GET", f"{target}?from={position}", headers=headers) as stream:
        assert first_payload(stream) == "missed"


@pytest.mark.long
@pytest.mark.parametrize("count", [1_000, 110_000])
def test_client_that_reads_only_after_sending_can_upload_to_a_new_topic(base_url, topic, count):
    url = f"{base_url}/v1/topics/{topic}.new/messages"
    body = b"".join(b'{"payload":"%0100d"}\n' % number for number in range(count))
    response = httpx.post(url, content=body, headers=NDJSON, timeout=60)
    assert [json.loads(line)["offset"] for line in response.iter_lines()] == list(range(count))


@pytest.mark.needs("nginx")
def test_host_only_operation_is_forbidden_through_nginx(http, proxy_url, topic):
    response = httpx.delete(f"{proxy_url}/v1/topics/{topic}", timeout=60)
    assert (response.status_code, response.json()["code"]) == (403, "forbidden")
    assert http.delete(f"/v1/topics/{topic}").status_code == 204


@pytest.mark.parametrize(
    "headers",
    [
        {"Forwarded": "for=127.0.0.1"},
        {"X-Forwarded-For": "127.0.0.1"},
        {"X-Forwarded-For": ""},
        {"X-Real-IP": "127.0.0.1"},
        {"Via": "1.1 proxy"},
        {"Host": "sprawl.internal"},
    ],
)
def test_proxied_request_is_not_local(http, node_urls, topic, headers):
    for url in node_urls:
        assert http.delete(f"{url}/v1/topics/{topic}", headers=headers).status_code == 403
    assert http.get(f"/v1/topics/{topic}", headers=headers).status_code == 200


@pytest.mark.needs("namespaces", "curl")
def test_node_bound_to_its_own_ip_accepts_its_own_host(tmp_path):
    """The address is on the loopback device of a private network namespace."""
    script = """
        ip link set lo up
        ip address add 192.0.2.1/32 dev lo
        "$0" -c 'from sprawl.cli.node import main; main()' -httpAddr=192.0.2.1 -bindAddr=127.0.0.1 >&2 &
        trap "kill $!; wait" EXIT
        url=http://192.0.2.1:8080/v1/topics/t
        curl -sf --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused -X PUT $url >&2
        curl -s --noproxy '*' -w '%{http_code}' -X DELETE $url
    """
    command = ["unshare", "--net", "sh", "-ec", script, sys.executable]
    assert subprocess.check_output(command, cwd=tmp_path, text=True) == "204"


@pytest.mark.needs("nginx")
def test_nginx_rejects_an_upload_that_it_could_not_relay(http, proxy_url, path):
    body = b'{"payload":"x"}\n' * (2**20 + 1)
    assert httpx.post(proxy_url + path, content=body, headers=NDJSON, timeout=60).status_code == 413
    assert http.get(path).json()["messages"] == []
