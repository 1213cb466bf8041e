"""Users across failovers, restarts and isolation."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import httpx
import pytest

from sprawl.limits import REPLY_WAIT_S_MAX
from tests.support.kafka.nodes import connect
from tests.support.nodes.cluster import DISKLESS
from tests.support.polling import until
from tests.support.security.users import Admin, login_status, send

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


@pytest.fixture
def admin(tmp_path):
    return Admin(tmp_path)


def grow(nodes, admin, count, **settings):
    for number in range(len(nodes.all), count):
        nodes.start(f"n{number}", *nodes.all[:1], **admin.settings(**settings))

    def is_settled():
        members = admin.call(nodes.all[0], "GET", "/v1/cluster")["members"]
        is_copied = all(one["replicas"] and not one["incoming"] for one in members)
        return is_copied and sum(one["voter"] for one in members) >= 3

    until(is_settled, timeout_s=180)


def test_a_node_that_missed_a_revocation_never_accepts_the_token(nodes, admin):
    first = nodes.start("n0", **admin.settings())
    kept = admin.create(first, "kept")
    grow(nodes, admin, 4)
    proxy = nodes.start("proxy", first, **admin.settings(**DISKLESS))
    created = admin.call(proxy, "POST", "/v1/users", name="revoked")
    for node in nodes.all:
        if node.node_id not in created["unconfirmed_nodes"]:
            assert login_status(node, created["token"]) == 200

    def add_right(node):
        admin.call(node, "PATCH", "/v1/users/kept", mode="add", read=[node.node_id])

    with ThreadPoolExecutor() as pool:
        list(pool.map(add_right, nodes.all))

    leader = admin.call(first, "GET", "/v1/slots")["slots"][0]["leader"]
    coordinator = next(node for node in nodes.all if node.node_id == leader)
    coordinator.kill()
    assert leader in admin.call(proxy, "DELETE", "/v1/users/revoked")["unconfirmed_nodes"]
    coordinator.start("/status")

    def is_rejected():
        status = login_status(coordinator, created["token"])
        assert status != 200
        return status == 401

    until(is_rejected)
    for node in nodes.all:
        assert login_status(node, created["token"]) == 401
        assert send(node, kept).json()["read"] == [one.node_id for one in nodes.all]


@pytest.mark.single_leader
def test_an_isolated_node_stops_trusting_its_copy(nodes, admin):
    grow(nodes, admin, 3, SPRAWL_USER_CACHE_TTL_S="5")
    isolated, *others = nodes.all
    token = admin.create(isolated, "shop", publish=["a"])
    with closing(HTTPConnection(isolated.url.removeprefix("http://"), timeout=60)) as waiting:
        body = json.dumps({"secret": "s" * 32, "wait_s": REPLY_WAIT_S_MAX})
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        waiting.request("POST", "/v1/topics/a/replies:receive", body, headers)
        for node in others:
            node.signal(signal.SIGSTOP)
        with pytest.raises(ConnectionError):
            waiting.getresponse()
    until(lambda: "method=- path=- status=503" in isolated.log.read_text())
    until(lambda: login_status(isolated, token) == 503)
    assert login_status(isolated, admin.token) == 200
    with connect(isolated) as wire:
        # An error code would be fatal to a Java client.
        wire.call(17, 1, {"mechanism": "PLAIN"})
        wire.send(36, 2, {"auth_bytes": f"\0shop\0{token}".encode()})
        assert wire.is_closed()
    for node in others:
        node.signal(signal.SIGCONT)
    for node in nodes.all:
        until(lambda node=node: login_status(node, token) == 200)


@pytest.mark.no_failover
def test_health_reports_differing_auth_files_until_they_match(nodes, admin):
    def differs():
        problems = admin.call(first, "GET", "/health?detailed=true")["problems"]
        return any(one["code"] == "auth_files_differ" for one in problems)

    copy = admin.file.with_name("copy")
    copy.write_text(f"{admin.file.read_text()}certificate extra admin\n")
    first = nodes.start("one", **admin.settings())
    nodes.start("two", first, **admin.settings(SPRAWL_AUTH_FILE=str(copy)))
    until(differs)
    copy.write_text(admin.file.read_text())
    until(lambda: not differs())


@pytest.mark.no_failover
def test_a_forwarded_connection_gets_added_rights(nodes, admin):
    first = nodes.start("one", **admin.settings())
    proxy = nodes.start("proxy", first, **admin.settings(**DISKLESS))
    headers = {"Authorization": f"Bearer {admin.create(proxy, 'shop', publish=['a'])}"}
    with httpx.Client(base_url=f"{proxy.url}/v1/topics", headers=headers, timeout=60) as http:
        until(lambda: http.post("/a/messages", content="x").is_success)
        admin.call(first, "PATCH", "/v1/users/shop", publish=["a", "b"])
        until(lambda: http.post("/b/messages", content="x").is_success, timeout_s=10)
