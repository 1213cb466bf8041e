"""Send broker-independent requests to one broker."""

from datetime import timedelta
from itertools import count
from uuid import NAMESPACE_OID, uuid4, uuid5

from kio.schema.errors import ErrorCode

from tests.kafka.differential.normalization import normalize
from tests.kafka.differential.request_model import API_KEYS, MemberId, Request, TopicId
from tests.support.kafka.wire import PRODUCE, Wire
from tests.support.programs.child_process import wait_for

_API_VERSIONS = 18
_CLIENT = {"client_software_name": "differential", "client_software_version": "1"}
_METADATA_CHANGES = {
    *("create_topics", "delete_topics", "create_partitions"),
    *("alter_configs", "incremental_alter_configs", "metadata"),
}


class Session:
    """Translates between placeholders and the ids that its broker generates."""

    def __init__(self, wire: Wire):
        self._wire = wire
        self._ids = {}
        self._aliases = {}

    def versions(self):
        """Return the versions of each API key."""
        apis = self._wire.call(_API_VERSIONS, 3, _CLIENT).api_keys
        versions = {one.api_key: set(range(one.min_version, one.max_version + 1)) for one in apis}
        # Brokers advertise these versions for old librdkafka releases, but reject them.
        versions[PRODUCE] -= {0, 1, 2}
        return versions

    def send(self, request):
        """Return the normalized response."""
        response = self._call(request)
        if request.api in _METADATA_CHANGES:
            self._wait_for_metadata(request)
            for topic in self._wire.metadata(version=12).topics:
                self._remember(TopicId(topic.name), topic.topic_id, topic.name)
        elif request.api in {"join_group", "leave_group"}:
            self._track_member(request, response)
        return normalize(response, self._aliases)

    def is_recreated(self, topic):
        """Return True if the broker has given the name more than one id."""
        placeholder_id = uuid5(NAMESPACE_OID, topic)
        ids = {one for one, alias in self._aliases.items() if alias == topic} - {placeholder_id}
        return len(ids) > 1

    def start_offset(self, topic, partition):
        topics = [{"name": topic, "partitions": [{"partition_index": partition, "timestamp": -2}]}]
        response = self._call(Request("list_offsets", 6, {"replica_id": -1, "topics": topics}))
        return response.topics[0].partitions[0].offset

    def _call(self, request):
        fields = self._resolve(request.fields)
        return self._wire.call(API_KEYS[request.api], request.version, fields)

    def _wait_for_metadata(self, request):
        """Return at once, because Sprawl applies a change before it responds."""

    def _track_member(self, request, response):
        member = request.fields["member_id"]
        if not isinstance(member, MemberId):
            return
        if request.api == "leave_group" or response.error_code == ErrorCode.unknown_member_id:
            self._ids.pop(member, None)
        elif response.member_id:
            self._remember(member, response.member_id, "member")

    def _remember(self, placeholder, value, alias):
        self._ids[placeholder] = value
        self._aliases[value] = alias

    def _resolve(self, value):
        match value:
            case dict():
                return {name: self._resolve(item) for name, item in value.items()}
            case list():
                return [self._resolve(item) for item in value]
            case TopicId(name):
                if value not in self._ids:
                    self._remember(value, uuid5(NAMESPACE_OID, name), name)
                return self._ids[value]
            case MemberId():
                return self._ids.get(value, "")
        return value


class ApacheSession(Session):
    """Waits for Apache Kafka, whose broker applies a change after its controller has responded."""

    def __init__(self, wire: Wire):
        super().__init__(wire)
        self._marker = {"resource_type": 2, "resource_name": f"marker-{uuid4()}"}
        self._values = count(1)
        topic = {"name": self._marker["resource_name"], "num_partitions": 1}
        fields = {"topics": [topic | {"replication_factor": 1}], "timeout": timedelta(seconds=30)}
        self._call(Request("create_topics", 7, fields))
        wait_for(self._has_coordinator, "the group coordinator to load")

    def _has_coordinator(self):
        self._call(Request("find_coordinator", 3, {"key": "any"}))
        return not self._call(Request("offset_fetch", 7, {"group_id": "any"})).error_code

    def _wait_for_metadata(self, request):
        if request.creates_missing_topics:
            unknown = ErrorCode.unknown_topic_or_partition
            wait_for(
                lambda: all(one.error_code != unknown for one in self._call(request).topics),
                "the broker to create topics",
            )
        # The broker applies batches of changes in order, and shows configs first. Once it shows
        # the second change, it has finished the batch with the first.
        self._change_marker()
        self._change_marker()

    def _change_marker(self):
        name, value = "flush.ms", str(next(self._values))
        change = self._marker | {"configs": [{"name": name, "value": value}]}
        self._call(Request("incremental_alter_configs", 1, {"resources": [change]}))
        query = {"resources": [self._marker | {"configuration_keys": [name]}]}

        def is_applied():
            (result,) = self._call(Request("describe_configs", 4, query)).results
            return [one.value for one in result.configs] == [value]

        wait_for(is_applied, "the broker to apply a config change")
