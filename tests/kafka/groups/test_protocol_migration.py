"""A rolling restart moves a group of librdkafka consumers to the other protocol and back."""

import pytest
from confluent_kafka import ConsumerGroupType

from tests.support.kafka.deployment import deploy, eventually, result

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("count", "assignor", "is_static"),
    [(1, "range", False), (1, "cooperative-sticky", True), (4, "cooperative-sticky", False)],
)
def test_rolling_upgrade_and_downgrade(tmp_path, count, assignor, is_static):
    configs = {
        ConsumerGroupType.CLASSIC: {
            "partition_assignment_strategy": assignor,
            "heartbeat_interval_ms": 200,
        },
        ConsumerGroupType.CONSUMER: {"group_protocol": "consumer"},
    }
    with deploy(tmp_path, count) as sprawl:
        topic, admin, values, sent = sprawl.topic(4), sprawl.admin(), [], []

        def start(number, protocol):
            static = {"group_instance_id": f"i{number}"} if is_static else {}
            return sprawl.member("g", topic, **configs[protocol], **static)

        def is_balanced():
            first, second = (one.owned for one in members)
            assert not first & second
            return len(first) == len(second) == 2 and sprawl.group("g")["state"] == "stable"

        def received():
            return values + [value for one in members for value in one.values]

        def consume_and_commit():
            eventually(is_balanced, *members)
            for partition in range(4):
                sent.append(str(len(sent)))
                sprawl.publish(topic, sent[-1:], partition)
            eventually(lambda: len(received()) >= len(sent), *members)
            for member in members:
                eventually(member.try_commit, *members)
                assert not member.errors

        members = [start(number, ConsumerGroupType.CLASSIC) for number in range(2)]
        consume_and_commit()
        for protocol in (ConsumerGroupType.CONSUMER, ConsumerGroupType.CLASSIC):
            for number in range(2):
                members[number].consumer.close()
                values += members[number].values
                members[number] = start(number, protocol)
                consume_and_commit()
                expected = protocol if number else ConsumerGroupType.CONSUMER
                assert result(admin.describe_consumer_groups(["g"])).type == expected
        assert sorted(received()) == sorted(sent)
