"""Group and admin requests follow the access rules of HTTP and are audited."""

import re

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from sprawl.kafka.errors import ErrorCode
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.kafka.deployment import deploy, error_name, eventually, result
from tests.support.kafka.wire import Wire

PRINCIPALS = (
    Principal("root", admin=True),
    Principal("app", read=("orders.*",), subscriptions=("team-*",), monitor=True),
    Principal("observer", describe=("orders.*",)),
)


@pytest.fixture(scope="module")
def secured(nodes_count, tmp_path_factory):
    folder = tmp_path_factory.mktemp("secured")
    tokens = {one.name: create_token(folder / "auth", one) for one in PRINCIPALS}
    (secret := folder / "secret").touch(0o600)
    secret.write_text("s" * 32)
    with deploy(folder, nodes_count, authFile=folder / "auth", clusterSecretFile=secret) as sprawl:
        sprawl.login = lambda user: {"sasl.username": user, "sasl.password": tokens[user]}
        sprawl.bearer = lambda user: {"Authorization": f"Bearer {tokens[user]}"}
        sprawl.config |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
        sprawl.config |= sprawl.login("root")
        sprawl.http.headers.update(sprawl.bearer("root"))
        sprawl.orders, sprawl.secret = (
            sprawl.topic(prefix="orders."),
            sprawl.topic(prefix="secret."),
        )
        sprawl.commit("team-a", sprawl.orders, 0, 0, **sprawl.login("app"))
        sprawl.commit("team-secret", sprawl.secret, 0, 0)
        yield sprawl


def test_consumer_needs_the_group_name_and_all_of_its_topics(secured):
    app = secured.login("app")
    for group in ("other", "team-secret"):
        member = secured.member(group, secured.orders, **app)
        assert eventually(member.errors.copy, member)[0] == "GROUP_AUTHORIZATION_FAILED"
        member.consumer.close()
    with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
        secured.commit("team-a", secured.secret, 0, 1, **app)
    with pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        secured.commit("team-a", secured.orders, 0, 1, **secured.login("observer"))


@pytest.mark.parametrize("user", ["app", "observer"])
def test_groups_of_other_topics_are_hidden(secured, user):
    admin, headers = secured.admin(**secured.login(user)), secured.bearer(user)
    assert [one.group_id for one in admin.list_consumer_groups().result().valid] == ["team-a"]
    for operation in (admin.describe_consumer_groups, admin.delete_consumer_groups):
        assert error_name(operation(["team-secret"])) == "GROUP_AUTHORIZATION_FAILED"
    listed = secured.get("/v1/consumer-groups", headers=headers)["groups"]
    assert [one["name"] for one in listed] == ["team-a"]
    for method in ("GET", "DELETE"):
        response = secured.call(method, "/v1/consumer-groups/team-secret", headers=headers)
        assert response.status_code == 403
        assert secured.secret not in response.text


def test_http_cannot_add_a_topic_to_another_applications_group(secured):
    # The added topic would lock out the members that cannot read it.
    for path, body in (
        (f"/offsets/{secured.orders}/team-secret", {"offset": 0}),
        ("/consumer-groups/team-secret", {"topic": secured.orders}),
    ):
        assert (
            secured.call("PUT", path, json=body, headers=secured.bearer("app")).status_code == 403
        )


def test_metrics_hide_groups_of_other_topics(secured):
    def labels(user):
        headers = secured.bearer(user) | {"Accept": "text/plain"}
        texts = (
            secured.call("GET", "/metrics", node, headers=headers).text for node in secured.nodes
        )
        return set(re.findall('group="(team-.*)"', "".join(texts)))

    eventually(lambda: labels("root") == {"team-a", "team-secret"})
    eventually(lambda: labels("app") == {"team-a"})


def test_cluster_requests_need_a_cluster_right(secured):
    denied, broker = ErrorCode.cluster_authorization_failed, {"resource_type": 4}
    for user, may_monitor in (("app", True), ("observer", False)):
        with Wire(secured.nodes[0].settings["kafkaPort"]) as wire:
            wire.login(secured.login(user)["sasl.password"])
            assert wire.call(30, 3, {"creations": [{}]}).results[0].error_code == denied
            assert wire.call(43, 2, {"topic_partitions": None}).error_code == denied
            assert wire.call(44, 1, {"resources": [broker]}).responses[0].error_code == denied
            assert wire.call(45, 1, {}).error_code == denied
            move = {"dirs": [{"topics": [{"name": secured.orders, "partitions": [0]}]}]}
            assert wire.call(34, 2, move).results[0].partitions[0].error_code == denied
            directories = wire.call(35, 4, {"topics": None})
            assert directories.error_code == (ErrorCode.none if may_monitor else denied)
            for listing in (directories, wire.call(74, 1, {}), wire.call(75, 0, {})):
                assert secured.secret not in repr(listing)


def test_topic_changes_need_admin_and_are_audited(secured):
    admin = secured.admin(**secured.login("app"))
    assert "retention.ms" in result(
        admin.describe_configs([ConfigResource("topic", secured.orders)])
    )
    for denied in (
        admin.describe_configs([ConfigResource("topic", secured.secret)]),
        admin.create_topics([NewTopic("orders.new", 1)], validate_only=True),
        admin.delete_topics([secured.orders]),
    ):
        assert error_name(denied) == "TOPIC_AUTHORIZATION_FAILED"
    for record in (
        f"action=put_topic outcome=ok user=root address=127.0.0.1 .*{secured.orders}",
        "action=reset_offsets outcome=ok user=app .*group=team-a",
        "action=access outcome=denied user=app",
    ):
        eventually(lambda record=record: any(re.search(record, node.log) for node in secured.nodes))


def test_group_configs_need_admin_and_are_audited(secured):
    def resource(name):
        operation = AlterConfigOpType.SET
        entry = ConfigEntry("consumer.session.timeout.ms", "50000", incremental_operation=operation)
        return [ConfigResource("group", name, incremental_configs=[entry])]

    result(secured.admin().incremental_alter_configs(resource("team-a")))
    app = secured.admin(**secured.login("app"))
    described = result(app.describe_configs(resource("team-a")))
    assert described["consumer.session.timeout.ms"].value == "50000"
    for denied in (
        app.describe_configs(resource("other")),
        app.incremental_alter_configs(resource("team-a")),
        app.incremental_alter_configs(resource("team-a"), validate_only=True),
    ):
        assert error_name(denied) == "GROUP_AUTHORIZATION_FAILED"
    record = "action=configure_group outcome=ok user=root .*group=team-a .*session_timeout_ms=50000"
    eventually(lambda: any(re.search(record, node.log) for node in secured.nodes))
