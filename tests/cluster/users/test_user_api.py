"""``/v1/users``, ``sprawlctl token`` and SASL logins on one node."""

import json
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest

from sprawl.cli.ctl.app import main
from sprawl.limits import REVOCATION_GRACE_S
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.security.rules import generate_token, hash_token
from tests.support.kafka.nodes import connect
from tests.support.kafka.scram import ScramClient
from tests.support.kafka.wire import batch
from tests.support.nodes.cluster import Nodes, close_and_report
from tests.support.polling import until
from tests.support.programs.child_process import ROOT
from tests.support.security.users import Admin, login_status, send

AUTHENTICATION_FAILED = 58


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    return Admin(tmp_path_factory.mktemp("users"))


@pytest.fixture(scope="module")
def node(admin):
    for nodes in close_and_report(Nodes(admin.file.parent), admin.file.parent):
        yield nodes.start("one", **admin.settings())


@pytest.fixture
def token_command(node, admin, capsys):
    def run(*words, status=0):
        result = main(["token", *map(str, words), "-n", node.url, "--token", admin.token])
        output = capsys.readouterr()
        assert result == status, output
        return (output.err if status else output.out).strip()

    return run


def plain_login(wire, user, password):
    assert not wire.call(17, 1, {"mechanism": "PLAIN"}).error_code
    return wire.call(36, 2, {"auth_bytes": f"\0{user}\0{password}".encode()})


def accepts_password(node, user, password):
    with connect(node) as scram, connect(node) as plain:
        code = ScramClient(user, password).login(scram).error_code
        assert plain_login(plain, user, password).error_code == code
    return code == 0


def test_a_token_is_created_edited_rotated_and_revoked(node, token_command):
    first = token_command("create", "shop", "--publish", "a.>", "--monitor", "--connections", 9)
    assert "already exists" in token_command("create", "shop", "--admin", status=1)
    token_command("edit", "shop", "--publish", "b, c", "--read", "a.>", "--request-rate", 500)
    token_command("edit", "shop", "--remove", "--publish", "b", "--monitor")
    token_command("edit", "shop", "--replace", "--read", "")
    assert "  publish=a.>,c request-rate=500 connections=9" in token_command("list")
    assert send(node, first).json()["publish"] == ["a.>", "c"]

    second = token_command("rotate", "shop")
    assert [login_status(node, one) for one in (first, second)] == [200, 200]
    third = token_command("rotate", "shop", "--overlap", 0)
    assert [login_status(node, one) for one in (first, second, third)] == [401, 401, 200]
    assert token_command("revoke", "shop") == "revoked shop on all nodes"
    assert login_status(node, third) == 401

    log = node.log.read_text()
    for action in ("create", "edit", "rotate", "revoke"):
        assert f"action={action}_user outcome=ok user=ops" in log
    assert not any(one in log or hash_token(one) in log for one in (first, second, third))


def test_a_repeated_request_with_a_given_secret_changes_nothing(node, admin):
    old, new = generate_token(), generate_token()
    for _ in range(2):
        admin.create(node, "retried", token=old, scram=True)
    for _ in range(2):
        admin.call(node, "POST", "/v1/users/retried:rotate", token=new)
    assert accepts_password(node, "retried", old) and accepts_password(node, "retried", new)
    taken = admin.request(node, "POST", "/v1/users", {"name": "other", "token": old})
    assert taken.json()["code"] == "user_conflict"


@pytest.mark.parametrize(
    ("method", "path", "body", "cause"),
    [
        ("POST", "", {}, "name is required"),
        ("POST", "", {"name": "$node"}, "reserved"),
        ("POST", "", {"name": "jwt:ada"}, "JWT"),
        ("POST", "", {"name": "*"}, "cannot log in"),
        ("POST", "", {"name": "a\n"}, "printable"),
        ("POST", "", {"name": "a", "token": "short"}, "32 random bytes"),
        ("POST", "", {"name": "a", "password": ""}, "empty"),
        ("POST", "", {"name": "a", "password": 987654321}, "must be a string"),
        ("POST", "", {"name": "a", "read": ["a b"]}, "not a topic"),
        ("POST", "", {"name": "a", "expires": "soon"}, "not a date"),
        ("POST", "", {"name": "a", "quotas": {"connections": -1}}, "/quotas/connections"),
        ("POST", "", {"name": "cert:a", "password": "x"}, "no token or password"),
        ("POST", "/a:rotate", {}, "does not exist"),
        ("PATCH", "/a", {"admin": True}, "does not exist"),
        ("PATCH", "/*", {"admin": True}, "only the default quotas"),
        ("DELETE", "/a", None, "does not exist"),
        ("DELETE", "/ops", None, "defined in the auth file"),
    ],
)
def test_an_invalid_change_is_rejected(node, admin, method, path, body, cause):
    response = admin.request(node, method, f"/v1/users{path}", body)
    assert response.is_client_error and cause in response.json()["detail"]


def test_removing_a_subscription_name_never_widens_access(node, admin):
    admin.create(node, "narrow", read=["a"], subscriptions=["narrow-*"])
    body = {"mode": "remove", "subscriptions": ["narrow-*"]}
    assert "allow all names" in admin.request(node, "PATCH", "/v1/users/narrow", body).text


def test_users_are_listed_in_pages(node, admin):
    names = ["op/a", "op:b", "opé"]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: admin.create(node, name), names))
    first = admin.call(node, "GET", "/v1/users?prefix=op&limit=3")
    last = admin.call(node, "GET", f"/v1/users?prefix=op&page_token={first['next_page_token']}")
    assert [one["name"] for one in first["users"] + last["users"]] == sorted([*names, "ops"])
    assert admin.call(node, "GET", "/v1/users/op%2Fa")["source"] == "cluster"


