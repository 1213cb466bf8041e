"""Unmodified Kafka clients get the same results from Sprawl and from Apache Kafka."""

import pytest

from sprawl.client.sync import Client
from tests.kafka.clients.drivers import clients
from tests.kafka.clients.records import Record
from tests.kafka.clients.scenarios import NOW_MS, SCENARIOS
from tests.support.kafka.apache import apache_kafka
from tests.support.kafka.brokers import bootstrap_servers, kafka_cluster


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    with apache_kafka(tmp_path_factory.mktemp("apache")) as broker:
        yield broker.address


@pytest.fixture(scope="module")
def one_node(tmp_path_factory):
    with kafka_cluster(tmp_path_factory.mktemp("one"), 1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory):
    with kafka_cluster(tmp_path_factory.mktemp("three"), 3) as cluster:
        yield cluster


@clients("aiokafka", "confluent", "kcat")
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario_on_one_node(client, scenario, one_node):
    assert scenario(client, bootstrap_servers(one_node), f"quick-{client.name}-{scenario.__name__}")


@pytest.mark.long
@pytest.mark.needs("apache-kafka")
@clients()
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_results_match_apache_kafka(client, scenario, reference, one_node, three_nodes):
    topic = f"{client.name}-{scenario.__name__}"
    expected = scenario(client, reference, topic)
    assert scenario(client, bootstrap_servers(one_node), topic) == expected
    assert scenario(client, bootstrap_servers(three_nodes), topic) == expected


@pytest.mark.long
@clients()
def test_topics_are_shared_with_http(client, three_nodes):
    brokers, topic = bootstrap_servers(three_nodes), f"{client.name}-http"
    with Client(three_nodes.urls) as http:
        http.topics().put(topic, partitions=1)
        http.publish(topic, "from HTTP", key="a", headers={"via": "http"})
        client.produce(brokers, topic, [Record(NOW_MS, b"b", b"from Kafka", (("via", b"kafka"),))])
        with http.subscription(f"{topic}-queue", topics=[topic], from_="earliest") as queue:
            messages = iter(queue)
            assert [next(messages).text for _ in range(2)] == ["from HTTP", "from Kafka"]
    first, second = (one.record for one in client.consume(brokers, topic, topic, 2))
    assert (first.key, first.value, dict(first.headers)["via"]) == (b"a", b"from HTTP", b"http")
    assert all(name.isprintable() for name, _ in first.headers)
    assert second[1:] == (b"b", b"from Kafka", (("via", b"kafka"),))


@pytest.mark.long
@clients("java", "kcat", "confluent", "aiokafka", "kafkajs")  # franz-go does not ask for creation.
def test_producing_creates_a_missing_topic(client, three_nodes):
    topic = f"{client.name}-created"
    client.produce(bootstrap_servers(three_nodes), topic, [Record(NOW_MS, None, b"first")])
    with Client(three_nodes.urls) as http:
        assert [message.text for message in http.read(topic, limit=1)] == ["first"]
