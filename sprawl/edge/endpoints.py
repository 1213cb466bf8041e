"""The one table of endpoints.

In: handlers. Out: ``ENDPOINTS``, in the order of the reference. Invariants: method and path are
unique; hot ones are answered by compiled code and stand here for the document and for 405; what
this version does not have stands here too, answered 501. Routing, ``/openapi.json`` and the
contract tests are derived from this table.
"""

from collections.abc import Iterator
from typing import Any, Final

from sprawl.edge import not_implemented, openapi
from sprawl.edge.endpoint import Endpoint, Parameter
from sprawl.edge.legacy import (
    groups,
    metrics,
    node,
    predictor,
    store,
    subscriptions,
    thresholds,
)
from sprawl.edge.legacy import messages as original_messages
from sprawl.edge.legacy import topics as original_topics
from sprawl.edge.problems import Shape
from sprawl.edge.v1 import backup, cluster, messages, topics
from sprawl.edge.v1 import node as v1_node
from sprawl.edge.v1 import subscriptions as v1_subscriptions
from sprawl.edge.v1 import tiers as v1_tiers
from sprawl.limits import (
    LEASE_S_MAX,
    PARTITIONS_MAX,
    PULL_MESSAGES_MAX,
    READ_BYTES_MAX,
    READ_LIMIT_MAX,
    READ_WAIT_S_MAX,
    TOPICS_ORIGINAL_PAGE_MAX,
    TOPICS_PAGE_MAX,
)
from sprawl.predictor.resources import RESOURCES

_TEXT: Final[dict[str, Any]] = {"type": "string"}
_RESOURCE: Final[dict[str, Any]] = {"type": "string", "enum": list(RESOURCES)}
_FLAG: Final[dict[str, Any]] = {"type": "boolean"}


def _number(minimum: int, maximum: int) -> dict[str, Any]:
    return {"type": "integer", "minimum": minimum, "maximum": maximum}


_PAGE: Final = (
    Parameter("limit", _number(1, TOPICS_PAGE_MAX), "Topics in this page."),
    Parameter("page_token", _TEXT, "`next_page_token` of the page before."),
)

_READ: Final = (
    Parameter(
        "from",
        _TEXT,
        "`earliest` (default), `latest`, `offset:N`, `time:RFC3339`, `time:2026-01-31`, `-10m`, `cursor:C`.",
    ),
    Parameter("partition", _number(0, PARTITIONS_MAX - 1), "One partition only."),
    Parameter("limit", _number(1, READ_LIMIT_MAX), "Messages in one answer."),
    Parameter("max_bytes", _number(1, READ_BYTES_MAX), "Bytes of messages in one answer."),
    Parameter(
        "wait",
        {"type": "number", "minimum": 0, "maximum": READ_WAIT_S_MAX},
        "Seconds to wait; also `500ms` or `2m`.",
    ),
    Parameter("key", _TEXT, "Messages of this key only."),
    Parameter("value", {"type": "string", "enum": ["json"]}, "JSON values as `json`."),
    Parameter(
        "read",
        {"type": "string", "enum": ["leader", "follower"]},
        "`follower`: any replica in sync may answer, which may be a moment behind.",
    ),
    Parameter(
        "cursors",
        {"type": "boolean"},
        "NDJSON and WebSocket: send a cursor after each group of messages.",
    ),
    Parameter("last_event_id", _TEXT, "Cursor to go on from, as the header of this name."),
    Parameter("Last-Event-ID", _TEXT, "Cursor to resume from, in any format.", "header"),
)

