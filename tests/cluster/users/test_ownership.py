"""Ownership of subscriptions and groups, across restarts and with a node's own auth file."""

import shutil
from contextlib import closing

import httpx
import pytest

from sprawl.client.replies import REPLY_HEADER, ReplyAddress
from sprawl.kafka.errors import ErrorCode
from sprawl.security.auth_file import create_token, rotate_token
from sprawl.security.principal import Principal
from tests.support.api.calls import retry_unavailable
from tests.support.api.imports import SOURCE
from tests.support.kafka import acls
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import Wire, batch
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.security.issuer import Issuer
from tests.support.security.users import Admin, login_status, send

pytestmark = pytest.mark.long

_COMMIT = ("PUT", "/offsets/jobs/{}", {"offset": 0})
_RESET = ("POST", "/v1/consumer-groups/{}/offsets:reset", {"topic": "jobs", "to": "latest"})
_CHANGES = (_RESET, ("DELETE", "/v1/consumer-groups/{}"))


@pytest.fixture
def nodes(tmp_path):
    with closing(Nodes(tmp_path)) as made:
        yield made


def test_subscriptions_anonymous_clients_and_deleted_topics(nodes, tmp_path):
    admin, port = Admin(tmp_path), free_port()
    settings = admin.settings(
        SPRAWL_KAFKA_LISTENERS=f"OPEN://127.0.0.1:{port}",
        SPRAWL_KAFKA_LISTENER_PROTOCOLS="OPEN:PLAINTEXT",
        SPRAWL_KAFKA_ANONYMOUS_LISTENERS="OPEN",
    )
    node, path = nodes.start("n", **settings), "/v1/subscriptions/mail"
    owner = admin.create(node, "owner", read=["jobs"], manage=["jobs"])
    reader = admin.create(node, "reader", read=["jobs"])
    admin.call(node, "PUT", "/v1/topics/jobs")
    assert send(node, owner, "PUT", path, {"topics": ["jobs"]}).status_code == 201
    assert send(node, owner, "POST", f"{path}:pull", {"wait_s": 0}).status_code == 200
    denied = send(node, reader, "POST", f"{path}:pull", {"wait_s": 0})
    assert denied.status_code == 403 and "needs the grant --subscription mail" in denied.text
    ticket = {"topics": ["jobs"], "subscription": "mail"}
    assert send(node, reader, "POST", "/v1/tickets", ticket).status_code == 403
    admin.call(node, "PATCH", "/v1/users/reader", subscriptions=["mail"])
    assert send(node, reader, "POST", f"{path}:pull", {"wait_s": 0}).status_code == 200

    with Wire(port) as anonymous, connect(node) as wire:
        denied = anonymous.produce("jobs", batch(b"x")).error_code
        assert denied == ErrorCode.topic_authorization_failed
        assert not wire.login(admin.token).error_code
        acls.create_acls(wire, "ANONYMOUS", "allow write topic jobs")
        until(lambda: not anonymous.produce("jobs", batch(b"x")).error_code)
        assert anonymous.fetch("jobs").error_code == ErrorCode.topic_authorization_failed

    admin.request(node, "DELETE", "/v1/topics/jobs").raise_for_status()
    assert send(node, owner, "POST", "/v1/topics/jobs:undelete").status_code == 403
    admin.call(node, "POST", "/v1/topics/jobs:undelete")
    send(node, owner, "DELETE", "/v1/topics/jobs").raise_for_status()
    assert send(node, owner, "POST", "/v1/topics/jobs:undelete").status_code == 200


def _ask_group(node, token, group, method, path, body=None):
    return retry_unavailable(lambda: send(node, token, method, path.format(group), body))


def _start_cluster(nodes, admin, count, **extra):
    """Start ``count`` nodes, and return the first."""
    settings = admin.settings(**extra)
    if count == 1:
        return nodes.start("n", **settings)
    del settings["SPRAWL_KAFKA_PORT"]
    headers = {"Authorization": f"Bearer {admin.token}"}
    return start_sharded(nodes, count, headers=headers, **settings)[0]


