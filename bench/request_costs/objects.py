"""Create the topics, jobs and other objects that a request names."""

import hashlib
from datetime import timedelta
from functools import cached_property
from typing import Any, Final
from uuid import UUID

from bench.api_node import ApiNode
from bench.nodes import until
from sprawl.kafka.topic_ids import topic_uuid
from tests.support.kafka.wire import Wire, error_codes

JOB: Final = {"topic": "t", "json": 0}
_INIT_PRODUCER_ID, _ADD_OFFSETS_TO_TXN = 22, 25


def create_shared_objects(node: ApiNode) -> None:
    """Create the topics and subscriptions ``t``, whose jobs wait, and ``q``, whose jobs are pulled."""
    for name in "tq":
        node.call("PUT", f"/v1/topics/{name}", {})
        node.call("PUT", f"/v1/subscriptions/{name}", {"topics": [name], "history": True})
    node.call("POST", "/v1/topics/t/messages", 0)


class Objects:
    """The objects of one request. Each is created when it is first used."""

    def __init__(self, node: ApiNode) -> None:
        self.node: Final = node

    def __getitem__(self, name: str) -> Any:
        return getattr(self, name)

    def fill(self, template: Any) -> Any:
        """Replace each ``{name}`` in a document. A string with nothing else takes the object's type."""
        match template:
            case str() if template.startswith("{") and template[1:-1].isidentifier():
                return self[template[1:-1]]
            case str():
                return template.format_map(self)
            case list():
                return list(map(self.fill, template))
            case dict():
                return {name: self.fill(value) for name, value in template.items()}
        return template

    def _put(self, collection: str, document: object) -> str:
        self.node.call("PUT", f"/v1/{collection}/{(name := self.node.unique_name())}", document)
        return name

    def _publish(self, topic: str, headers: dict[str, str] | None = None) -> str:
        headers = {"Idempotency-Key": (job_id := self.node.unique_name()), **(headers or {})}
        self.node.call("POST", f"/v1/topics/{topic}/messages", 0, headers)
        return job_id

    def _pull(self, subscription: str) -> dict[str, Any]:
        path = f"/v1/subscriptions/{subscription}:pull"
        message: dict[str, Any]
        (message,) = self.node.call("POST", path, {"max": 1, "wait_s": 10})["messages"]
        return message

    @cached_property
    def new(self) -> str:
        """A name that nothing has."""
        return self.node.unique_name()

    @cached_property
    def topic(self) -> str:
        """A topic with one message."""
        self._publish(name := self._put("topics", {}))
        return name

    @cached_property
    def deleted_topic(self) -> str:
        self.node.call("DELETE", f"/v1/topics/{self.topic}")
        return self.topic

    @cached_property
    def subscription(self) -> str:
        """A subscription of ``topic``."""
        return self._put("subscriptions", {"topics": [self.topic], "from": "earliest"})

    @cached_property
    def failed_subscription(self) -> str:
        """A subscription with one dead letter."""
        path = f"/v1/subscriptions/{self.subscription}"
        self.node.call(
            "POST", f"{path}:term", {"ack_ids": [self._pull(self.subscription)["ack_id"]]}
        )
        until(lambda: self.node.call("GET", f"{path}/dead-letters")["messages"], interval_s=0.002)
        return self.subscription

    @cached_property
    def dead_letter(self) -> str:
        page = self.node.call("GET", f"/v1/subscriptions/{self.failed_subscription}/dead-letters")
        return str(page["messages"][0]["id"])

    @cached_property
    def redriven_subscription(self) -> str:
        self.node.call("POST", f"/v1/subscriptions/{self.failed_subscription}:redrive", {})
        return self.subscription

    @cached_property
    def job(self) -> str:
        """The publisher's id of a job that waits in ``t``."""
        return self._publish("t")

    @cached_property
    def broker_id(self) -> str:
        return str(self.node.call("POST", "/v1/topics/t/messages", 0)["id"])

    @cached_property
    def delayed_job(self) -> str:
        return self._publish("t", {"Sprawl-Delay": "3600"})

    @cached_property
    def ready_queue(self) -> str:
        """A subscription that has a message for the next pull."""
        self._publish("q")
        return "q"

    @cached_property
    def _lease(self) -> dict[str, Any]:
        return self._pull(self.ready_queue)

    @property
    def ack_id(self) -> str:
        """The ack id of a running job in ``q``."""
        return str(self._lease["ack_id"])

    @cached_property
    def finished_job(self) -> str:
        """The broker id of an acknowledged job, whose result is stored."""
        ack = {"ack_ids": [self.ack_id], "outputs": [{"json": 0}]}
        self.node.call("POST", "/v1/subscriptions/q:ack", ack)
        self.node.call("GET", f"/v1/messages/{self._lease['id']}:status?wait_s=10")
        return str(self._lease["id"])

    @cached_property
    def batch(self) -> str:
        """A running job batch of three."""
        return self._put("job-batches", {"subscription": "t", "jobs": [JOB] * 3, "then": JOB})

    @cached_property
    def ended_batch(self) -> str:
        return self._put("job-batches", {"subscription": "t", "jobs": []})

    @cached_property
    def schedule(self) -> str:
        return self._put("schedules", JOB | {"cron": "0 0 1 1 *"})

    @cached_property
    def group(self) -> str:
        """A consumer group without members, which has an offset in ``t``."""
        self.node.call(
            "POST",
            "/consumer-groups",
            {"group_id": (name := self.node.unique_name()), "topic": "t"},
        )
        self.node.call("PUT", f"/offsets/t/{name}", {"offset": 0})
        return name

    @cached_property
    def user(self) -> str:
        self.node.call(
            "POST", "/v1/users", {"name": (name := self.node.unique_name()), "read": ["t"]}
        )
        return name

    @cached_property
    def legacy_subscription(self) -> str:
        return str(self.node.call("POST", "/subscribe", {"topics": ["unused"]})["id"])

    @cached_property
    def compaction(self) -> str:
        return str(self.node.call("POST", "/v1/compactions")["id"])

    @property
    def secret(self) -> str:
        return self.new.rjust(16, "s")

    @property
    def reply_id(self) -> str:
        return hashlib.sha256(self.secret.encode()).hexdigest()

    @cached_property
    def replied_secret(self) -> str:
        self.node.call("PUT", f"/v1/topics/t/replies/{self.reply_id}", {"json": 0})
        return self.secret

    @cached_property
    def topic_id(self) -> UUID:
        """The Kafka id of ``t``."""
        return topic_uuid(self.node.call("GET", "/v1/topics/t")["topic_id"])

    def call_kafka(self, key: int, version: int, fields: dict[str, Any]) -> Any:
        """Send a Kafka request that must succeed, on a new connection."""
        with Wire(self.node.kafka_port) as wire:
            wire.login(self.node.token)
            response = wire.call(key, version, self.fill(fields))
        assert not error_codes(response), response
        return response

    @cached_property
    def producer_id(self) -> int:
        """The producer of the transactional id ``new``. Its epoch is 0."""
        fields = {"transactional_id": self.new, "transaction_timeout": timedelta(minutes=1)}
        return int(self.call_kafka(_INIT_PRODUCER_ID, 2, fields).producer_id)

    @cached_property
    def transaction(self) -> str:
        """The id of an open transaction, which has the consumer group ``new``."""
        fields = {
            "transactional_id": self.new,
            "producer_id": self.producer_id,
            "producer_epoch": 0,
        }
        self.call_kafka(_ADD_OFFSETS_TO_TXN, 3, fields | {"group_id": self.new})
        return self.new

    @cached_property
    def member_id(self) -> str:
        """The only member of the classic group ``new``, in generation 1."""
        return str(self.call_kafka(11, 3, JOIN_GROUP).member_id)

    @cached_property
    def synced_member_id(self) -> str:
        self.call_kafka(
            14, 3, {"group_id": self.new, "generation_id": 1, "member_id": self.member_id}
        )
        return self.member_id

    @cached_property
    def consumer_group(self) -> str:
        """A group of the consumer protocol with one member."""
        self.call_kafka(68, 1, CONSUMER_GROUP_HEARTBEAT)
        return self.new


JOIN_GROUP: Final = {
    "group_id": "{new}",
    "session_timeout": timedelta(seconds=30),
    "rebalance_timeout": timedelta(seconds=30),
    "protocol_type": "bench",
    "protocols": [{"name": "bench", "metadata": b""}],
}
CONSUMER_GROUP_HEARTBEAT: Final = {
    "group_id": "{new}",
    "member_id": "member",
    "member_epoch": 0,
    "rebalance_timeout": timedelta(seconds=30),
    "subscribed_topic_names": ["t"],
    "topic_partitions": [],
}