_PUBLISH: Final = (
    Parameter("atomic", _FLAG, "All messages or none, in one partition."),
    Parameter("partition", _number(0, PARTITIONS_MAX - 1), "As `Sprawl-Partition`."),
    Parameter("durability", _TEXT, "As `Sprawl-Durability`."),
    Parameter("Sprawl-Key", _TEXT, "Key: order and partition.", "header"),
    Parameter(
        "Sprawl-TTL", _number(0, 3_162_240_000), "TTL in seconds; also `15m` or `7d`.", "header"
    ),
    Parameter("Sprawl-Partition", _number(0, PARTITIONS_MAX - 1), "Partition.", "header"),
    Parameter(
        "Sprawl-Durability",
        _TEXT,
        "Level to reach before the answer: `memory`, `disk`, `quorum` or `quorum-disk`.",
        "header",
    ),
    Parameter(
        "Idempotency-Key",
        _TEXT,
        "Same key again: same receipt, unless partitions were added.",
        "header",
    ),
    Parameter("If-Match", _TEXT, "Append only behind this offset.", "header"),
    Parameter("If-None-Match", _TEXT, "`*`: append only to an empty partition.", "header"),
    Parameter("Producer-Id", _number(0, (1 << 63) - 1), "Id of a counting producer.", "header"),
    Parameter("Producer-Epoch", _number(0, 32_767), "Its epoch; an older one is fenced.", "header"),
    Parameter("Producer-Seq", _number(0, (1 << 31) - 1), "Number of this message.", "header"),
    Parameter("traceparent", _TEXT, "W3C trace context, kept with the message.", "header"),
    Parameter("Prefer", _TEXT, "`respond-async`: do not wait for the level.", "header"),
)

_PUBLISH_ERRORS: Final = (
    "bad_json",
    "invalid_member",
    "invalid_topic",
    "invalid_batch",
    "bad_checksum",
    "idempotency_conflict",
    "expectation_failed",
    "too_large",
    "unsupported_media_type",
    "durability_unavailable",
    "busy",
    "storage_full",
)

_READ_TYPES: Final = (
    "application/json",
    "application/x-ndjson",
    "text/event-stream",
    "application/x-sprawl-batch",
)

_PUBLISH_TYPES: Final = (
    "application/octet-stream",
    "application/vnd.sprawl.messages+json",
    "application/x-ndjson",
    "application/x-sprawl-batch",
)