@pytest.mark.parametrize("count", [1, 4])
def test_the_first_write_over_http_makes_a_group_owner(nodes, tmp_path, count):
    admin = Admin(tmp_path)
    node = _start_cluster(nodes, admin, count)
    owner = admin.create(node, "owner", read=["jobs"], manage=["jobs"])
    reader = admin.create(node, "reader", read=["jobs"])
    granted = admin.create(node, "granted", read=["jobs"], subscriptions=["*"])
    admin.call(node, "PUT", "/v1/topics/jobs", mirror=SOURCE)
    copied = {"offsets": [{"topic": "jobs", "partition": 0, "offset": 0}]}
    writes = [
        ("PUT", "/offsets/jobs/{}", {"offset": 0}),
        ("POST", "/v1/consumer-groups/{}/offsets:reset", {"topic": "jobs", "to": "earliest"}),
        ("PUT", "/consumer-groups/{}", {"topic": "jobs"}),
    ]

    def status(token, group, method, path, body=None):
        path = path.format(group)
        return retry_unavailable(lambda: send(node, token, method, path, body)).status_code

    mirror = ("PUT", "/v1/consumer-groups/{}/mirror-offsets", copied)
    copier = admin.create(node, "copier", read=["jobs"], manage=["jobs"])
    first_writes = [(token, write) for token in (owner, admin.token) for write in writes]
    first_writes += [(admin.token, mirror), (copier, mirror)]
    groups = [f"g{number}" for number in range(len(first_writes))]
    for group, (token, write) in zip(groups, first_writes, strict=True):
        assert status(token, group, *write) < 300
    node.stop()
    node.start()
    until(lambda: login_status(node, reader) == 200)
    for group, (creator, _) in zip(groups, first_writes, strict=True):
        subscribe = ("POST", "/subscribe", {"topic": "jobs", "group_id": group})
        for write in (*writes, subscribe, ("DELETE", "/v1/consumer-groups/{}")):
            assert status(reader, group, *write) == 403, (group, write)
        for allowed in (admin.token, granted, creator):
            assert status(allowed, group, *writes[0]) == 200


@pytest.mark.parametrize("count", [1, 4])
def test_an_admin_or_a_copier_owns_only_the_groups_that_it_creates(nodes, tmp_path, count):
    admin = Admin(tmp_path)
    node = _start_cluster(nodes, admin, count)
    app = admin.create(node, "app", read=["jobs"])
    copier = admin.create(node, "copier", read=["jobs"], manage=["jobs"])
    admin.call(node, "PUT", "/v1/topics/jobs", mirror=SOURCE)
    for token, group in ((app, "subscribed"), (app, "copied"), (admin.token, "admin")):
        subscription = {"topic": "jobs", "group_id": group}
        _ask_group(node, token, group, "POST", "/subscribe", subscription).raise_for_status()
    _ask_group(node, app, "committed", *_COMMIT).raise_for_status()

    for group, status in (("new", 403), ("subscribed", 200), ("committed", 200)):
        reset = _ask_group(node, admin.token, group, *_RESET).raise_for_status()
        assert ("--subscription" in reset.headers.get("sprawl-warning", "")) == (status == 403)
        assert _ask_group(node, app, group, *_COMMIT).status_code == status

    copied = {"offsets": [{"topic": "jobs", "partition": 0, "offset": 0}]}
    mirror = ("PUT", "/v1/consumer-groups/{}/mirror-offsets", copied)
    _ask_group(node, copier, "copied", *mirror).raise_for_status()
    _ask_group(node, app, "copied", *_COMMIT).raise_for_status()

    define = ("PUT", "/consumer-groups/{}", {"topic": "jobs"})
    for write in (_RESET, _COMMIT):
        _ask_group(node, admin.token, "admin", *write).raise_for_status()
        assert _ask_group(node, app, "admin", *define).status_code == 403

    admin.call(node, "PATCH", "/v1/users/app", subscriptions=["new"])
    until(lambda: _ask_group(node, app, "new", *_COMMIT).status_code == 200)


