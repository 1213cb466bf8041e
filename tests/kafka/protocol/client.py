"""A client that finds the right broker for an exact request, and creates what the request needs."""

from datetime import timedelta
from functools import cached_property

from sprawl.kafka.errors import ErrorCode
from tests.kafka.differential.request_model import API_KEYS
from tests.support.kafka.deployment import unique
from tests.support.kafka.nodes import connect, kafka_port
from tests.support.kafka.transactions import RETRIABLE, Transactor
from tests.support.kafka.wire import error_codes
from tests.support.polling import until

TIMEOUT = timedelta(seconds=60)
_WRONG_BROKER = RETRIABLE | {ErrorCode.unknown_topic_id, ErrorCode.unknown_topic_or_partition}


class Client:
    """Has a topic, a group and a transaction of its own, which are created on first use."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.node = nodes[0]
        """The node that gave the last response."""
        self.name = unique("n")

    def call(self, api, version, fields):
        """Offer a request to each broker until one is responsible for it."""
        responses = []

        def attempt():
            for node in self.nodes:
                with connect(node) as wire:
                    responses.append(wire.call(API_KEYS[api], version, fields))
                if not error_codes(responses[-1]) & _WRONG_BROKER:
                    self.node = node
                    return responses[-1]
            return None

        return until(attempt, lambda: responses[-1])

    def connect_to_leader(self):
        self.call("list_offsets", 6, {"topics": self.topics(timestamp=-1)})
        return connect(self.node)

    def coordinator(self):
        self.call("offset_fetch", 7, {"group_id": self.name})
        return self.node

    def new_topic(self):
        topic = {"name": self.name, "num_partitions": 1, "replication_factor": -1}
        return {"topics": [topic], "timeout": TIMEOUT}

    @cached_property
    def topic(self):
        """The fields that identify the topic in any API."""
        (created,) = self.call("create_topics", 7, self.new_topic()).topics
        return {"name": self.name, "topic": self.name, "topic_id": created.topic_id}

    def topics(self, **partition):
        """Return a topics array with these fields for partition 0."""
        return [self.topic | {"partitions": [partition]}]

    def partition_numbers(self):
        return [self.topic | {"partitions": [0], "partition_indexes": [0]}]

    def resources(self):
        resource = {"resource_type": 2, "resource_name": self.topic["name"]}
        return {"resources": [resource | {"configs": [{"name": "retention.ms", "value": "60000"}]}]}

    def join(self, metadata=b"subscription"):
        return {
            "group_id": self.name,
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": metadata}],
            "session_timeout": 5 * TIMEOUT,
            "rebalance_timeout": 5 * TIMEOUT,
        }

    @cached_property
    def member(self):
        """The fields that identify the only member of the classic group."""
        joined = self.call("join_group", 3, self.join())
        return {"group_id": self.name, "member_id": joined.member_id, "generation_id": 1}

    def consumer_join(self):
        member = {"group_id": self.name, "member_id": "m", "rebalance_timeout": TIMEOUT}
        return member | {"subscribed_topic_names": [self.topic["name"]], "topic_partitions": []}

    def consumer_group(self):
        self.call("consumer_group_heartbeat", 1, self.consumer_join())
        return self.name

    def commit(self):
        return {"group_id": self.name, "topics": self.topics(committed_offset=0)}

    def group_with_offset(self):
        self.call("offset_commit", 8, self.commit())
        return self.name

    @cached_property
    def transaction(self):
        """The fields that identify an open transaction, which includes the group."""
        fields = Transactor(map(kafka_port, self.nodes)).started().identity()
        self.call("add_offsets_to_txn", 3, fields | {"group_id": self.name})
        return fields
