"""The manage right and prefix rules, over Kafka and HTTP and through every node."""

import re
from datetime import timedelta

import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.kafka.groups.client import CREATE_PARTITIONS, CREATE_TOPICS, DELETE_TOPICS, Client
from tests.support.kafka.deployment import deploy, eventually, unique
from tests.support.kafka.wire import batch
from tests.support.security.issuer import Issuer

pytestmark = pytest.mark.medium

DELETE_RECORDS, ALTER_CONFIGS, INCREMENTAL_ALTER_CONFIGS = 21, 33, 44
DENIED = ErrorCode.topic_authorization_failed
PRINCIPALS = (
    Principal("root", admin=True),
    Principal("manager", manage=("ada-*", "exact", "jobs-*")),
    Principal("app", read=("ada-*",), publish=("ada-*",)),
)


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def secured(request, tmp_path_factory):
    folder, issuer = tmp_path_factory.mktemp("manage"), Issuer()
    (auth := folder / "auth").write_text("jwt sub=* manage={sub}-*\n")
    (jwks := folder / "jwks").write_bytes(issuer.jwks())
    (secret := folder / "secret").touch(0o600)
    secret.write_text("s" * 32)
    tokens = {one.name: create_token(auth, one) for one in PRINCIPALS} | {"jwt:ada": issuer.sign()}
    jwt = {"jwtIssuer": issuer.url, "jwtAudience": "sprawl", "jwtJwks": jwks}
    with deploy(folder, request.param, authFile=auth, clusterSecretFile=secret, **jwt) as sprawl:
        sprawl.tokens = tokens
        sprawl.http.headers["Authorization"] = f"Bearer {tokens['root']}"
        for topic in ("adam", "ada-kept"):
            sprawl.publish(topic, ["kept"])
        yield sprawl


def connect(sprawl, user, node=None):
    client = Client(sprawl, 99, node, timeout=timedelta(minutes=1))
    assert not client.login(sprawl.tokens[user]).error_code
    return client


def status(sprawl, user, method, path, node=None, **more):
    headers = {"Authorization": f"Bearer {sprawl.tokens[user]}"}
    return sprawl.call(method, path, node, headers=headers, **more).status_code


def change_topic(client, name):
    """Grow, configure, purge and delete a topic, and yield each error code."""
    yield client.ask(CREATE_PARTITIONS, topics=[{"name": name, "count": 8}]).results[0].error_code
    configs = [{"name": "retention.ms", "value": "3600000"}]
    resources = [{"resource_type": 2, "resource_name": name, "configs": configs}]
    for api in (ALTER_CONFIGS, INCREMENTAL_ALTER_CONFIGS):
        yield client.ask(api, resources=resources).responses[0].error_code
    topics = [{"name": name, "partitions": [{"offset": -1}]}]
    yield client.ask(DELETE_RECORDS, topics=topics).topics[0].partitions[0].error_code
    yield client.ask(DELETE_TOPICS, topics=[{"name": name}]).responses[0].error_code


def create_topic(client, name, **fields):
    topics = [{"name": name, "num_partitions": 1, "replication_factor": -1}]
    return client.ask(CREATE_TOPICS, topics=topics, **fields).topics[0].error_code


@pytest.mark.parametrize("user", ["manager", "jwt:ada"])
def test_a_manager_changes_its_topics_over_kafka(secured, user):
    name = unique("ada-store.v")
    for node in secured.nodes:
        with connect(secured, user, node) as client:
            assert not create_topic(client, name)
            secured.publish(name, ["x"])
            assert set(change_topic(client, name)) == {ErrorCode.none}
    record = rf"action=(\w+) outcome=ok user={user} .*{name}"
    actions = {"put_topic", "purge_topic", "delete_topic"}
    eventually(
        lambda: {a for node in secured.nodes for a in re.findall(record, node.log)} == actions
    )


