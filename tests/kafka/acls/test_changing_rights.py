"""A change of rights ends the access that it names, and no other."""

from contextlib import contextmanager, suppress

import httpx
import pytest

from sprawl.limits import REVOCATION_GRACE_S
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.kafka import acls
from tests.support.kafka.deployment import unique
from tests.support.kafka.nodes import connect
from tests.support.kafka.scram import MECHANISMS, ScramClient
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until
from tests.support.security.users import login_status, send

pytestmark = pytest.mark.long


@contextmanager
def for_all_users(secured, *texts):
    with secured.kafka() as wire:
        acls.create_acls(wire, "*", *texts)
        try:
            yield
        finally:
            acls.delete_acls(wire, principal_filter="User:*")


def ctl(secured, *arguments):
    return run_ctl(*arguments, "-n", secured.nodes[-1].url, "--token", secured.admin.token)


def test_a_denial_for_all_users_applies_to_the_auth_file(secured):
    topic = unique("t")
    token = create_token(secured.admin.file, Principal(topic, read=(f"{topic}.>",)))
    for name in (f"{topic}.open", f"{topic}.closed", f"{topic}-granted"):
        secured.call("PUT", f"/v1/topics/{name}")

    def statuses(name):
        path = f"/v1/topics/{name}/messages"
        return {send(node, token, "GET", path).status_code for node in secured.nodes}

    until(lambda: statuses(f"{topic}.closed") == {200})
    with for_all_users(secured, f"deny read topic {topic}.closed", f"allow read topic {topic}-*"):
        until(lambda: statuses(f"{topic}.closed") == {403})
        assert statuses(f"{topic}.open") == {200}
        assert statuses(f"{topic}-granted") == {403}


@pytest.mark.parametrize("path", ["topics/@.a/messages?follow=true", "subscriptions/@:pull"])
def test_only_a_related_change_ends_a_reader(secured, path):
    user = secured.user()
    topic, url = f"{user.name}.a", f"{secured.nodes[-1].url}/v1/{path.replace('@', user.name)}"
    secured.call("PATCH", f"/v1/users/{user.name}", read=[f"{user.name}.>", "other"])
    secured.call("PUT", f"/v1/topics/{topic}")
    assert user.request("PUT", "/v1/subscriptions/@", topics=[topic]).is_success
    headers = user.headers | {"Accept": "application/x-ndjson"}
    with httpx.stream("GET", url, headers=headers, timeout=60) as response:
        assert response.status_code == 200
        lines = response.iter_lines()
        with for_all_users(secured, f"deny read topic {user.name}.b", "deny read group other"):
            secured.call("PATCH", f"/v1/users/{user.name}", read=["other"], mode="remove")
            # Once another connection has lost the right, this one has been checked too.
            until(lambda: user.statuses("GET", "/v1/topics/other/messages") == {403})
            wait_s = int(REVOCATION_GRACE_S) + 2
            secured.call("GET", f"/v1/topics/{topic}/messages?from=latest&wait={wait_s}")
            secured.call("POST", f"/v1/topics/{topic}/messages", still="reading")
            assert next(line for line in lines if "reading" in line)
        with (
            for_all_users(secured, f"deny read topic {topic}"),
            suppress(httpx.RemoteProtocolError),
        ):
            # This times out unless the stream ends.
            list(lines)


def test_a_denial_applies_to_the_next_pull_of_an_open_connection(secured):
    user = secured.user()
    secured.call("PATCH", f"/v1/users/{user.name}", read=[user.name])
    secured.call("PUT", f"/v1/topics/{user.name}")
    assert user.request("PUT", "/v1/subscriptions/@", topics=[user.name]).is_success
    pull, read = f"/v1/subscriptions/{user.name}:pull", f"/v1/topics/{user.name}/messages"
    with httpx.Client(headers=user.headers) as client:

        def statuses(method, path):
            return {client.request(method, node.url + path).status_code for node in secured.nodes}

        until(lambda: statuses("POST", pull) == {200})
        with for_all_users(secured, f"deny read topic {user.name}"):
            # A denied read shows that the connection has its new rights.
            until(lambda: statuses("GET", read) == {403})
            assert statuses("POST", pull) == {403}


def test_many_bindings_for_all_users_are_enforced_through_every_node(secured):
    user = secured.user()
    bindings = [f"allow read topic filler{number}" for number in range(100)]
    secured.call("PUT", f"/v1/topics/{user.name}")
    secured.call("PUT", f"/v1/subscriptions/{user.name}", topics=[user.name])
    granted = f"allow read topic {user.name}", f"allow read group {user.name}"
    with for_all_users(secured, *bindings, *granted):
        assert user.status("GET", "/v1/topics/@/messages") == 200
        assert user.status("POST", "/v1/subscriptions/@:pull", wait_s=0) == 200
        assert user.status("POST", "/v1/subscriptions/@:pause") == 403


