"""A client that sends exact requests of the group and admin APIs."""

from datetime import timedelta

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.deployment import unique
from tests.support.kafka.wire import Wire

COMMIT, FETCH, FIND, JOIN, HEARTBEAT, LEAVE, SYNC, DESCRIBE, LIST = range(8, 17)
API_VERSIONS, CREATE_TOPICS, DELETE_TOPICS, DESCRIBE_CONFIGS = 18, 19, 20, 32
CREATE_PARTITIONS, DELETE_GROUPS, DELETE_OFFSETS = 37, 42, 47
CONSUMER_HEARTBEAT, CONSUMER_DESCRIBE = 68, 69


class Client(Wire):
    """Uses the advertised version of each API that is nearest to ``version``."""

    def __init__(self, sprawl, version, node=None, **fields):
        super().__init__((node or sprawl.nodes[0]).settings["kafkaPort"])
        apis = self.call(API_VERSIONS, 0, {}).api_keys
        self.versions = {a.api_key: max(a.min_version, min(version, a.max_version)) for a in apis}
        self.fields = {
            "group_id": unique("g"),
            "protocol_type": "custom",
            "protocols": [{"name": "p", "metadata": b"opaque"}],
            "session_timeout": timedelta(seconds=60),
            "rebalance_timeout": timedelta(seconds=60),
            **fields,
        }

    def ask(self, key, /, **fields):
        return self.call(key, self.versions[key], self.fields | fields)

    def commit(self, topic, offset, **fields):
        """Commit an offset in partition 0, and return the error code."""
        topics = [{"name": topic, "partitions": [{"committed_offset": offset, **fields}]}]
        return self.ask(COMMIT, topics=topics).topics[0].partitions[0].error_code

    def consumer_heartbeat(self, epoch, **fields):
        unchanged = {"rebalance_timeout": timedelta(milliseconds=-1), "topic_partitions": None}
        return self.ask(CONSUMER_HEARTBEAT, **unchanged | {"member_epoch": epoch} | fields)

    def join_consumer(self, *topics, **fields):
        first = {"member_epoch": 0, "topic_partitions": [], "subscribed_topic_names": topics}
        return self.ask(CONSUMER_HEARTBEAT, **first | fields)

    def start_join(self):
        if self.versions[JOIN] >= 4 and "group_instance_id" not in self.fields:
            response = self.ask(JOIN)
            assert response.error_code == ErrorCode.member_id_required
            self.fields["member_id"] = response.member_id
        return self.send(JOIN, self.versions[JOIN], self.fields)
