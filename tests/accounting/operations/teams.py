"""Check that no team reads, stops or pays for the data of another.

The runner also checks that these operations leave the other team's visible state unchanged.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, NamedTuple

from sprawl.edge.endpoints import ENDPOINTS
from sprawl.kafka.errors import ErrorCode
from tests.accounting.context import Context, NotApplicable
from tests.accounting.kafka_client import KafkaClient
from tests.accounting.model import Violation
from tests.accounting.operations.registry import Needs, Uses, operation
from tests.accounting.operations.rights import change_user
from tests.support.kafka import wire

Json = dict[str, Any]
Request = tuple[str, str, object]

_KAFKA_DENIALS = {
    ErrorCode.topic_authorization_failed,
    ErrorCode.group_authorization_failed,
    ErrorCode.cluster_authorization_failed,
    ErrorCode.transactional_id_authorization_failed,
    # The node does not reveal whether another team has a transactional id.
    ErrorCode.transactional_id_not_found,
}
_TIMEOUT = timedelta(seconds=10)
_TOPIC_RESOURCE = 2


class Names(NamedTuple):
    """Some of the things that a team owns."""

    user: str
    topic: str
    subscription: str
    group: str
    message_id: str


@operation(1, Uses.PRODUCER, Needs.AUTHENTICATION, in_rollback_test=False)
def probe_http_routes(context: Context) -> None:
    """Request every route with another team's names. None may be accepted or show its data."""
    names = _choose_names(context, _other_team(context))
    for (method, path, body), must_fail in http_requests(names, context.user.name):
        response = context.client.request(method, path, json=body)
        request = f"{method} {path} {body}"
        if must_fail and response.status_code not in (403, 404):
            raise Violation(f"{request} got {response.status_code}: {response.text}", "isolation")
        _check_no_leak(names, request, response.text)


@operation(1, Uses.PRODUCER, Needs.AUTHENTICATION, in_rollback_test=False)
def probe_kafka_requests(context: Context) -> None:
    """Send every Kafka request with another team's names, as ``probe_http_routes`` does."""
    names, client = _choose_names(context, _other_team(context)), _ProbingClient(context)
    for key, version, fields in kafka_requests(names):
        response = client.probe(key, version, fields)
        request = f"Kafka request {key} {fields}"
        if names.user in str(fields) and not wire.error_codes(response):
            raise Violation(f"{request} got {response}", "isolation")
        _check_no_leak(names, request, str(response))


@operation(1, Uses.USER | Uses.ALONE, Needs.AUTHENTICATION, in_rollback_test=False)
def work_beside_exhausted_team(context: Context) -> None:
    """Use up one of another team's quotas on every node. This team must not notice."""
    other, own_topic = _other_team(context), context.choose(context.model.live_topics)
    topic = context.choose(
        [
            one
            for one in other.model.live_topics
            if one.imported_ends is None and not all(it.removable_by for it in one.readable)
        ]
    )
    publish = {"content": "rejected", "headers": {"Sprawl-Key": "a"}}
    # An invalid batch counts against the publish rate, and stores nothing.
    invalid = {"content": "[" * 100, "headers": {"Content-Type": "application/x-sprawl-batch"}}
    attempts: dict[str, tuple[str, str, Json, int]] = {
        "stored_bytes": ("POST", f"{topic.path}/messages", publish, 507),
        "partitions": ("POST", f"/v1/topics/{other.user.qualify('new')}/messages", publish, 429),
        "requests_per_s": ("GET", topic.path, {}, 429),
        "read_bytes_per_s": ("GET", f"{topic.path}/messages?from=earliest&wait=0", {}, 429),
        "publish_bytes_per_s": ("POST", f"{topic.path}/messages", invalid, 429),
    }
    quota = context.choose(list(attempts))
    method, path, options, status = attempts[quota]
    context.log(f"{quota} of {other.user.name}")
    previous = other.admin.call("GET", other.user.path)["quotas"][quota]
    change_user(other, "PATCH", other.user.path, {"quotas": {quota: 1}})
    # Nodes exchange their usage every two seconds.
    context.sleep(5 * (quota == "stored_bytes"))
    for node in context.deployment.running:
        # A rate allows a burst.
        for _ in range(20 if quota.endswith("_per_s") else 1):
            response = other.client.request(method, path, node=node, **options)
            if response.status_code == status:
                break
        else:
            raise Violation(f"over its {quota}, {method} {path} got {response.text}", "isolation")
        context.client.call("GET", f"{own_topic.path}/messages?from=latest&wait=0", node=node)
        context.publish(own_topic)
    change_user(other, "PATCH", other.user.path, {"quotas": {quota: previous}})


