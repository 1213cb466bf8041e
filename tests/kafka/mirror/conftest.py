"""Clusters that the tests of one file share."""

import pytest

from tests.kafka.mirror.clusters import TRANSACTION_SETTINGS, Side
from tests.support.kafka.apache import apache_kafka
from tests.support.kafka.deployment import deploy


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with apache_kafka(tmp_path_factory.mktemp("kafka"), TRANSACTION_SETTINGS) as broker:
        yield Side(broker.address)


@pytest.fixture(scope="module")
def sprawl(tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("target"), 1) as deployment:
        yield deployment


@pytest.fixture(scope="module")
def target(sprawl):
    return Side(sprawl.address())