def test_a_token_can_be_revoked_by_its_value_and_is_never_logged(secured):
    first, second = secured.user(monitor=True), secured.user(monitor=True)
    newer = secured.call("POST", f"/v1/users/{first.name}:rotate")["token"]
    done = ctl(secured, "token", "revoke", first.token)
    assert f"revoked the previous token of {first.name} on" in done.stdout, done.stderr
    assert [login_status(secured.nodes[0], one) for one in (first.token, newer)] == [401, 200]
    assert f"revoked {first.name} on" in ctl(secured, "token", "revoke", newer).stdout
    assert secured.call("DELETE", f"/v1/users/{second.token}")["user"] == second.name
    again = ctl(secured, "token", "revoke", newer)
    assert again.returncode and newer not in again.stderr
    for node in secured.nodes:
        assert {login_status(node, one) for one in (newer, second.token)} == {401}
        assert not any(one in node.log.read_text() for one in (first.token, newer, second.token))


def test_a_first_subscription_name_keeps_the_queues_of_its_user(secured):
    user = secured.user(read=["mail.>"])
    assert user.request("PUT", "/v1/subscriptions/@", topics=["mail.in"]).is_success
    done = ctl(secured, "token", "edit", user.name, "--subscription", added := unique("news"))
    assert f"is now limited to: {added} {user.name}" in done.stderr
    assert user.status("POST", "/v1/subscriptions/@:pull", wait_s=0) == 200


def test_a_password_that_is_replaced_for_one_mechanism_ends_everywhere(secured):
    name, node = unique("u"), secured.nodes[0]
    leaked = secured.call("POST", "/v1/users", name=name, scram=True, monitor=True)["token"]

    def logins(password):
        with connect(node) as scram, connect(node) as plain:
            assert not plain.call(17, 1, {"mechanism": "PLAIN"}).error_code
            return [
                not ScramClient(name, password).login(scram).error_code,
                not plain.call(36, 2, {"auth_bytes": f"\0{name}\0{password}".encode()}).error_code,
            ]

    assert logins(leaked) == [True, True]
    with secured.kafka() as wire:
        assert not acls.set_password(wire, name, "new", 512)
        assert logins(leaked) == [False, False] and login_status(node, leaked) == 401
        assert logins("new") == [False, True]
        assert not acls.set_password(wire, name, "new", 256)
    assert logins("new") == [True, True]
    assert secured.call("GET", f"/v1/users/{name}")["scram"] == list(MECHANISMS)


def test_doctor_names_a_user_whose_old_password_still_works(secured):
    name = unique("u")
    secured.admin.create(secured.nodes[0], name, password="leaked", monitor=True)
    with secured.kafka() as wire:
        wire.call(acls.ALTER_SCRAM, 0, {"deletions": [{"name": name, "mechanism": 1}]})
        assert not acls.set_password(wire, name, "new")
    assert (
        f"user {name} has a new password, but its older SCRAM-SHA-512"
        in ctl(secured, "doctor").stdout
    )
    secured.call("POST", f"/v1/users/{name}:rotate", password="new", overlap_s=0)
    assert name not in ctl(secured, "doctor").stdout


def test_a_revoked_schedule_is_reported_before_it_is_due(secured):
    user = secured.user(publish=["reports"])
    assert user.request(
        "PUT", "/v1/schedules/@", topic="reports", cron="0 0 1 1 *", payload="x"
    ).is_success
    assert f"schedule {user.name} stops" in ctl(secured, "token", "revoke", user.name).stderr

    headers = {"Authorization": f"Bearer {secured.admin.token}", "Accept": "text/plain"}

    def failing_count():
        pages = (httpx.get(f"{node.url}/metrics", headers=headers).text for node in secured.nodes)
        lines = (line for page in pages for line in page.splitlines())
        return sum(
            float(one.split()[-1]) for one in lines if one.startswith("sprawl_failing_sched")
        )

    until(lambda: failing_count() == 1)
    assert f"schedule {user.name} cannot publish" in ctl(secured, "doctor").stdout
    secured.admin.request(secured.nodes[0], "DELETE", f"/v1/schedules/{user.name}")


def test_a_user_of_the_auth_file_is_rotated_there(secured):
    old = create_token(secured.admin.file, Principal(name := unique("u"), admin=True))
    node, rotate = secured.nodes[-1], ("token", "rotate", name, "--file", secured.admin.file)
    until(lambda: login_status(node, old) == 200)
    assert "--file" in ctl(secured, "token", "rotate", name).stderr
    new = run_ctl(*rotate).stdout.strip()
    until(lambda: login_status(node, new) == 200)
    assert login_status(node, old) == 200
    newest = run_ctl(*rotate, "--overlap", "0").stdout.strip()
    until(lambda: login_status(node, newest) == 200)
    assert {login_status(node, one) for one in (old, new)} == {401}
    assert f"removed {name}" in run_ctl("token", "revoke", newest, "--file", rotate[-1]).stdout
    until(lambda: all(login_status(one, newest) == 401 for one in secured.nodes))
