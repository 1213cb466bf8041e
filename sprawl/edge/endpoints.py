"""The table of HTTP endpoints, which drives routing, ``/openapi.json`` and the contract tests.

Each method and path pair is unique. Native endpoints have no handler; they are listed for the
documentation and for 405 responses.
"""

from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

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
from sprawl.edge.legacy import messages as legacy_messages
from sprawl.edge.legacy import topics as legacy_topics
from sprawl.edge.schemas import legacy, requests, responses
from sprawl.edge.schemas.fields import Binary, JsonObject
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
    TOPICS_LEGACY_PAGE_MAX,
    TOPICS_PAGE_MAX,
)
from sprawl.log.backup_protocol import BackupRequest
from sprawl.predictor.resources import RESOURCES

_Resource = Annotated[str, Meta(extra_json_schema={"enum": list(RESOURCES)})]


def _integer(minimum: int, maximum: int) -> Any:
    return Annotated[int, Meta(ge=minimum, le=maximum)]


_PAGE: Final = (
    Parameter("limit", _integer(1, TOPICS_PAGE_MAX), "Maximum number of items to return."),
    Parameter("page_token", str, "The `next_page_token` of the previous page."),
)

_READ: Final = (
    Parameter(
        "from",
        str,
        "`earliest` (default), `latest`, `offset:N`, `time:RFC3339`, `time:2026-01-31`, `-10m`, `cursor:C`.",
    ),
    Parameter("partition", _integer(0, PARTITIONS_MAX - 1), "Select a single partition."),
    Parameter("limit", _integer(1, READ_LIMIT_MAX), "Maximum number of messages to return."),
    Parameter("max_bytes", _integer(1, READ_BYTES_MAX), "Maximum total size of the messages."),
    Parameter(
        "wait",
        Annotated[float, Meta(ge=0, le=READ_WAIT_S_MAX)],
        "Seconds to wait; also `500ms` or `2m`.",
    ),
    Parameter("key", str, "Return only messages with this key."),
    Parameter("value", Literal["json"], "Return JSON payloads in a `json` field."),
    Parameter(
        "read",
        Literal["leader", "follower"],
        "`follower` allows any in-sync replica to respond. It may lag slightly.",
    ),
    Parameter(
        "cursors",
        bool,
        "NDJSON and WebSocket: send a cursor after each group of messages.",
    ),
    Parameter("last_event_id", str, "Same as the `Last-Event-ID` header."),
    Parameter("Last-Event-ID", str, "Cursor to resume from, in any format.", "header"),
)

