"""Tokens, JWTs, tickets and audit records on real nodes."""

import json
import sys
from contextlib import suppress

import httpx
import pytest

from sprawl.cli.ctl.app import main
from sprawl.security.auth_file import create_token, revoke_token
from sprawl.security.principal import Principal
from tests.support.api.calls import retry_unavailable
from tests.support.nodes.cluster import DISKLESS
from tests.support.nodes.process import StartFailed
from tests.support.polling import until
from tests.support.security.issuer import Issuer

SECRET = {"SPRAWL_CLUSTER_SECRET": "s" * 32}
MESSAGES = "/v1/topics/orders/messages"
# Differs from the nodes' address, except on macOS, which has only one loopback address.
CLIENT = "127.0.0.9" if sys.platform == "linux" else "127.0.0.1"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "auth.conf"


@pytest.fixture
def admin(file):
    return create_token(file, Principal("ops", admin=True))


@pytest.fixture
def http():
    with httpx.Client(timeout=60) as client:
        yield client


def send(http, node, token, method="GET", path="/v1/topics", body=None):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return retry_unavailable(
        lambda: http.request(method, node.url + path, json=body, headers=headers)
    )


@pytest.mark.parametrize(
    ("text", "settings", "cause"),
    [
        (None, {}, "cannot read auth file"),
        ("\ntoken x admin", {}, "line 2"),
        ("", {"SPRAWL_JWT_ISSUER": "us"}, "-jwtAudience"),
        ("", {"SPRAWL_JWT_ISSUER": "us", "SPRAWL_JWT_AUDIENCE": "a"}, "not an https:// URL"),
        ("", {"SPRAWL_AUDIT_FILE": "."}, "-auditFile: cannot write"),
    ],
)
def test_invalid_configuration_prevents_startup(nodes, file, text, settings, cause):
    if text is not None:
        file.write_text(text)
    with pytest.raises(StartFailed, match=cause) as raised:
        nodes.start("one", SPRAWL_AUTH_FILE=str(file), **settings)
    assert raised.value.status == 2


def test_reload_follows_symbolic_links_and_ignores_a_broken_file(nodes, http, file, tmp_path):
    def mount(version):
        (tmp_path / "..new").symlink_to(version)
        (tmp_path / "..new").replace(tmp_path / "..data")

    tokens = {}
    for version in ("old", "broken", "new"):
        (tmp_path / version).mkdir()
        tokens[version] = create_token(tmp_path / version / "auth", Principal("ops", admin=True))
    (tmp_path / "broken/auth").write_text("\nnonsense")
    file.symlink_to("..data/auth")
    mount("old")
    node = nodes.start("one", SPRAWL_AUTH_FILE=str(file))
    mount("broken")
    until(lambda: "line 2: expected token" in node.log.read_text())
    assert send(http, node, tokens["old"]).status_code == 200
    mount("new")
    until(lambda: send(http, node, tokens["old"]).status_code == 401)
    assert send(http, node, tokens["new"]).status_code == 200


