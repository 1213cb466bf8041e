"""Send the same random requests to Apache Kafka and to one node, and compare the responses."""

import os

import pytest

from tests.kafka.differential.comparison import StatesDiverged, compare, random_requests
from tests.kafka.differential.metadata_requests import metadata_requests
from tests.kafka.differential.request_model import Choices
from tests.kafka.differential.scenarios import SCENARIOS
from tests.kafka.differential.sessions import ApacheSession, Session
from tests.support.kafka.apache import apache_kafka
from tests.support.kafka.brokers import kafka_cluster
from tests.support.kafka.wire import Wire

pytestmark = [pytest.mark.long, pytest.mark.needs("apache-kafka")]

_SEEDS_COUNT = int(os.environ.get("SPRAWL_DIFFERENTIAL_SEEDS", "8"))
_REQUESTS_COUNT = 150


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with (
        apache_kafka(tmp_path_factory.mktemp("apache")) as broker,
        Wire(int(broker.address.rpartition(":")[2])) as wire,
    ):
        yield ApacheSession(wire)


@pytest.fixture(scope="module")
def sprawl(tmp_path_factory):
    with (
        kafka_cluster(tmp_path_factory.mktemp("sprawl"), 1) as cluster,
        Wire(cluster.nodes[0].settings["kafkaPort"]) as wire,
    ):
        yield Session(wire)


@pytest.mark.parametrize("generate", [metadata_requests, *SCENARIOS])
def test_fixed_sequence_matches_apache_kafka(kafka, sprawl, generate):
    choose = Choices(0, prefix=f"{generate.__name__}-")
    for request in generate(choose):
        differences = compare(request, kafka, sprawl, choose.prefix)
        assert not [(one.path, one.kafka, one.sprawl) for one in differences], request


@pytest.mark.parametrize("seed", range(_SEEDS_COUNT))
def test_responses_match_apache_kafka(kafka, sprawl, seed):
    choose = Choices(seed, prefix=f"seed{seed}-")
    history = []
    for request in random_requests(choose, (kafka, sprawl), _REQUESTS_COUNT):
        history.append(request)
        try:
            differences = compare(request, kafka, sprawl, choose.prefix)
        except StatesDiverged:
            break
        if differences:
            lines = (
                f"{one.path}: Kafka {one.kafka!r}, Sprawl {one.sprawl!r}" for one in differences
            )
            pytest.fail("\n".join([*map(repr, history), *lines]), pytrace=False)