@operation(1.5, Uses.USER, Needs.AUTHENTICATION, in_rollback_test=False)
def check_usage(context: Context) -> None:
    """Wait until every node reports the team's own topics as its usage, and nothing else."""
    client = context.client
    if context.user.token is None or client.call("GET", "/v1/whoami")["usage"] is None:
        raise NotApplicable
    listing = f"/v1/topics?prefix={context.user.qualify('')}"

    def is_exact() -> bool:
        names = [one["name"] for one in client.call("GET", listing)["topics"]]
        topics = [client.call("GET", f"/v1/topics/{name}") for name in names]
        partitions = sum(len(one["partitions"]) for one in topics)
        live_bytes = sum(one["bytes"] for one in topics)
        # Deleted topics count too, but no response has their size in the whole cluster.
        has_deleted = bool(client.call("GET", f"{listing}&deleted=true")["topics"])
        # So do dead letters and their redriven copies, whose size no response has either.
        everything = context.deployment.call("GET", f"/v1/topics?prefix={context.user.name}")
        has_letters = any(one["name"].endswith(".dead") for one in everything["topics"])
        nodes = context.deployment.running
        found = [client.call("GET", "/v1/whoami", node=node)["usage"] for node in nodes]
        context.log(f"{found}, expected {partitions} partitions and {live_bytes} bytes")
        return all(
            one["partitions"] == partitions
            and (
                one["stored_bytes"] == live_bytes
                or ((has_deleted or has_letters) and one["stored_bytes"] > live_bytes)
            )
            for one in found
        )

    context.wait_until("the usage equals the team's data", is_exact, 60, "isolation")


def http_requests(other: Names, own_user: str) -> Iterator[tuple[Request, bool]]:
    """Yield a request to each route, and whether it must be rejected."""
    message = {"topic": other.topic, "payload": "rejected", "key": "a"}
    group = {"group_id": other.group, "topics": [other.topic], "members": []}
    offset = {"group_id": other.group, "topic": other.topic, "offset": 0}
    bodies: dict[str, Json] = {
        "/publish": message,
        "/subscribe": {"id": f"{own_user}-probe", "topic": other.topic},
        "/unsubscribe": {"id": other.subscription},
        "/consumer-groups": group,
        "/consumer-groups/{group}": group,
        "/offsets": offset,
        "/offsets/{topic}/{group}": offset,
        "/v1/tickets": {"topics": [other.topic]},
        "/v1/transactions": {"messages": [message]},
        "/v1/job-batches/{batch}": {"subscription": other.subscription, "jobs": [message]},
        "/v1/schedules/{schedule}": {"topic": other.topic, "every_s": 60},
        "/v1/subscriptions/{name}": {"topics": [other.topic]},
        "/v1/consumer-groups/{group}/offsets:reset": {"topic": other.topic, "to": "latest"},
    }
    values = defaultdict(
        lambda: f"{other.user}-probe",
        user=other.user,
        topic=other.topic,
        name=other.subscription,
        group=other.group,
        id=other.message_id,
    )
    for endpoint in ENDPOINTS:
        method, template = endpoint.method, endpoint.path
        path = re.sub(r"\{(\w+)\}", lambda found: values[found[1]], template)
        path = f"/subscribe/{other.subscription}" if template == "/subscribe/{id}" else path
        body = bodies.get(template, {}) if method in ("POST", "PUT", "PATCH") else None
        is_privileged = endpoint.permission in ("admin", "monitor")
        yield (method, path, body), is_privileged or path != template or bool(body)
    own_path = f"/v1/subscriptions/{own_user}-probe"
    for topic in (other.topic, f"{other.user}.>", "*.jobs", "*.dead", ">"):
        yield ("GET", f"/v1/topics/{topic}/messages?from=earliest&wait=0", None), True
        yield ("PUT", own_path, {"topics": [topic]}), True
    yield ("PUT", own_path, {"topics": [f"{own_user}.jobs"], "dead_letter": other.topic}), True
    for listing in (
        "topics?deleted=true",
        f"topics?prefix={other.user}",
        "activity?scope=topics",
        "activity?scope=subscriptions",
    ):
        yield ("GET", f"/v1/{listing}", None), False