@pytest.mark.parametrize("count", [1, 4])
def test_a_reader_cannot_delete_or_reset_an_older_group_without_an_owner(nodes, tmp_path, count):
    admin = Admin(tmp_path)
    node = _start_cluster(nodes, admin, count, SPRAWL_AUTH_FILE="")
    admin.call(node, "PUT", "/v1/topics/jobs")
    subscribe = ("POST", "/subscribe", {"topic": "jobs", "group_id": "subscribed"})
    claims = {"committed": _COMMIT, "subscribed": subscribe}
    # A group that forms without authentication has no owner.
    for group in (*claims, *range(3 * len(_CHANGES))):
        _ask_group(node, admin.token, group, *_COMMIT).raise_for_status()
    for one in nodes.all:
        one.stop()
    for one in nodes.all:
        one.settings["SPRAWL_AUTH_FILE"] = str(admin.file)
        one.spawn()
    until_settled(nodes.all, {"Authorization": f"Bearer {admin.token}"})
    app, reader = (admin.create(node, name, read=["jobs"]) for name in ("app", "reader"))
    granted = admin.create(node, "granted", read=["jobs"], subscriptions=["*"])
    manager = admin.create(node, "manager", read=["jobs"], manage=["jobs"])
    allowed = [(one, change) for one in (admin.token, granted, manager) for change in _CHANGES]

    for group, claim in claims.items():
        _ask_group(node, admin.token, group, *_RESET).raise_for_status()
        for change in (*_CHANGES, ("DELETE", "/consumer-groups/{}")):
            denied = _ask_group(node, reader, group, *change)
            assert denied.status_code == 403 and "has no owner yet" in denied.text
        _ask_group(node, app, group, *claim).raise_for_status()
        denied = _ask_group(node, reader, group, *_COMMIT)
        assert denied.status_code == 403 and "another credential's group" in denied.text
        for change in _CHANGES:
            _ask_group(node, app, group, *change).raise_for_status()

    for group, (token, change) in enumerate(allowed):
        _ask_group(node, token, group, *change).raise_for_status()

    # A reset that seeks a new group's subscription stores offsets before the group has an owner.
    subscription = {"topic": "jobs", "group_id": "own"}
    _ask_group(node, reader, "own", "POST", "/subscribe", subscription).raise_for_status()
    for change in _CHANGES:
        _ask_group(node, reader, "own", *change).raise_for_status()


def test_a_jwt_needs_the_manage_right_for_a_schedule(nodes, tmp_path):
    admin, issuer = Admin(tmp_path), Issuer()
    (keys := tmp_path / "keys").write_bytes(issuer.jwks())
    with admin.file.open("a") as file:
        file.write("jwt sub=* publish=jobs\njwt sub=lead manage=jobs\n")
    settings = admin.settings(
        SPRAWL_JWT_ISSUER=issuer.url,
        SPRAWL_JWT_AUDIENCE="sprawl",
        SPRAWL_JWT_JWKS=str(keys),
    )
    node = nodes.start("n", **settings)

    def schedule(name, token):
        body = {"topic": "jobs", "payload": "x", "every_s": 3_600}
        return send(node, token, "PUT", f"/v1/schedules/{name}", body).status_code

    assert schedule("ann", issuer.sign(sub="ann")) == 403
    assert schedule("lead", issuer.sign(sub="lead")) == 201
    assert schedule("app", admin.create(node, "app", publish=["jobs"])) == 201


