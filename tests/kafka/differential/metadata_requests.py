"""Generate requests for the brokers and for authorized operations, in every version."""

from itertools import product

from tests.kafka.differential.request_model import Request
from tests.kafka.differential.topic_requests import valid_topics


def metadata_requests(choose):
    yield Request("create_topics", 7, valid_topics(choose))
    fields = {
        "topics": [{"name": choose.topics[0]}],
        "allow_auto_topic_creation": False,
        "include_cluster_authorized_operations": True,
        "include_topic_authorized_operations": True,
    }
    for version in range(14):
        yield Request("metadata", version, fields)
    for version, endpoint_type in product(range(3), (1, 2, 3)):
        yield Request("describe_cluster", version, fields | {"endpoint_type": endpoint_type})