_PUBLISH: Final = (
    Parameter("atomic", bool, "Store the whole batch in one partition, or none of it."),
    Parameter("partition", _integer(0, PARTITIONS_MAX - 1), "Same as `Sprawl-Partition`."),
    Parameter("durability", str, "Same as `Sprawl-Durability`."),
    Parameter("Sprawl-Key", str, "Message key, for partitioning and ordering.", "header"),
    Parameter(
        "Sprawl-TTL", _integer(0, 3_162_240_000), "TTL in seconds; also `15m` or `7d`.", "header"
    ),
    Parameter("Sprawl-Partition", _integer(0, PARTITIONS_MAX - 1), "Target partition.", "header"),
    Parameter(
        "Sprawl-Durability",
        str,
        "Durability to reach before responding: `memory`, `disk`, `quorum` or `quorum-disk`.",
        "header",
    ),
    Parameter(
        "Idempotency-Key",
        str,
        "A retry with the same key returns the same receipt, unless partitions were added.",
        "header",
    ),
    Parameter("If-Match", str, "Append only directly after this offset.", "header"),
    Parameter("If-None-Match", str, "`*`: append only to an empty partition.", "header"),
    Parameter("Producer-Id", _integer(0, (1 << 63) - 1), "Id of an idempotent producer.", "header"),
    Parameter(
        "Producer-Epoch", _integer(0, 32_767), "Producer epoch. Older epochs are fenced.", "header"
    ),
    Parameter(
        "Producer-Seq",
        _integer(0, (1 << 31) - 1),
        "Producer sequence number of this message.",
        "header",
    ),
    Parameter("traceparent", str, "W3C trace context, kept with the message.", "header"),
    Parameter("Prefer", str, "`respond-async`: do not wait for durability.", "header"),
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
        summary="List topics in creation order.",
        handler=topics.page,
        parameters=(
            Parameter("prefix", str, "Return only names with this prefix."),
            Parameter("deleted", bool, "List deleted topics instead."),
            *_PAGE,
        ),
        responses={200: responses.TopicPage},
        errors=("invalid_parameter",),
    )
    yield Endpoint(
        method="POST",
        path=f"{topic}:undelete",
        name="undelete_topic",
        summary="Restore a deleted topic during its grace period. Local clients only.",
        handler=topics.undelete,
        parameters=(
            Parameter("topic_id", str, "The topic to restore; by default the last one deleted."),
            Parameter(
                "rename",
                bool,
                "If the name is in use, restore as `NAME~restored-ID`.",
            ),
        ),
        responses={200: responses.Topic},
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
            "Create or update a topic. `replicas` is a minimum: every topic has three, or one per "
            "storage node in a smaller cluster. The response lists them."
        ),
        handler=topics.put,
        request=requests.TopicConfig,
        responses={200: responses.Topic, 201: responses.Topic},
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
        handler=topics.get,
        responses={200: responses.Topic},
        errors=("invalid_topic", "topic_not_found"),
    )
    yield Endpoint(
        method="DELETE",
        path=topic,
        name="delete_topic",
        summary="Delete a topic. Local clients only.",
        handler=topics.delete,
        responses={204: None},
        errors=("invalid_topic", "topic_not_found", "forbidden"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path=stream,
        name="publish",
        summary="Publish one message (raw), or a batch (JSON, NDJSON, RecordBatch v2).",
        implementation="native",
        parameters=_PUBLISH,
        request=Binary,
        request_types=_PUBLISH_TYPES,
        responses={200: responses.Results, 201: responses.Receipt},
        response_types=("application/json", "application/x-ndjson"),
        errors=(*_PUBLISH_ERRORS, "sequence_gap", "sequence_too_old", "producer_fenced"),
    )
    yield Endpoint(
        method="GET",
        path=stream,
        name="read",
        summary="Read messages as a page, as an event stream or over a WebSocket. Lost offsets"
        " are reported as `gaps` in a JSON page, `Sprawl-Gap: partition;from-to;reason, …` with"
        " batches, and a `gap` in a stream.",
        implementation="native",
        parameters=_READ,
        responses={200: responses.Messages},
        response_types=_READ_TYPES,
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
        summary="Check whether a read would succeed.",
        handler=messages.head,
        parameters=_READ,
        responses={200: None},
        errors=("invalid_parameter", "topic_not_found", "offset_expired"),
    )
    yield Endpoint(
        method="GET",
        path="/v1/messages/{id}",
        name="get_message",
        summary="Get a message from any tier by id. A publisher's id returns the newest match.",
        handler=messages.get,
        parameters=(
            Parameter(
                "value",
                Literal["text", "base64", "json"],
                "Encoding of the payload.",
            ),
        ),
        responses={200: responses.Message},
        errors=("message_not_found", "message_expired"),
    )
    yield Endpoint(
        method="GET",
        path="/v1/node",
        name="get_node",
        summary="Show this node's state.",
        handler=v1_node.get,
        responses={200: responses.Node},
    )
    yield Endpoint(
        method="POST",
        path="/v1/node/clock:accept",
        name="accept_clock",
        summary="Adopt the wall clock as node time unconditionally. Local clients only.",
        handler=v1_node.accept_clock,
        responses={200: responses.Clock},
        errors=("forbidden",),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/v1/cluster",
        name="get_cluster",
        summary="List the cluster members known to this node.",
        handler=cluster.get,
        parameters=(
            Parameter(
                "load",
                bool,
                "Include each member's load, or null if it does not respond.",
            ),
        ),
        responses={200: responses.Cluster},
    )
    yield Endpoint(
        method="GET",
        path="/v1/slots",
        name="get_slots",
        summary="List the leader and replicas of each slot.",
        handler=cluster.slots,
        parameters=(
            Parameter(
                "load",
                bool,
                "Include the load of the busiest slots, in messages per second.",
            ),
        ),
        responses={200: responses.Slots},
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster:rebalance",
        name="rebalance",
        summary="Transfer leadership of busy slots to less loaded nodes. Local clients only.",
        handler=cluster.rebalance,
        parameters=(Parameter("dry_run", bool, "Show the first step without applying it."),),
        responses={200: responses.Rebalance},
        errors=("forbidden", "invalid_parameter", "no_leader"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster:upgrade",
        name="finish_upgrade",
        summary="Finalize an upgrade, which prevents a downgrade. Local clients only.",
        handler=cluster.upgrade,
        responses={200: responses.Upgrade},
        errors=("forbidden", "older_version", "last_replica", "no_leader"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster/members/{id}:remove",
        name="remove_member",
        summary="Remove a member permanently. Local clients only.",
        handler=cluster.remove,
        parameters=(
            Parameter(
                "force",
                bool,
                "Remove the permanently lost peer of a two-node cluster and continue alone.",
            ),
        ),
        responses={200: responses.MemberMarked},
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
        summary="Transfer leadership away from a member until it restarts. Local clients only.",
        handler=cluster.drain,
        responses={200: responses.MemberMarked},
        errors=("member_not_found", "last_replica", "unavailable", "publish_timeout"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/node/backup",
        name="run_backup_step",
        summary="Run one step of `sprawlctl backup create`. Local clients only.",
        handler=backup.run_step,
        request=BackupRequest,
        responses={200: str},
        response_types=("application/vnd.msgpack",),
        errors=(
            "invalid_member",
            "not_found",
            "operation_in_progress",
            "not_available",
            "unavailable",
        ),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/v1/tiers",
        name="get_tiers",
        summary="Show the usage and state of each enabled tier.",
        handler=v1_tiers.get,
        responses={200: responses.Tiers},
    )
    yield Endpoint(
        method="POST",
        path="/v1/tiers/cloud:fork",
        name="fork_cloud_tier",
        summary="Start copying a fenced cloud tier to a new prefix. Local clients only.",
        handler=v1_tiers.fork,
        responses={200: responses.ForkStarted},
        errors=("invalid_parameter", "not_available", "unavailable"),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/openapi.json",
        name="get_openapi",
        summary="Get the OpenAPI document.",
        handler=openapi.get,
        responses={200: JsonObject},
    )


def _subscriptions() -> Iterator[Endpoint]:
    one = "/v1/subscriptions/{name}"
    yield Endpoint(
        method="GET",
        path="/v1/subscriptions",
        name="list_subscriptions",
        summary="List subscriptions, ordered by name.",
        handler=v1_subscriptions.page,
        parameters=(Parameter("prefix", str, "Return only names with this prefix."), *_PAGE),
        responses={200: responses.SubscriptionPage},
        errors=("invalid_parameter",),
    )
    yield Endpoint(
        method="PUT",
        path=one,
        name="put_subscription",
        summary="Create a subscription. The request is idempotent.",
        parameters=(Parameter("replace", bool, "Update the subscription if it exists."),),
        handler=v1_subscriptions.put,
        request=requests.SubscriptionConfig,
        responses={200: responses.Subscription, 201: responses.Subscription},
        errors=(
            "bad_json",
            "invalid_member",
            "missing_member",
            "invalid_parameter",
            "invalid_topic",
            "invalid_cursor",
            "cursor_diverged",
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
        summary="Show a subscription and its backlog.",
        handler=v1_subscriptions.get,
        responses={200: responses.Subscription},
        errors=("subscription_not_found",),
    )
    yield Endpoint(
        method="DELETE",
        path=one,
        name="delete_subscription",
        summary="Delete a subscription. Local clients only.",
        handler=v1_subscriptions.delete,
        responses={204: None},
        errors=("subscription_not_found", "forbidden"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path=f"{one}:pull",
        name="pull",
        summary="Lease messages, after acknowledging any in `ack_ids`.",
        handler=v1_subscriptions.pull,
        request=requests.Pull,
        responses={200: responses.Deliveries},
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
        summary="Stream messages as server-sent events, as NDJSON or over a WebSocket.",
        handler=v1_subscriptions.stream,
        parameters=(
            Parameter("max", _integer(1, PULL_MESSAGES_MAX), "Maximum unacknowledged messages."),
            Parameter("max_bytes", _integer(1, READ_BYTES_MAX), "Maximum unacknowledged bytes."),
            Parameter("lease_s", _integer(1, LEASE_S_MAX), "Lease in seconds; also `5m`."),
        ),
        responses={200: responses.Deliveries},
        response_types=("text/event-stream", "application/x-ndjson"),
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
        summary="Move to an offset, time or cursor, cancelling leases in the affected partitions.",
        handler=v1_subscriptions.seek,
        request=requests.Seek,
        responses={200: responses.Subscription},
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
        ("pause", "Pause delivery.", v1_subscriptions.pause),
        ("resume", "Resume delivery.", v1_subscriptions.resume),
    ):
        yield Endpoint(
            method="POST",
            path=f"{one}:{verb}",
            name=verb,
            summary=summary,
            handler=handler,
            request=requests.Nothing,
            responses={200: responses.Subscription},
            errors=("bad_json", "invalid_member", "subscription_not_found"),
        )
    for verb, summary, handler in (
        ("ack", "Acknowledge messages.", v1_subscriptions.ack),
        ("nack", "Request redelivery of messages.", v1_subscriptions.nack),
        ("extend", "Extend the leases of messages.", v1_subscriptions.extend),
        ("term", "Send messages to the dead-letter topic.", v1_subscriptions.term),
    ):
        yield Endpoint(
            method="POST",
            path=f"{one}:{verb}",
            name=verb,
            summary=summary,
            handler=handler,
            request=requests.ACK_REQUESTS[verb],
            responses={200: responses.Verdicts},
            errors=("bad_json", "invalid_member", "missing_member", "subscription_not_found"),
        )


def _legacy() -> Iterator[Endpoint]:
    def route(
        method: str, path: str, name: str, summary: str, response: Any, **more: Any
    ) -> Endpoint:
        fixed = {"error_format": "legacy", "responses": {200: response}, **more}
        return Endpoint(method=method, path=path, name=name, summary=summary, **fixed)

    yield route(
        "POST",
        "/publish",
        "original_publish",
        "Publish one message.",
        legacy.OriginalReceipt,
        implementation="native",
        request=legacy.OriginalPublish,
        errors=("bad_json", "missing_field", *_PUBLISH_ERRORS[2:]),
    )
    yield route(
        "POST",
        "/subscribe",
        "original_subscribe",
        "Subscribe to topics. `pull` in the response is the path to pull from.",
        legacy.OriginalSubscription,
        handler=subscriptions.subscribe,
        request=legacy.OriginalSubscribe,
        errors=("bad_json", "missing_field", "invalid_topic", "too_many_requests"),
    )
    yield route(
        "POST",
        "/unsubscribe",
        "original_unsubscribe",
        "Delete a subscription.",
        legacy.OriginalUnsubscribed,
        handler=subscriptions.unsubscribe,
        request=legacy.OriginalUnsubscribe,
        errors=("bad_json", "missing_field", "subscription_not_found", "forbidden"),
    )
    yield route(
        "DELETE",
        "/subscribe/{id}",
        "original_delete_subscription",
        "Delete a subscription.",
        legacy.OriginalUnsubscribed,
        handler=subscriptions.delete,
        errors=("subscription_not_found", "forbidden"),
    )
    group_errors = (
        "bad_json",
        "missing_field",
        "invalid_member",
        "invalid_topic",
        "too_many_requests",
    )
    for method, path, name in (
        ("POST", "/consumer-groups", "original_make_group"),
        ("PUT", "/consumer-groups/{group}", "original_put_group"),
    ):
        yield route(
            method,
            path,
            name,
            "Create or replace a consumer group.",
            legacy.OriginalGroup,
            handler=groups.put,
            request=legacy.OriginalPutGroup,
            responses={200: legacy.OriginalGroup, 201: legacy.OriginalGroup},
            errors=group_errors,
        )
    yield route(
        "GET",
        "/consumer-groups",
        "original_groups",
        "List consumer groups.",
        legacy.OriginalGroups,
        handler=groups.page,
    )
    yield route(
        "GET",
        "/consumer-groups/{group}",
        "original_group",
        "Show a consumer group.",
        legacy.OriginalGroup,
        handler=groups.get,
        errors=("group_not_found",),
    )
    yield route(
        "DELETE",
        "/consumer-groups/{group}",
        "original_delete_group",
        "Delete a consumer group.",
        legacy.OriginalGroupDeleted,
        handler=groups.delete,
        errors=("group_not_found",),
    )
    for method, path, name in (
        ("POST", "/offsets", "original_commit"),
        ("PUT", "/offsets/{topic}/{group}", "original_put_offset"),
    ):
        yield route(
            method,
            path,
            name,
            "Commit an offset; without a generation, reset it.",
            legacy.OriginalOffset,
            handler=groups.commit,
            request=legacy.OriginalCommit,
            errors=(*group_errors, "group_not_found", "stale_generation"),
        )
    yield route(
        "GET",
        "/offsets/{topic}/{group}",
        "original_offset",
        "Get a group's committed offset.",
        legacy.OriginalOffset,
        handler=groups.offset,
        parameters=(_READ[1],),
        errors=("offset_not_found", "invalid_parameter"),
    )
    yield route(
        "GET",
        "/messages/{id}",
        "original_get_message",
        "Get a message by id.",
        legacy.OriginalMessage,
        handler=legacy_messages.get,
        errors=("message_not_found", "message_expired"),
    )
    yield route(
        "GET",
        "/topics",
        "original_topics",
        "List topics.",
        legacy.OriginalTopics,
        handler=legacy_topics.page,
        parameters=(
            Parameter(
                "limit", _integer(1, TOPICS_LEGACY_PAGE_MAX), "Maximum number of items to return."
            ),
            _PAGE[1],
        ),
        errors=("invalid_parameter",),
    )
    yield route(
        "GET",
        "/topics/{topic}",
        "original_topic",
        "Show a topic.",
        legacy.OriginalTopic,
        handler=legacy_topics.get,
        errors=("invalid_topic", "topic_not_found"),
    )
    detailed = (Parameter("detailed", bool, "Include additional fields."),)
    for path, name in (("/health", "health"), ("/healthz", "healthz")):
        yield route(
            "GET",
            path,
            name,
            "Check the node's health.",
            legacy.Health,
            handler=node.health,
            parameters=detailed,
            ports="both",
        )
    yield route(
        "GET",
        "/ready",
        "ready",
        "Check whether the node accepts publishes.",
        legacy.Ready,
        handler=node.ready,
        errors=("starting", "draining", "no_quorum"),
        ports="both",
    )
    yield route(
        "GET",
        "/status",
        "status",
        "Show the node's identity and cluster.",
        legacy.Status,
        handler=node.status,
    )
    yield route(
        "GET",
        "/metrics",
        "metrics",
        "Get metrics as JSON, Prometheus text or OpenMetrics.",
        legacy.Metrics,
        handler=metrics.get,
        response_types=("application/json", "text/plain", "application/openmetrics-text"),
        ports="both",
    )
    yield route(
        "GET", "/store", "store", "Show storage usage by tier.", legacy.Store, handler=store.get
    )
    yield route(
        "GET",
        "/store/tiers",
        "store_tiers",
        "List the enabled tiers.",
        legacy.StoreTiers,
        handler=store.tiers,
    )
    yield route(
        "POST",
        "/store/tiers",
        "set_store_tier",
        "Move a topic's messages to a tier.",
        legacy.SetTierDone,
        handler=store.set_tier,
        request=legacy.SetTier,
        errors=(
            "bad_json",
            "missing_field",
            "invalid_member",
            "topic_not_found",
            "not_available",
            "unavailable",
        ),
    )
    yield route(
        "POST",
        "/store/compact",
        "compact_store",
        "Apply retention and reclaim disk space.",
        legacy.Compacted,
        handler=store.compact_now,
        errors=("operation_in_progress", "not_available"),
        error_format="legacy-success-first",
    )
    yield route(
        "GET",
        "/dht",
        "dht",
        "Show which nodes store each topic.",
        legacy.Dht,
        handler=node.dht,
        parameters=detailed,
    )
    yield route(
        "GET",
        "/ai",
        "ai",
        "Show an overview of the load predictor.",
        legacy.PredictorOverview,
        handler=predictor.overview,
    )
    yield route(
        "GET",
        "/ai/status",
        "ai_status",
        "Show the predictor's status.",
        legacy.PredictorStatus,
        handler=predictor.status,
    )
    for method in ("GET", "POST"):
        yield route(
            method,
            "/ai/predictions",
            f"{'' if method == 'GET' else 'post_'}ai_predictions",
            "Forecast this node's use of a resource for each minute of the next hour.",
            legacy.Prediction,
            handler=predictor.predictions,
            parameters=(Parameter("resource", _Resource, "The resource to forecast."),),
            errors=(
                "missing_field",
                "invalid_parameter",
                "bad_json",
                "not_available",
                "unavailable",
            ),
            error_format="legacy-error-first",
        )
    yield route(
        "POST",
        "/ai/train",
        "ai_train",
        "Train models for the named resources, or for all.",
        legacy.Trained,
        handler=predictor.train,
        parameters=(Parameter("resource", str, "Comma-separated resource names."),),
        request=legacy.Train,
        errors=(
            "invalid_parameter",
            "invalid_member",
            "bad_json",
            "member_not_found",
            "not_enough_points",
            "not_available",
            "unavailable",
        ),
        error_format="legacy-error-first",
    )
    for method in ("GET", "POST"):
        yield route(
            method,
            "/ai/anomalies",
            f"{'' if method == 'GET' else 'post_'}ai_anomalies",
            "List load anomalies, newest first.",
            legacy.Anomalies,
            handler=predictor.anomalies,
        )
    for path, name in (("/ai", "ai"), ("/api/v1/ai", "api_v1_ai")):
        yield route(
            "GET",
            f"{path}/thresholds",
            f"{name}_thresholds",
            "Show the scaling thresholds.",
            legacy.Thresholds,
            handler=thresholds.get,
            errors=("not_available",),
        )
        for method in ("PUT", "POST"):
            yield route(
                method,
                f"{path}/thresholds",
                f"{method.lower()}_{name}_thresholds",
                "Update scaling thresholds atomically.",
                legacy.ThresholdsDone,
                handler=thresholds.put,
                request=legacy.ThresholdsChange,
                errors=("bad_json", "invalid_member", "not_available"),
            )
        yield route(
            "POST",
            f"{path}/thresholds/reload",
            f"{name}_thresholds_reload",
            "Reload the thresholds file.",
            legacy.ThresholdsDone,
            handler=thresholds.reload,
            errors=("not_found", "bad_json", "invalid_member", "unavailable", "not_available"),
        )
    yield route(
        "GET",
        "/ai/recommendations",
        "ai_recommendations",
        "List scaling recommendations.",
        legacy.Recommendations,
        handler=predictor.recommendations,
    )


def _not_implemented() -> Iterator[Endpoint]:
    for method, path, name in (
        ("POST", "/v1/subscriptions/{name}:redrive", "post_v1_subscriptions_name_redrive"),
        ("GET", "/v1/messages/{id}:explain", "get_v1_messages_id_explain"),
    ):
        yield Endpoint(
            method=method,
            path=path,
            name=name,
            summary="Not available in this version.",
            implementation="none",
            handler=not_implemented.not_available,
            errors=("not_available",),
        )


ENDPOINTS: Final[tuple[Endpoint, ...]] = (
    *_v1(),
    *_subscriptions(),
    *_legacy(),
    *_not_implemented(),
)
"""All endpoints. If two templates match a path, the earlier one wins."""