def test_a_manager_changes_its_topics_over_http(secured):
    path = f"/v1/topics/{unique('ada-')}"
    for node in secured.nodes:
        for method, action, body in (
            ("PUT", "", {}),
            ("PUT", "", {"partitions": 8, "retention": {"age_s": 3600}}),
            ("GET", "", None),
            ("POST", ":purge", {}),
            ("DELETE", "", None),
            ("POST", ":undelete", None),
            ("DELETE", "", None),
            ("POST", ":purge", {"deleted": True}),
        ):
            assert status(secured, "manager", method, path + action, node, json=body) < 300
            assert status(secured, "manager", method, f"/v1/topics/adam{action}", node) == 403


@pytest.mark.parametrize(("user", "name"), [("manager", "adam"), ("app", "ada-kept")])
def test_kafka_changes_need_the_right_for_the_topic(secured, user, name):
    for node in secured.nodes:
        with connect(secured, user, node) as client:
            assert create_topic(client, f"{name}2", validate_only=True) == DENIED
            assert set(change_topic(client, name)) == {DENIED}
            by_id = [{"name": None, "topic_id": secured.topic_uuid(name)}]
            assert client.ask(DELETE_TOPICS, topics=by_id).responses[0].error_code
    assert secured.get(f"/v1/topics/{name}")["messages"] == 1


def test_a_manager_sees_its_topics_but_no_messages(secured):
    with connect(secured, "manager") as client:
        assert client.produce("ada-kept", batch(b"x")).error_code == DENIED
        assert client.fetch("ada-kept").error_code == DENIED
        topics = client.metadata(include_topic_authorized_operations=True).topics
    operations = {one.name: one.topic_authorized_operations for one in topics}
    assert "adam" not in operations
    # CREATE, DELETE, ALTER, DESCRIBE, DESCRIBE_CONFIGS and ALTER_CONFIGS.
    assert operations["ada-kept"] == sum(1 << bit for bit in (5, 6, 7, 8, 10, 11))


def test_the_id_of_another_deleted_topic_gives_no_access(secured):
    topic_id = secured.call("PUT", "/v1/topics/secret", json={}).json()["topic_id"]
    secured.call("DELETE", "/v1/topics/secret").raise_for_status()
    path, body = "/v1/topics/ada-copy", {"deleted": True, "topic_id": topic_id}
    assert status(secured, "manager", "POST", f"{path}:undelete?topic_id={topic_id}") == 404
    assert status(secured, "manager", "POST", f"{path}:purge", json=body) == 404
    secured.call("POST", "/v1/topics/secret:undelete").raise_for_status()


@pytest.mark.parametrize(("name", "expected"), [("exact", 403), ("ada-restored", 200)])
def test_restoring_under_a_new_name_needs_the_right_for_it(secured, name, expected):
    secured.publish(name, ["x"])
    assert status(secured, "manager", "DELETE", f"/v1/topics/{name}") == 204
    secured.publish(name, ["y"])
    assert status(secured, "manager", "POST", f"/v1/topics/{name}:undelete?rename=true") == expected


def test_dead_letters_stay_out_of_another_managers_topics(secured):
    body = {"topics": ["ada-kept"]}
    for name, expected in (("jobs-a", 403), ("tasks", 201)):
        assert status(secured, "app", "PUT", f"/v1/subscriptions/{name}", json=body) == expected


def test_a_prefix_applies_to_publishes_reads_and_lookups(secured):
    for topic, expected in (("ada-eu.paid", [201, 200, 200]), ("ada.eu", [403, 403, 404])):
        path, key = f"/v1/topics/{topic}/messages", unique("key")
        secured.call("POST", path, content="x", headers={"Idempotency-Key": key}).raise_for_status()
        for node in secured.nodes:
            assert [
                status(secured, "app", "POST", path, node, content="x"),
                status(secured, "app", "GET", path, node),
                status(secured, "app", "GET", f"/v1/messages/{key}", node),
            ] == expected
