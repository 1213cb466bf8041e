"""Kafka's own command-line tools."""

import re

import pytest

from tests.support.kafka.apache import run_tool
from tests.support.kafka.deployment import eventually, unique

pytestmark = [pytest.mark.long, pytest.mark.needs("apache-kafka")]


@pytest.fixture
def tool(sprawl):
    def run(command):
        name, *arguments = command.split()
        return run_tool(name, "--bootstrap-server", sprawl.address(), *arguments).stdout

    return run


def test_topics_and_configs(sprawl, tool):
    topic = unique("t")
    tool(f"topics --create --topic {topic} --partitions 2 --config retention.ms=60000")
    tool(f"topics --alter --topic {topic} --partitions 3")
    tool(
        f"configs --alter --topic {topic} --add-config cleanup.policy=compact --delete-config retention.ms"
    )
    assert "cleanup.policy=compact" in tool(f"configs --describe --topic {topic}")
    summary = f"PartitionCount: 3\tReplicationFactor: {len(sprawl.nodes)}\tConfigs: cleanup.policy=compact\n"
    assert summary in tool(f"topics --describe --topic {topic}")
    assert f'"partition":"{topic}-2"' in tool(f"log-dirs --describe --topic-list {topic}")
    tool(f"topics --delete --topic {topic}")
    assert sprawl.call("GET", f"/v1/topics/{topic}").status_code == 404


def test_consumer_groups(sprawl, tool):
    topic, group = sprawl.topic(), unique("g")
    sprawl.publish(topic, "abcde")
    tool(f"consumer-groups --reset-offsets --group {group} --topic {topic} --to-offset 2 --execute")
    member = sprawl.member(group, topic)
    eventually(lambda: member.values == list("cde"), member)
    assert group in tool("consumer-groups --list --state stable")
    row = rf"{group} +{topic} +0 +2 +5 +3 +rdkafka-\S+ +/127.0.0.1"
    assert re.search(row, tool(f"consumer-groups --describe --group {group}"))
    delete_offsets = f"consumer-groups --delete-offsets --group {group} --topic {topic}"
    assert "subscribed" in tool(delete_offsets)
    member.consumer.close()
    tool(delete_offsets)
    assert sprawl.group(group)["partitions"] == []
    tool(f"consumer-groups --delete --group {group}")
    assert sprawl.call("GET", f"/v1/consumer-groups/{group}").status_code == 404
