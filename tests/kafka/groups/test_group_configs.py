"""The configs of groups that use the consumer protocol."""

from datetime import timedelta

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.kafka.groups import client as api
from tests.support.kafka.deployment import deploy, unique
from tests.support.polling import until

GROUP = 32
REPLACE_CONFIGS, ALTER_CONFIGS = 33, 44
SET, DELETE, APPEND = range(3)
DEFAULT_SOURCE, GROUP_SOURCE = 5, 8
HEARTBEAT, SESSION = "consumer.heartbeat.interval.ms", "consumer.session.timeout.ms"
DEFAULTS = {HEARTBEAT: ("3000", DEFAULT_SOURCE), SESSION: ("45000", DEFAULT_SOURCE)}


def alter(client, group, values, operation=SET, key=ALTER_CONFIGS, **fields):
    configs = [
        {"name": name, "value": value, "config_operation": operation}
        for name, value in values.items()
    ]
    resource = {"resource_type": GROUP, "resource_name": group, "configs": configs}
    return client.ask(key, resources=[resource], **fields).responses[0].error_code


def describe(client, group):
    resource = {"resource_type": GROUP, "resource_name": group}
    (result,) = client.ask(api.DESCRIBE_CONFIGS, resources=[resource]).results
    return {one.name: (one.value, one.config_source) for one in result.configs}


def test_configs_are_changed_and_described_through_any_node(sprawl):
    group = unique("team/")
    clients = [sprawl.clients.enter_context(api.Client(sprawl, 9, one)) for one in sprawl.nodes]
    first, last = clients[0], clients[-1]
    assert not alter(first, group, {SESSION: "50000"}, validate_only=True)
    assert describe(last, group) == DEFAULTS
    assert not alter(first, group, {SESSION: "50000"})
    assert not alter(last, group, {HEARTBEAT: "4000"})
    both = {HEARTBEAT: ("4000", GROUP_SOURCE), SESSION: ("50000", GROUP_SOURCE)}
    assert [describe(one, group) for one in clients] == [both] * len(clients)
    assert not alter(first, group, {HEARTBEAT: "4000"}, key=REPLACE_CONFIGS)
    assert describe(last, group) == both | {SESSION: DEFAULTS[SESSION]}
    assert not alter(first, group, {HEARTBEAT: None, "unknown": None}, DELETE)
    assert describe(last, group) == DEFAULTS
    assert not sprawl.get("/v1/consumer-groups", params={"prefix": group})["groups"]


@pytest.mark.parametrize("validate_only", [False, True])
def test_invalid_changes_store_nothing(sprawl, validate_only):
    group = unique("g")
    with api.Client(sprawl, 9, validate_only=validate_only) as client:
        for values in (
            {SESSION: "soon"},
            {SESSION: "1800001"},
            {SESSION: "3000"},
            {HEARTBEAT: "99"},
            {HEARTBEAT: "45000"},
            {SESSION: "50000", "share.session.timeout.ms": "50000"},
        ):
            assert alter(client, group, values) == ErrorCode.invalid_config, values
        assert alter(client, group, {SESSION: "50000"}, APPEND) == ErrorCode.invalid_config
        assert alter(client, group, {SESSION: None}) == ErrorCode.invalid_request
        assert alter(client, "", {SESSION: "50000"}) == ErrorCode.invalid_request
        assert alter(client, "g" * 1025, {SESSION: "50000"}) == ErrorCode.invalid_group_id
        assert describe(client, group) == DEFAULTS


@pytest.mark.long
def test_config_survives_a_restart_applies_to_members_and_is_deleted_with_the_group(tmp_path):
    with deploy(tmp_path, 1) as sprawl:
        with api.Client(sprawl, 9) as client:
            assert not alter(client, "g", {HEARTBEAT: "200", SESSION: "1000"})
        sprawl.nodes[0].kill()
        sprawl.nodes[0].start()
        with api.Client(sprawl, 9, group_id="g", member_id="a") as client:
            joined = client.join_consumer(sprawl.topic())
            assert joined.heartbeat_interval == timedelta(milliseconds=200)
            # The default session would outlast this deadline.
            until(lambda: not sprawl.group("g")["members"], "the session to expire", timeout_s=30)
            assert not client.ask(api.DELETE_GROUPS, groups_names=["g"]).results[0].error_code
            assert describe(client, "g") == DEFAULTS