def test_only_a_worker_may_reply(nodes, tmp_path):
    admin = Admin(tmp_path)
    node = nodes.start("n", **admin.settings())
    tokens = {
        name: admin.create(node, name, read=["jobs"], **rights)
        for name, rights in {
            "worker": {"subscriptions": ["worker*"]},
            "manager": {"manage": ["jobs"]},
            "reader": {},
            "elsewhere": {"subscriptions": ["billing"]},
        }.items()
    }
    for name in ("worker", "reader"):
        body = {"topics": ["jobs"]}
        send(node, tokens[name], "PUT", f"/v1/subscriptions/{name}", body).raise_for_status()
    path = f"/v1/topics/jobs/replies/{'a' * 64}"
    statuses = [send(node, one, "PUT", path, {"json": 1}).status_code for one in tokens.values()]
    assert statuses == [204, 204, 403, 403]

    address = ReplyAddress("jobs")
    headers = {
        "Authorization": f"Bearer {admin.token}",
        f"Sprawl-Header-{REPLY_HEADER}": address.header,
    }
    httpx.post(f"{node.url}/v1/topics/jobs/messages", content="request", headers=headers)
    # The first reply would win.
    for name in ("reader", "worker"):
        path = f"/v1/subscriptions/{name}"
        (job,) = send(node, tokens[name], "POST", f"{path}:pull", {"wait_s": 5}).json()["messages"]
        appended = {"ack_ids": [job["ack_id"] + '{"json":"appended"}']}
        found = send(node, tokens[name], "POST", f"{path}:nack", appended)
        assert found.json()["results"] == ["forged"]
        body = {"ack_ids": [job["ack_id"]], "outputs": [{"json": name}]}
        assert send(node, tokens[name], "POST", f"{path}:ack", body).json()["results"] == ["ok"]
    body = {"secret": address.secret, "wait_s": 5}
    found = send(node, admin.token, "POST", "/v1/topics/jobs/replies:receive", body)
    assert found.json() == {"reply": {"json": "worker"}}

    # A worker's preference never fails. Only the one with the grant gets a history.
    for name, has_history in (("worker", True), ("reader", False)):
        headers = {"Authorization": f"Bearer {tokens[name]}", "Prefer": "history"}
        url = f"{node.url}/v1/subscriptions/{name}-2"
        created = httpx.put(url, json={"topics": ["jobs"]}, headers=headers).raise_for_status()
        assert created.json()["config"].get("history", False) == has_history
    body = {"topics": ["jobs"], "history": True}
    assert (
        send(node, tokens["reader"], "PUT", "/v1/subscriptions/reader-3", body).status_code == 403
    )


def test_a_rotated_token_of_the_auth_file_keeps_its_subscriptions(nodes, tmp_path):
    admin, path = Admin(tmp_path), "/v1/subscriptions/mail"
    old = create_token(admin.file, Principal("app", read=("jobs",)))
    node = nodes.start("n", **admin.settings())
    assert send(node, old, "PUT", path, {"topics": ["jobs"]}).status_code == 201
    new, _ = rotate_token(admin.file, "app", overlap_end_s=2**32)
    until(lambda: login_status(node, new) == 200)
    for token in (old, new):
        assert send(node, token, "POST", f"{path}:pull", {"wait_s": 0}).status_code == 200
        assert send(node, token, "POST", "/v1/tickets", {"topics": ["jobs"]}).is_success


def test_a_restarted_node_serves_no_user_of_the_file_before_it_has_the_denials(nodes, tmp_path):
    admin = Admin(tmp_path)
    token = create_token(admin.file, Principal("app", read=("cards",)))
    first = nodes.start("a", **admin.settings())
    second = nodes.start("b", first, **admin.settings())
    until(lambda: all(one["voter"] for one in admin.call(first, "GET", "/v1/cluster")["members"]))
    for node in (first, second):
        node.kill()
    second.start("/status")
    assert (login_status(second, token), login_status(second, admin.token)) == (503, 200)
    first.start()
    until(lambda: login_status(second, token) == 200)


def test_authentication_cannot_be_both_on_and_disabled(nodes, tmp_path):
    with pytest.raises(StartFailed, match="-disableAuthentication contradicts -authFile"):
        nodes.start("n", **Admin(tmp_path).settings(SPRAWL_DISABLE_AUTHENTICATION="true"))