def test_a_jwt_works_across_a_restart_while_the_issuer_is_down(nodes, http, file):
    file.write_text("jwt groups=shop publish=orders read=orders")
    with Issuer().serving() as issuer:
        settings = {"SPRAWL_JWT_ISSUER": issuer.url, "SPRAWL_JWT_AUDIENCE": "sprawl"}
        node = nodes.start("one", SPRAWL_AUTH_FILE=str(file), **settings)
        token = issuer.sign(groups=["shop"])
        for each, status in ((token, 201), (issuer.sign(), 403), (issuer.sign(aud="x"), 401)):
            assert send(http, node, each, "POST", MESSAGES, 1).status_code == status
        issuer.override = 503, b""
        assert node.stop() == 0
        node.start()
        ticket = send(http, node, token, "POST", "/v1/tickets", {"topics": ["orders"]}).json()
        assert send(http, node, "", path=f"{MESSAGES}?ticket={ticket['ticket']}").status_code == 200
        assert node.stop() == 0
    assert node.log.read_text().count("outcome=denied user=jwt:ada") == 1
    assert token not in node.log.read_text()


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.long)])
@pytest.mark.no_failover
def test_a_ticket_works_on_every_node_until_its_token_is_revoked(nodes, http, file, admin, count):
    # The token could use both subscriptions, so only the ticket's scope keeps it from one.
    web = Principal("web", read=("orders", "refunds"), subscriptions=("ours", "theirs"))
    token = create_token(file, web)
    settings = {"SPRAWL_AUTH_FILE": str(file), "SPRAWL_LOG_LEVEL": "debug"} | SECRET
    for name, storage in (("one", {}), ("two", {}), ("proxy", DISKLESS))[:count]:
        last = nodes.start(name, *nodes.all[:1], **settings, **storage)
    send(http, last, admin, "POST", MESSAGES, 1).raise_for_status()
    for name in ("ours", "theirs"):
        config = {"topics": ["orders"], "from": "earliest"}
        send(http, last, admin, "PUT", f"/v1/subscriptions/{name}", config).raise_for_status()
    for body, status in (({}, 400), ({"topics": ["a b"]}, 400), ({"topics": [">"]}, 403)):
        assert send(http, last, token, "POST", "/v1/tickets", body).status_code == status
    scope = {"topics": ["orders"], "subscription": "ours"}
    ticket = send(http, last, token, "POST", "/v1/tickets", scope).json()["ticket"]

    def stream(node, path, method="GET"):
        url = f"{node.url}{path}?ticket={ticket}"
        # A revocation closes the connection after its stream, so it must not be reused.
        headers = {"Accept": "text/event-stream", "Connection": "close"}
        return http.stream(method, url, headers=headers)

    def status_of(*request):
        with stream(*request) as response:
            return response.status_code

    for node in nodes.all:
        until(lambda node=node: status_of(node, MESSAGES) == 200)
        until(lambda node=node: status_of(node, "/v1/subscriptions/ours:pull") == 200)
        assert status_of(node, "/v1/subscriptions/theirs:pull") == 403
        assert status_of(node, "/v1/topics/refunds/messages") == 403
        assert status_of(node, "/v1/tickets", "POST") == status_of(node, MESSAGES, "POST") == 401
    with stream(last, MESSAGES) as response, suppress(httpx.RemoteProtocolError, httpx.ReadError):
        assert response.status_code == 200
        revoke_token(file, "web")
        response.read()
    for node in nodes.all:
        until(lambda node=node: status_of(node, MESSAGES) == 401)
        assert not any(secret[:30] in node.log.read_text() for secret in (ticket, token, admin))


@pytest.mark.long
@pytest.mark.parametrize("user", ["ops", "-"])
@pytest.mark.no_failover
def test_a_forwarded_change_is_recorded_once_with_its_client(nodes, file, admin, user):
    settings = {
        "SPRAWL_AUTH_FILE": str(file) if user == "ops" else "",
        "SPRAWL_LOG_FORMAT": "json",
    } | SECRET
    first = nodes.start("one", **settings)
    nodes.start("two", first, **settings)
    proxy = nodes.start("proxy", first, **settings, **DISKLESS)
    changes = [
        ("PUT", "/v1/topics/orders", {"retention": {"count": 5}}),
        ("PUT", "/v1/subscriptions/first", {"topics": ["orders"]}),
        ("PUT", "/consumer-groups/g", {"topic": "orders"}),
        ("DELETE", "/consumer-groups/g", None),
    ]
    with httpx.Client(transport=httpx.HTTPTransport(local_address=CLIENT), timeout=60) as http:
        for change in changes:
            send(http, proxy, admin, *change).raise_for_status()
    lines = [line for node in nodes.all for line in node.log.read_text().splitlines()]
    records = [json.loads(line) for line in lines if '"outcome":"ok"' in line]
    found = sorted((r["method"], r["path"], r["user"], r["address"]) for r in records)
    assert found == sorted((method, path, user, CLIENT) for method, path, _ in changes)


@pytest.mark.long
def test_doctor_names_the_nodes_whose_rules_differ(nodes, file, admin, capsys):
    def doctor():
        return main(["doctor", "-n", first.url, "--token", admin]), capsys.readouterr().out

    copy = file.with_name("copy")
    copy.write_text(f"{file.read_text()}certificate extra admin\n")
    first = nodes.start("one", SPRAWL_AUTH_FILE=str(file), **SECRET)
    nodes.start("two", first, SPRAWL_AUTH_FILE=str(copy), **SECRET)
    # Without the file, the third node could not join.
    third = nodes.start("three", first, SPRAWL_AUTH_FILE=str(file), **SECRET)
    third.stop()
    third.settings |= {"SPRAWL_AUTH_FILE": "", "SPRAWL_DISABLE_AUTHENTICATION": "true"}
    third.start()
    status, output = until(lambda: "no response" not in (result := doctor())[1] and result)
    assert status == 1
    for text in ("access rules differ", "on one;", "on two;", "no authentication on three"):
        assert text in output
    until(lambda: main(["doctor", "-n", first.url, "--token", admin, "--ignore", "rules"]) == 0)
    third.stop()
    copy.write_text(f"# A copy.\n{file.read_text()}")
    third.settings |= {"SPRAWL_AUTH_FILE": str(file), "SPRAWL_DISABLE_AUTHENTICATION": "false"}
    third.start()
    until(lambda: doctor()[0] == 0)