def test_both_passwords_work_during_a_rotation(node, admin):
    admin.create(node, "java", password="old päss ")
    admin.call(node, "POST", "/v1/users/java:rotate", password="new-password")
    for password, is_valid in (("old päss ", True), ("new-password", True), ("old päss", False)):
        assert accepts_password(node, "java", password) == is_valid
    assert not accepts_password(node, "unknown", "new-password")
    assert login_status(node, "new-password") == 401
    assert "new-password" not in node.log.read_text()


def test_reauthentication_may_change_the_secret_but_not_the_user(node, admin):
    old = admin.create(node, "renewing")
    new = admin.call(node, "POST", "/v1/users/renewing:rotate")["token"]
    with connect(node) as wire:
        assert plain_login(wire, "", old).session_lifetime
        assert not plain_login(wire, "", new).error_code
        assert plain_login(wire, "", admin.token).error_code == AUTHENTICATION_FAILED
        assert wire.is_closed()


@pytest.mark.long
def test_the_end_of_an_overlap_closes_the_old_secrets_connections(node, admin):
    old = admin.create(node, "overlap")
    with connect(node) as wire:
        assert not plain_login(wire, "", old).error_code
        admin.call(node, "POST", "/v1/users/overlap:rotate", overlap_s=1)
        assert wire.is_closed()
    assert login_status(node, old) == 401


@pytest.mark.long
def test_open_connections_follow_changed_rights(node, admin):
    path, token = "/v1/topics/live/messages", admin.create(node, "live", read=["live"])
    admin.call(node, "PUT", "/v1/topics/live")
    headers = {"Authorization": f"Bearer {token}", "Accept": "text/event-stream"}
    with (
        connect(node) as wire,
        httpx.stream("GET", node.url + path, headers=headers, timeout=60) as stream,
    ):
        lines = stream.iter_lines()
        assert not plain_login(wire, "", token).error_code
        admin.call(node, "POST", "/v1/users/live:rotate")
        admin.call(node, "PATCH", "/v1/users/live", publish=["live"])
        until(lambda: not wire.produce("live", batch(b"early")).error_code)
        time.sleep(2 * REVOCATION_GRACE_S)
        assert not wire.produce("live", batch(b"still open")).error_code
        assert any("still open" in line for line in lines)

        admin.call(node, "PATCH", "/v1/users/live", publish=[], read=[])
        assert wire.is_closed()
        with suppress(httpx.RemoteProtocolError, httpx.ReadError):
            list(lines)


@pytest.mark.long
def test_an_imported_user_takes_over_when_its_line_is_removed(node, admin, token_command, capsys):
    def source():
        return admin.request(node, "GET", "/v1/users/legacy").json().get("source")

    token = create_token(admin.file, Principal("legacy", read=("a",)), with_scram=True)
    until(lambda: source() == "file")
    copy = admin.file.with_name("copy.conf")
    copy.write_text(
        admin.file.read_text() + 'certificate "A B" monitor\njwt a=b admin\n', "utf-8-sig"
    )
    for result in ("imported", "unchanged"):
        rows = json.loads(token_command("import", copy, "-o", "json"))
        assert [one["result"] for one in rows] == ["skipped", result, result, "skipped"]
    assert "remove it from that file" in token_command("revoke", "legacy", status=1)
    assert main(["token", "revoke", "legacy", "--file", str(admin.file)]) == 0
    assert "revoked" not in capsys.readouterr().out
    until(lambda: source() == "cluster")
    assert accepts_password(node, "legacy", token)
    token_command("rotate", "legacy", "--overlap", 0)
    assert "1 of 4 rules conflict" in token_command("import", copy, status=1)
    assert login_status(node, token) == 401
    assert hash_token(token) not in node.log.read_text()


def test_health_and_metrics_show_expiring_credentials(node, admin, token_command):
    def problems(token):
        found = send(node, token, path="/health?detailed=true").json()["problems"]
        return " ".join(one["detail"] for one in found if one["code"] == "credential_expiring")

    token = token_command("create", "intern", "--monitor", "--expires", "2d")
    assert "intern" in problems(admin.token)
    assert problems(token) and "intern" not in problems(token)
    headers = {"Authorization": f"Bearer {token}", "Accept": "text/plain"}
    metrics = httpx.get(f"{node.url}/metrics", headers=headers).text
    assert "\nsprawl_expiring_credentials 1\n" in metrics
    token_command("edit", "intern", "--expires", "never")
    assert not problems(admin.token)


def test_the_guides_team_token_lists_and_redrives_its_dead_letters(node, admin, token_command):
    def call(method, suffix, **body):
        response = send(node, token, method, f"/v1/subscriptions/billing-eu{suffix}", body or None)
        assert response.is_success, response.text
        return response

    options = (ROOT / "docs/security.md").read_text().split("token create billing")[1]
    token = token_command("create", "billing", *shlex.split(options.split(" > ")[0]))
    admin.call(node, "PUT", "/v1/topics/orders.eu")
    call("PUT", "", topics=["orders.eu"])
    admin.call(node, "POST", "/v1/topics/orders.eu/messages", state="unpaid")
    (message,) = call("POST", ":pull", wait_s=30).json()["messages"]
    call("POST", ":term", ack_ids=[message["ack_id"]])
    until(lambda: "unpaid" in call("GET", "/dead-letters").text)
    call("POST", ":redrive")
    assert "unpaid" in call("POST", ":pull", wait_s=30).text