def test_a_cluster_that_is_bootstrapped_from_seeds_limits_anonymous_clients(nodes, tmp_path):
    admin, port = Admin(tmp_path), free_port()
    node = nodes.make(
        "n",
        **admin.settings(
            SPRAWL_KAFKA_LISTENERS=f"OPEN://127.0.0.1:{port}",
            SPRAWL_KAFKA_LISTENER_PROTOCOLS="OPEN:PLAINTEXT",
            SPRAWL_KAFKA_ANONYMOUS_LISTENERS="OPEN",
        ),
    )
    node.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{node.bind_port}"
    node.start()
    admin.call(node, "PUT", "/v1/topics/jobs")
    with Wire(port) as anonymous:
        denied = anonymous.produce("jobs", batch(b"x")).error_code
    assert denied == ErrorCode.topic_authorization_failed


def test_a_node_without_an_auth_file_can_neither_join_nor_restart(nodes, tmp_path):
    admin = Admin(tmp_path)
    node = nodes.start("a", **admin.settings())
    joiner = nodes.make("b", node, SPRAWL_CLUSTER_SECRET=node.settings["SPRAWL_CLUSTER_SECRET"])
    joiner.start("/status")
    until(lambda: "a node without -authFile would serve its data" in joiner.log.read_text())
    assert len(admin.call(node, "GET", "/v1/cluster")["members"]) == 1
    joiner.kill()

    node.stop()
    del node.settings["SPRAWL_AUTH_FILE"]
    with pytest.raises(StartFailed, match="last ran with -authFile"):
        node.start()
    node.settings["SPRAWL_DISABLE_AUTHENTICATION"] = "true"
    node.start()
    # The flag is needed only once.
    node.stop()
    del node.settings["SPRAWL_DISABLE_AUTHENTICATION"]
    node.start()
    assert httpx.get(f"{node.url}/v1/topics").status_code == 200


def test_turning_authentication_on_protects_earlier_dead_letters(nodes, tmp_path):
    admin, node, path = Admin(tmp_path), nodes.start("n"), "/v1/subscriptions/billing"
    admin.call(node, "PUT", path, topics=["cards"])
    for topic in ("cards", "billing.plain.dead"):
        admin.call(node, "POST", f"/v1/topics/{topic}/messages", card=1)
    (message,) = admin.call(node, "POST", f"{path}:pull", wait_s=30)["messages"]
    admin.call(node, "POST", f"{path}:term", ack_ids=[message["ack_id"]])
    until(lambda: admin.call(node, "GET", f"{path}/dead-letters")["messages"])
    admin.request(node, "DELETE", path).raise_for_status()
    node.stop()

    token = create_token(admin.file, Principal("team", read=("billing.>",)))
    node.settings.update(SPRAWL_AUTH_FILE=str(admin.file))
    node.start()
    until(lambda: send(node, token, "GET", "/v1/topics/billing.dead/messages").status_code == 403)
    assert send(node, token, "GET", "/v1/topics/billing.plain.dead/messages").status_code == 200

    admin.call(node, "POST", "/v1/topics/new/messages", n=1)
    until(lambda: "auto_create_topic outcome=ok" in node.log.read_text())
    ticket = admin.call(node, "POST", "/v1/tickets", topics=["cards"], ttl_s=3_600)["ticket"]
    node.stop()
    node.start()
    assert httpx.get(f"{node.url}/v1/topics/cards/messages?ticket={ticket}").status_code == 200


def test_a_revocation_names_a_node_whose_auth_file_still_has_the_user(nodes, tmp_path):
    admin, stale = Admin(tmp_path), tmp_path / "stale.conf"
    shutil.copy(admin.file, stale)
    token = create_token(stale, Principal("shop", monitor=True))
    first = nodes.start("a", **admin.settings())
    second = nodes.start("b", first, **admin.settings(SPRAWL_AUTH_FILE=str(stale)))
    until(lambda: "auth_files_differ" in admin.request(first, "GET", "/v1/cluster?load=true").text)
    admin.create(first, "shop", token=token, monitor=True)
    done = run_ctl("token", "revoke", "shop", "-n", first.url, "--token", admin.token)
    assert "all nodes" not in done.stdout
    assert f"the auth file differs on {second.node_id}" in done.stderr
    assert login_status(first, token) == 401
