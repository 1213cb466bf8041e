"""``producer_byte_rate`` throttles Kafka producers as Kafka does (KIP-219)."""

import time

import confluent_kafka
import pytest

from tests.support.kafka.deployment import TIMEOUT_S
from tests.support.kafka.nodes import address
from tests.support.kafka.teams import Team, logged_in, sasl_config
from tests.support.kafka.wire import PRODUCE, batch, produce_request


def team_with_topic(sprawl, rate):
    team = Team(sprawl, publish_bytes_per_s=rate)
    team.call("PUT", "/v1/topics/@.t", json={}).raise_for_status()
    return team, f"{team.name}.t"


@pytest.mark.parametrize("size", [100_000, 3_000_000], ids=["buffered", "streamed"])
def test_a_request_over_the_quota_succeeds_with_a_throttle_time(sprawl, size):
    team, topic = team_with_topic(sprawl, size // 100)
    with logged_in(team.leader(topic), team.token) as wire:
        assert not wire.call(PRODUCE, 8, produce_request(topic, batch(b"x"))).throttle_time
        request = produce_request(topic, batch(*[bytes(size // 10)] * 10))
        started_s = time.monotonic()
        response = wire.call(PRODUCE, 8, request)
        assert not response.responses[0].partition_responses[0].error_code
        elapsed_s = time.monotonic() - started_s
        assert 99 - elapsed_s <= response.throttle_time.total_seconds() <= 101
        # The next request waits, unless the quota is raised.
        sent = wire.send(PRODUCE, 8, request)
        time.sleep(0.2)
        assert team.call("GET", "/v1/topics/@.t").json()["messages"] <= 11
        team.set_quotas(publish_bytes_per_s=0)
        assert not wire.receive(*sent).throttle_time


def test_reconnecting_does_not_avoid_the_quota(sprawl):
    team, topic = team_with_topic(sprawl, 10_000)
    leader, started_s = team.leader(topic), time.monotonic()
    for _ in range(2):
        with logged_in(leader, team.token) as wire:
            assert not wire.produce(topic, batch(bytes(15_000))).error_code
    assert time.monotonic() - started_s >= 0.5


@pytest.mark.long
def test_librdkafka_reports_the_throttle_and_loses_nothing(sprawl):
    team, topic = team_with_topic(sprawl, 100_000)
    throttles, errors = [], []
    config = {"bootstrap.servers": address(sprawl.nodes[0]), "batch.size": 50_000}
    producer = confluent_kafka.Producer(
        config | sasl_config(team.token) | {"throttle_cb": throttles.append}
    )
    for _ in range(300):
        producer.produce(topic, bytes(1000), on_delivery=lambda error, _: errors.append(error))
    assert not producer.flush(TIMEOUT_S)
    assert errors == [None] * 300 and any(one.throttle_time for one in throttles)