def kafka_requests(other: Names) -> list[tuple[int, int, Json]]:
    """Return the key, version and fields of requests for another team's things, and of listings."""
    name, group = other.topic, {"group_id": other.group}
    transaction = {"transactional_id": f"{other.user}-probe", "producer_id": 1, "producer_epoch": 0}
    partition = {"partition": 0, "partition_index": 0, "index": 0, "offset": 1, "timestamp": -1}
    topics = [{"name": name, "topic": name, "partitions": [partition], "partition_indexes": [0]}]
    numbered = [{"name": name, "topic": name, "partitions": [0]}]
    config = {"name": "retention.ms", "value": "1"}
    resources = [{"resource_type": _TOPIC_RESOURCE, "resource_name": name, "configs": [config]}]
    protocols = {"protocol_type": "consumer", "protocols": [{"name": "range", "metadata": b""}]}
    timeouts = {"session_timeout": _TIMEOUT, "rebalance_timeout": _TIMEOUT}
    older_transaction = {f"v3_and_below_{field}": one for field, one in transaction.items()}
    entity = {"entity_type": "user", "entity_name": other.user}
    member = {"member_id": "probe", "subscribed_topic_names": [name], "topic_partitions": []}
    acl = {"resource_type": _TOPIC_RESOURCE, "resource_name": name, "resource_pattern_type": 3}
    acl |= {"principal": "User:*", "host": "*", "operation": 3, "permission_type": 3}
    any_acl = {"resource_type_filter": 1, "pattern_type_filter": 1}
    any_acl |= {"operation": 1, "permission_type": 1}
    return [
        (0, 8, wire.produce_request(name, wire.batch(b"rejected"))),
        (1, 11, wire.fetch_request(name)),
        (2, 6, {"topics": topics}),
        (3, 9, {"topics": topics}),
        (3, 9, {"topics": None}),
        (8, 7, group | {"topics": topics}),
        (9, 7, group | {"topics": topics}),
        (9, 7, group | {"topics": None}),
        (10, 3, {"key": other.group}),
        (11, 5, group | protocols | timeouts),
        (12, 3, group),
        (13, 3, group | {"members": [member]}),
        (14, 3, group),
        (15, 5, {"groups": [other.group]}),
        (16, 4, {}),
        (19, 5, {"topics": [{"name": name, "num_partitions": 1, "replication_factor": -1}]}),
        (20, 5, {"topic_names": [name]}),
        (21, 2, {"topics": topics}),
        (22, 4, transaction | {"transaction_timeout": _TIMEOUT}),
        (23, 4, {"topics": topics}),
        (24, 3, older_transaction | {"v3_and_below_topics": numbered}),
        (25, 3, transaction | group),
        (26, 3, transaction | {"committed": False}),
        (27, 1, {"markers": [{"producer_id": 1, "topics": topics}]}),
        (28, 3, transaction | group | {"topics": topics}),
        (29, 2, any_acl),
        (30, 2, {"creations": [acl]}),
        (31, 2, {"filters": [any_acl]}),
        (32, 4, {"resources": resources}),
        (33, 2, {"resources": resources}),
        (34, 2, {"dirs": [{"path": "/", "topics": numbered}]}),
        (35, 4, {"topics": None}),
        (37, 3, {"topics": [{"name": name, "count": 9, "assignments": None}]}),
        (42, 2, {"groups_names": [other.group]}),
        (43, 2, {"topic_partitions": numbered}),
        (44, 1, {"resources": resources}),
        (45, 0, {"topics": topics}),
        (46, 0, {"topics": None}),
        (47, 0, group | {"topics": topics}),
        (48, 1, {}),
        (49, 1, {"entries": [{"entity": [entity], "ops": [{"key": "consumer_byte_rate"}]}]}),
        (50, 0, {"users": None}),
        (51, 0, {"deletions": [{"name": other.user, "mechanism": 1}]}),
        (60, 1, {}),
        (61, 0, {"topics": topics}),
        (65, 0, {"transactional_ids": [transaction["transactional_id"]]}),
        (66, 0, {}),
        (68, 1, group | member | {"rebalance_timeout": _TIMEOUT}),
        (69, 0, {"group_ids": [other.group]}),
        (74, 1, {}),
        (75, 0, {"topics": topics}),
        (75, 0, {"topics": []}),
    ]


class _ProbingClient(KafkaClient):
    def probe(self, key: int, version: int, fields: Json) -> Any:
        """Send a request that may fail only with an authorization error."""
        return self._call(key, version, fields, _KAFKA_DENIALS)


def _other_team(context: Context) -> Context:
    if context.user.token is None:
        raise NotApplicable
    return context.choose(context.neighbors)


def _choose_names(context: Context, owner: Context) -> Names:
    """Choose a topic or a dead-letter topic, with one of its messages."""
    subscription = context.choose(owner.model.subscriptions)
    topic = context.choose([one for one in owner.model.live_topics if one.messages])
    name, message_id = topic.name, context.choose(topic.messages).id
    if context.random.random() < 0.5:
        letter_ids = [one.id for one in subscription.listed if one.id]
        name, message_id = f"{subscription.name}.dead", context.choose(letter_ids or [message_id])
    names = Names(owner.user.name, name, subscription.name, topic.group, message_id)
    context.log(str(names))
    return names


def _check_no_leak(other: Names, request: str, response: str) -> None:
    """Check that a response repeats only those of a team's names that the request had.

    All of a team's names and payloads start with its user name and a separator.
    """
    for name in re.findall(rf"\b{other.user}[.-][\w.~-]*\w", response):
        if name not in request:
            raise Violation(f"{request} shows {name}: {response}", "isolation")