def _v1() -> Iterator[Endpoint]:
    topic, stream = "/v1/topics/{topic}", "/v1/topics/{topic}/messages"
    yield Endpoint(
        method="GET",
        path="/v1/topics",
        name="list_topics",
        summary="List topics in the order of their creation.",
        answered="cold",
        handler=topics.page,
        parameters=(
            Parameter("prefix", _TEXT, "Names that begin so."),
            Parameter("deleted", {"type": "boolean"}, "List deleted topics instead."),
            *_PAGE,
        ),
        answers={200: "TopicPage"},
        errors=("invalid_parameter",),
    )
    yield Endpoint(
        method="POST",
        path=f"{topic}:undelete",
        name="undelete_topic",
        summary="Bring a deleted topic back within its grace. Answered to this host only.",
        answered="cold",
        handler=topics.undelete,
        parameters=(
            Parameter("topic_id", _TEXT, "The topic to restore; by default the last one deleted."),
            Parameter(
                "rename",
                {"type": "boolean"},
                "If the name is in use, restore as `NAME~restored-ID`.",
            ),
        ),
        answers={200: "Topic"},
        errors=(
            "invalid_topic",
            "invalid_parameter",
            "topic_not_found",
            "topic_conflict",
            "forbidden",
        ),
        guard="local",
    )
    yield Endpoint(
        method="PUT",
        path=topic,
        name="put_topic",
        summary=(
            "Create a topic or change its configuration. `replicas` is the least that is wanted: every topic has "
            "three, or as many as there are nodes that can hold it, and the answer names these."
        ),
        answered="cold",
        handler=topics.put,
        request="TopicConfig",
        answers={200: "Topic", 201: "Topic"},
        errors=(
            "bad_json",
            "invalid_member",
            "invalid_topic",
            "topic_conflict",
            "unsupported_media_type",
            "durability_unavailable",
            "too_many_requests",
            "not_available",
            "unavailable",
        ),
    )
    yield Endpoint(
        method="GET",
        path=topic,
        name="get_topic",
        summary="Show a topic and its partitions.",
        answered="cold",
        handler=topics.get,
        answers={200: "Topic"},
        errors=("invalid_topic", "topic_not_found"),
    )
    yield Endpoint(
        method="DELETE",
        path=topic,
        name="delete_topic",
        summary="Delete a topic. Answered to this host only.",
        answered="cold",
        handler=topics.delete,
        answers={204: ""},
        errors=("invalid_topic", "topic_not_found", "forbidden"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path=stream,
        name="publish",
        summary="Publish one message (raw), or a batch (JSON, NDJSON, RecordBatch v2).",
        answered="hot",
        parameters=_PUBLISH,
        request="Bytes",
        request_types=_PUBLISH_TYPES,
        answers={200: "Results", 201: "Receipt"},
        answer_types=("application/json", "application/x-ndjson"),
        errors=(*_PUBLISH_ERRORS, "sequence_gap", "sequence_too_old", "producer_fenced"),
    )
    yield Endpoint(
        method="GET",
        path=stream,
        name="read",
        summary="Read messages, as a page, an event stream or over a WebSocket. Offsets that the node"
        " has lost are named: `gaps` in a JSON page, `Sprawl-Gap: partition;from-to;reason, …` with"
        " batches, a `gap` in a stream.",
        answered="hot",
        parameters=_READ,
        answers={200: "Messages"},
        answer_types=_READ_TYPES,
        errors=(
            "invalid_parameter",
            "invalid_cursor",
            "cursor_diverged",
            "invalid_topic",
            "too_many_partitions",
            "topic_not_found",
            "offset_expired",
            "offset_out_of_range",
            "busy",
        ),
    )
    yield Endpoint(
        method="HEAD",
        path=stream,
        name="check_read",
        summary="Whether a read would be answered.",
        answered="cold",
        handler=messages.head,
        parameters=_READ,
        answers={200: ""},
        errors=("invalid_parameter", "topic_not_found", "offset_expired"),
    )
    yield Endpoint(
        method="GET",
        path="/v1/messages/{id}",
        name="get_message",
        summary="One message by its id, or the newest by the one that its publisher gave, from any tier.",
        answered="cold",
        handler=messages.get,
        parameters=(
            Parameter(
                "value",
                {"type": "string", "enum": ["text", "base64", "json"]},
                "Form of the value.",
            ),
        ),
        answers={200: "Message"},
        errors=("message_not_found", "message_expired"),
    )
    yield Endpoint(
        method="GET",
        path="/v1/node",
        name="get_node",
        summary="This node.",
        answered="cold",
        handler=v1_node.get,
        answers={200: "Node"},
    )
    yield Endpoint(
        method="POST",
        path="/v1/node/clock:accept",
        name="accept_clock",
        summary="Take the wall clock over as node time, whatever it says. Answered to this host only.",
        answered="cold",
        handler=v1_node.accept_clock,
        answers={200: "Clock"},
        errors=("forbidden",),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/v1/cluster",
        name="get_cluster",
        summary="All members, as this node knows them.",
        answered="cold",
        handler=cluster.get,
        parameters=(
            Parameter(
                "load",
                _FLAG,
                "Also what each member has to do, as it says itself; null: it does not answer.",
            ),
        ),
        answers={200: "Cluster"},
    )
    yield Endpoint(
        method="GET",
        path="/v1/slots",
        name="get_slots",
        summary="Who leads and who holds which slots.",
        answered="cold",
        handler=cluster.slots,
        parameters=(
            Parameter(
                "load",
                _FLAG,
                "Also what there is to do for the busiest of them, in messages a second.",
            ),
        ),
        answers={200: "Slots"},
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster:rebalance",
        name="rebalance",
        summary="Have busy slots led by nodes with less to do. Answered to this host only.",
        answered="cold",
        handler=cluster.rebalance,
        parameters=(Parameter("dry_run", _FLAG, "Only say what the first step would be."),),
        answers={200: "Rebalance"},
        errors=("forbidden", "invalid_parameter", "no_leader"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster:upgrade",
        name="finish_upgrade",
        summary="Finish an upgrade: there is no way back to the version before. Answered to this host only.",
        answered="cold",
        handler=cluster.upgrade,
        answers={200: "Upgrade"},
        errors=("forbidden", "older_version", "last_replica", "no_leader"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster/members/{id}:remove",
        name="remove_member",
        summary="Take a member out for good. Answered to this host only.",
        answered="cold",
        handler=cluster.remove,
        parameters=(
            Parameter(
                "force",
                _FLAG,
                "The other one of two nodes, which is lost for good: this one goes on alone.",
            ),
        ),
        answers={200: "MemberMarked"},
        errors=(
            "invalid_parameter",
            "member_not_found",
            "last_replica",
            "cannot_force",
            "no_majority",
            "unavailable",
            "publish_timeout",
        ),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster/members/{id}:drain",
        name="drain_member",
        summary="Have others lead what a member leads, until it starts again. Answered to this host only.",
        answered="cold",
        handler=cluster.drain,
        answers={200: "MemberMarked"},
        errors=("member_not_found", "last_replica", "unavailable", "publish_timeout"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/node/backup",
        name="run_backup_step",
        summary="Run one step of `sprawlctl backup create`. Answered to this host only.",
        answered="cold",
        handler=backup.run_step,
        request="BackupStep",
        answers={200: "Text"},
        answer_types=("application/vnd.msgpack",),
        errors=("invalid_member", "operation_in_progress", "not_available", "unavailable"),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/v1/tiers",
        name="get_tiers",
        summary="What lies in each tier that is on.",
        answered="cold",
        handler=v1_tiers.get,
        answers={200: "Tiers"},
    )
    yield Endpoint(
        method="POST",
        path="/v1/tiers/cloud:fork",
        name="fork_cloud_tier",
        summary="Start copying a fenced cloud tier to a new prefix. Accepted from this host only.",
        answered="cold",
        handler=v1_tiers.fork,
        answers={200: "ForkStarted"},
        errors=("invalid_parameter", "not_available", "unavailable"),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/openapi.json",
        name="get_openapi",
        summary="This document.",
        answered="cold",
        handler=openapi.get,
        answers={200: "OpenApi"},
    )


def _subscriptions() -> Iterator[Endpoint]:
    one = "/v1/subscriptions/{name}"
    yield Endpoint(
        method="GET",
        path="/v1/subscriptions",
        name="list_subscriptions",
        summary="List subscriptions by their names.",
        answered="cold",
        handler=v1_subscriptions.page,
        parameters=(Parameter("prefix", _TEXT, "Names that begin so."), *_PAGE),
        answers={200: "SubscriptionPage"},
        errors=("invalid_parameter",),
    )
    yield Endpoint(
        method="PUT",
        path=one,
        name="put_subscription",
        summary="Create a subscription; the same again is the same.",
        parameters=(Parameter("replace", _FLAG, "Change the one that exists."),),
        answered="cold",
        handler=v1_subscriptions.put,
        request="SubscriptionConfig",
        answers={200: "Subscription", 201: "Subscription"},
        errors=(
            "bad_json",
            "invalid_member",
            "missing_member",
            "invalid_parameter",
            "invalid_topic",
            "offset_out_of_range",
            "subscription_conflict",
            "too_many_requests",
            "unsupported_media_type",
            "not_available",
        ),
    )
    yield Endpoint(
        method="GET",
        path=one,
        name="get_subscription",
        summary="Show a subscription and how far it has come.",
        answered="cold",
        handler=v1_subscriptions.get,
        answers={200: "Subscription"},
        errors=("subscription_not_found",),
    )
    yield Endpoint(
        method="DELETE",
        path=one,
        name="delete_subscription",
        summary="Delete a subscription. Answered to this host only.",
        answered="cold",
        handler=v1_subscriptions.delete,
        answers={204: ""},
        errors=("subscription_not_found", "forbidden"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path=f"{one}:pull",
        name="pull",
        summary="Take messages, each for the time of its lease; what ack_ids name is acknowledged first.",
        answered="cold",
        handler=v1_subscriptions.pull,
        request="Pull",
        answers={200: "Deliveries"},
        errors=(
            "bad_json",
            "invalid_member",
            "subscription_not_found",
            "subscription_conflict",
            "unavailable",
        ),
    )
    yield Endpoint(
        method="GET",
        path=f"{one}:pull",
        name="stream_subscription",
        summary="Messages as an endless stream of events or lines, or over a WebSocket.",
        answered="cold",
        handler=v1_subscriptions.stream,
        parameters=(
            Parameter("max", _number(1, PULL_MESSAGES_MAX), "Messages unsettled at once."),
            Parameter("max_bytes", _number(1, READ_BYTES_MAX), "Bytes unsettled at once."),
            Parameter("lease_s", _number(1, LEASE_S_MAX), "Lease in seconds; also `5m`."),
        ),
        answers={200: "Deliveries"},
        answer_types=("text/event-stream", "application/x-ndjson"),
        errors=(
            "subscription_not_found",
            "subscription_conflict",
            "not_acceptable",
            "invalid_parameter",
        ),
    )
    yield Endpoint(
        method="POST",
        path=f"{one}:seek",
        name="seek",
        summary="Go on from an offset, a time or a cursor; what is in flight there is given up.",
        answered="cold",
        handler=v1_subscriptions.seek,
        request="Seek",
        answers={200: "Subscription"},
        errors=(
            "bad_json",
            "invalid_member",
            "missing_member",
            "invalid_parameter",
            "invalid_cursor",
            "cursor_diverged",
            "offset_out_of_range",
            "subscription_not_found",
        ),
    )
    for verb, summary, handler in (
        ("pause", "Give nothing until it is resumed.", v1_subscriptions.pause),
        ("resume", "Give messages again.", v1_subscriptions.resume),
    ):
        yield Endpoint(
            method="POST",
            path=f"{one}:{verb}",
            name=verb,
            summary=summary,
            answered="cold",
            handler=handler,
            request="Nothing",
            answers={200: "Subscription"},
            errors=("bad_json", "invalid_member", "subscription_not_found"),
        )
    for verb, summary, handler in (
        ("ack", "Say that messages are done.", v1_subscriptions.ack),
        ("nack", "Have messages given again.", v1_subscriptions.nack),
        ("extend", "Keep messages for longer.", v1_subscriptions.extend),
        ("term", "Give messages up: they become dead letters.", v1_subscriptions.term),
    ):
        yield Endpoint(
            method="POST",
            path=f"{one}:{verb}",
            name=verb,
            summary=summary,
            answered="cold",
            handler=handler,
            request=verb.title(),
            answers={200: "Verdicts"},
            errors=("bad_json", "invalid_member", "missing_member", "subscription_not_found"),
        )


def _original() -> Iterator[Endpoint]:
    def alias(
        method: str, path: str, name: str, summary: str, answer: str, **more: Any
    ) -> Endpoint:
        fixed = {"answered": "cold", "shape": "original", "answers": {200: answer}, **more}
        return Endpoint(method=method, path=path, name=name, summary=summary, **fixed)

    yield alias(
        "POST",
        "/publish",
        "original_publish",
        "Publish one message.",
        "OriginalReceipt",
        answered="hot",
        request="OriginalPublish",
        errors=("bad_json", "missing_field", *_PUBLISH_ERRORS[2:]),
    )
    yield alias(
        "POST",
        "/subscribe",
        "original_subscribe",
        "Register interest in topics; `pull` says where to read.",
        "OriginalSubscription",
        handler=subscriptions.subscribe,
        request="OriginalSubscribe",
        errors=("bad_json", "missing_field", "invalid_topic", "too_many_requests"),
    )
    yield alias(
        "POST",
        "/unsubscribe",
        "original_unsubscribe",
        "End a subscription.",
        "OriginalUnsubscribed",
        handler=subscriptions.unsubscribe,
        request="OriginalUnsubscribe",
        errors=("bad_json", "missing_field", "subscription_not_found", "forbidden"),
    )
    yield alias(
        "DELETE",
        "/subscribe/{id}",
        "original_delete_subscription",
        "End a subscription.",
        "OriginalUnsubscribed",
        handler=subscriptions.delete,
        errors=("subscription_not_found", "forbidden"),
    )
    wrong = ("bad_json", "missing_field", "invalid_member", "invalid_topic", "too_many_requests")
    for method, path, name in (
        ("POST", "/consumer-groups", "original_make_group"),
        ("PUT", "/consumer-groups/{group}", "original_put_group"),
    ):
        yield alias(
            method,
            path,
            name,
            "Create or replace a consumer group.",
            "OriginalGroup",
            handler=groups.put,
            request="OriginalPutGroup",
            answers={200: "OriginalGroup", 201: "OriginalGroup"},
            errors=wrong,
        )
    yield alias(
        "GET",
        "/consumer-groups",
        "original_groups",
        "All consumer groups.",
        "OriginalGroups",
        handler=groups.page,
    )
    yield alias(
        "GET",
        "/consumer-groups/{group}",
        "original_group",
        "One consumer group.",
        "OriginalGroup",
        handler=groups.get,
        errors=("group_not_found",),
    )
    yield alias(
        "DELETE",
        "/consumer-groups/{group}",
        "original_delete_group",
        "End a consumer group.",
        "OriginalGroupDeleted",
        handler=groups.delete,
        errors=("group_not_found",),
    )
    for method, path, name in (
        ("POST", "/offsets", "original_commit"),
        ("PUT", "/offsets/{topic}/{group}", "original_put_offset"),
    ):
        yield alias(
            method,
            path,
            name,
            "Commit an offset; without a generation, reset it.",
            "OriginalOffset",
            handler=groups.commit,
            request="OriginalCommit",
            errors=(*wrong, "group_not_found", "stale_generation"),
        )
    yield alias(
        "GET",
        "/offsets/{topic}/{group}",
        "original_offset",
        "What a group committed.",
        "OriginalOffset",
        handler=groups.offset,
        parameters=(_READ[1],),
        errors=("offset_not_found", "invalid_parameter"),
    )
    yield alias(
        "GET",
        "/messages/{id}",
        "original_get_message",
        "One message by its id.",
        "OriginalMessage",
        handler=original_messages.get,
        errors=("message_not_found", "message_expired"),
    )
    yield alias(
        "GET",
        "/topics",
        "original_topics",
        "All topics.",
        "OriginalTopics",
        handler=original_topics.page,
        parameters=(
            Parameter("limit", _number(1, TOPICS_ORIGINAL_PAGE_MAX), "Topics in this page."),
            _PAGE[1],
        ),
        errors=("invalid_parameter",),
    )
    yield alias(
        "GET",
        "/topics/{topic}",
        "original_topic",
        "One topic.",
        "OriginalTopic",
        handler=original_topics.get,
        errors=("invalid_topic", "topic_not_found"),
    )
    detailed = (Parameter("detailed", _FLAG, "More members."),)
    for path, name in (("/health", "health"), ("/healthz", "healthz")):
        yield alias(
            "GET",
            path,
            name,
            "State of the node.",
            "Health",
            handler=node.health,
            parameters=detailed,
            ports="both",
        )
    yield alias(
        "GET",
        "/ready",
        "ready",
        "Whether the node takes publishes.",
        "Ready",
        handler=node.ready,
        errors=("starting", "draining", "no_quorum"),
        ports="both",
    )
    yield alias("GET", "/status", "status", "Who this node is.", "Status", handler=node.status)
    yield alias(
        "GET",
        "/metrics",
        "metrics",
        "Figures: JSON, Prometheus text or OpenMetrics.",
        "Metrics",
        handler=metrics.get,
        answer_types=("application/json", "text/plain", "application/openmetrics-text"),
        ports="both",
    )
    yield alias("GET", "/store", "store", "What lies in each tier.", "Store", handler=store.get)
    yield alias(
        "GET",
        "/store/tiers",
        "store_tiers",
        "Which tiers are on.",
        "StoreTiers",
        handler=store.tiers,
    )
    yield alias(
        "POST",
        "/store/tiers",
        "set_store_tier",
        "Move a topic's messages to a tier.",
        "SetTierDone",
        handler=store.set_tier,
        request="SetTier",
        errors=(
            "bad_json",
            "missing_field",
            "invalid_member",
            "topic_not_found",
            "not_available",
            "unavailable",
        ),
    )
    yield alias(
        "POST",
        "/store/compact",
        "compact_store",
        "Apply retention and drop what nobody needs.",
        "Compacted",
        handler=store.compact_now,
        errors=("operation_in_progress", "not_available"),
        shape="success-original",
    )
    yield alias(
        "GET",
        "/dht",
        "dht",
        "Where topics lie.",
        "Dht",
        handler=node.dht,
        parameters=detailed,
    )
    yield alias("GET", "/ai", "ai", "Predictor.", "PredictorOverview", handler=predictor.overview)
    yield alias(
        "GET",
        "/ai/status",
        "ai_status",
        "State of the predictor.",
        "PredictorStatus",
        handler=predictor.status,
    )
    for method in ("GET", "POST"):
        yield alias(
            method,
            "/ai/predictions",
            f"{'' if method == 'GET' else 'post_'}ai_predictions",
            "The next hour of a resource, minute by minute, from a model of this node's own load.",
            "Prediction",
            handler=predictor.predictions,
            parameters=(Parameter("resource", _RESOURCE, "What to forecast."),),
            errors=(
                "missing_field",
                "invalid_parameter",
                "bad_json",
                "not_available",
                "unavailable",
            ),
            shape="original-success",
        )
    yield alias(
        "POST",
        "/ai/train",
        "ai_train",
        "Train models now; all without a name.",
        "Trained",
        handler=predictor.train,
        parameters=(Parameter("resource", _TEXT, "Resources, with commas between them."),),
        request="Train",
        errors=(
            "invalid_parameter",
            "invalid_member",
            "bad_json",
            "member_not_found",
            "not_enough_points",
            "not_available",
            "unavailable",
        ),
        shape="original-success",
    )
    for method in ("GET", "POST"):
        yield alias(
            method,
            "/ai/anomalies",
            f"{'' if method == 'GET' else 'post_'}ai_anomalies",
            "What was unusual about the load, the newest first.",
            "Anomalies",
            handler=predictor.anomalies,
        )
    for path, name in (("/ai", "ai"), ("/api/v1/ai", "api_v1_ai")):
        yield alias(
            "GET",
            f"{path}/thresholds",
            f"{name}_thresholds",
            "When to scale.",
            "Thresholds",
            handler=thresholds.get,
            errors=("not_available",),
        )
        for method in ("PUT", "POST"):
            yield alias(
                method,
                f"{path}/thresholds",
                f"{method.lower()}_{name}_thresholds",
                "Change some of them, or none when one is wrong.",
                "ThresholdsDone",
                handler=thresholds.put,
                request="ThresholdsChange",
                errors=("bad_json", "invalid_member", "not_available"),
            )
        yield alias(
            "POST",
            f"{path}/thresholds/reload",
            f"{name}_thresholds_reload",
            "Read the thresholds file again.",
            "ThresholdsDone",
            handler=thresholds.reload,
            errors=("not_found", "bad_json", "invalid_member", "unavailable", "not_available"),
        )
    yield alias(
        "GET",
        "/ai/recommendations",
        "ai_recommendations",
        "Advice on scaling.",
        "Recommendations",
        handler=predictor.recommendations,
    )


_LATER: Final[tuple[tuple[str, str, Shape], ...]] = (
    # methods, path, shape of the refusal
    ("POST", "/v1/subscriptions/{name}:redrive", "problem"),
    ("GET", "/v1/messages/{id}:explain", "problem"),
)


def _later() -> Iterator[Endpoint]:
    for methods, path, shape in _LATER:
        for method in methods.split():
            words = path.replace("{", "").replace("}", "").replace(":", "/").split("/")
            yield Endpoint(
                method=method,
                path=path,
                name="_".join([method.lower(), *filter(None, words)]).replace("-", "_"),
                summary="Not available in this version.",
                answered="later",
                handler=not_implemented.not_available,
                errors=("not_available",),
                shape=shape,
            )


ENDPOINTS: Final[tuple[Endpoint, ...]] = (*_v1(), *_subscriptions(), *_original(), *_later())
"""Every endpoint; of two templates that fit a path, the earlier one is taken."""
