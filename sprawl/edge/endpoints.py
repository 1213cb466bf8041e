"""The one table of endpoints.

In: handlers. Out: ``ENDPOINTS``, in the order of the reference. Invariants: method and path are
unique; hot ones are answered by compiled code and stand here for the document and for 405; what
this version does not have stands here too, answered 501. Routing, ``/openapi.json`` and the
contract tests are derived from this table.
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
    TOPICS_ORIGINAL_PAGE_MAX,
    TOPICS_PAGE_MAX,
)
from sprawl.log.backup_protocol import BackupRequest
from sprawl.predictor.resources import RESOURCES

_Resource = Annotated[str, Meta(extra_json_schema={"enum": list(RESOURCES)})]


def _integer(minimum: int, maximum: int) -> Any:
    return Annotated[int, Meta(ge=minimum, le=maximum)]


_PAGE: Final = (
    Parameter("limit", _integer(1, TOPICS_PAGE_MAX), "Topics in this page."),
    Parameter("page_token", str, "`next_page_token` of the page before."),
)

_READ: Final = (
    Parameter(
        "from",
        str,
        "`earliest` (default), `latest`, `offset:N`, `time:RFC3339`, `time:2026-01-31`, `-10m`, `cursor:C`.",
    ),
    Parameter("partition", _integer(0, PARTITIONS_MAX - 1), "One partition only."),
    Parameter("limit", _integer(1, READ_LIMIT_MAX), "Messages in one answer."),
    Parameter("max_bytes", _integer(1, READ_BYTES_MAX), "Bytes of messages in one answer."),
    Parameter(
        "wait",
        Annotated[float, Meta(ge=0, le=READ_WAIT_S_MAX)],
        "Seconds to wait; also `500ms` or `2m`.",
    ),
    Parameter("key", str, "Messages of this key only."),
    Parameter("value", Literal["json"], "JSON values as `json`."),
    Parameter(
        "read",
        Literal["leader", "follower"],
        "`follower`: any replica in sync may answer, which may be a moment behind.",
    ),
    Parameter(
        "cursors",
        bool,
        "NDJSON and WebSocket: send a cursor after each group of messages.",
    ),
    Parameter("last_event_id", str, "Cursor to go on from, as the header of this name."),
    Parameter("Last-Event-ID", str, "Cursor to resume from, in any format.", "header"),
)

_PUBLISH: Final = (
    Parameter("atomic", bool, "All messages or none, in one partition."),
    Parameter("partition", _integer(0, PARTITIONS_MAX - 1), "As `Sprawl-Partition`."),
    Parameter("durability", str, "As `Sprawl-Durability`."),
    Parameter("Sprawl-Key", str, "Key: order and partition.", "header"),
    Parameter(
        "Sprawl-TTL", _integer(0, 3_162_240_000), "TTL in seconds; also `15m` or `7d`.", "header"
    ),
    Parameter("Sprawl-Partition", _integer(0, PARTITIONS_MAX - 1), "Partition.", "header"),
    Parameter(
        "Sprawl-Durability",
        str,
        "Level to reach before the answer: `memory`, `disk`, `quorum` or `quorum-disk`.",
        "header",
    ),
    Parameter(
        "Idempotency-Key",
        str,
        "Same key again: same receipt, unless partitions were added.",
        "header",
    ),
    Parameter("If-Match", str, "Append only behind this offset.", "header"),
    Parameter("If-None-Match", str, "`*`: append only to an empty partition.", "header"),
    Parameter("Producer-Id", _integer(0, (1 << 63) - 1), "Id of a counting producer.", "header"),
    Parameter(
        "Producer-Epoch", _integer(0, 32_767), "Its epoch; an older one is fenced.", "header"
    ),
    Parameter("Producer-Seq", _integer(0, (1 << 31) - 1), "Number of this message.", "header"),
    Parameter("traceparent", str, "W3C trace context, kept with the message.", "header"),
    Parameter("Prefer", str, "`respond-async`: do not wait for the level.", "header"),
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
        handler=topics.page,
        parameters=(
            Parameter("prefix", str, "Names that begin so."),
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
        summary="Bring a deleted topic back within its grace. Answered to this host only.",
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
            "Create a topic or change its configuration. `replicas` is the least that is wanted: every topic has "
            "three, or as many as there are nodes that can hold it, and the answer names these."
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
        summary="Delete a topic. Answered to this host only.",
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
        summary="Read messages, as a page, an event stream or over a WebSocket. Offsets that the node"
        " has lost are named: `gaps` in a JSON page, `Sprawl-Gap: partition;from-to;reason, …` with"
        " batches, a `gap` in a stream.",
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
        summary="Whether a read would be answered.",
        handler=messages.head,
        parameters=_READ,
        responses={200: None},
        errors=("invalid_parameter", "topic_not_found", "offset_expired"),
    )
    yield Endpoint(
        method="GET",
        path="/v1/messages/{id}",
        name="get_message",
        summary="One message by its id, or the newest by the one that its publisher gave, from any tier.",
        handler=messages.get,
        parameters=(
            Parameter(
                "value",
                Literal["text", "base64", "json"],
                "Form of the value.",
            ),
        ),
        responses={200: responses.Message},
        errors=("message_not_found", "message_expired"),
    )
    yield Endpoint(
        method="GET",
        path="/v1/node",
        name="get_node",
        summary="This node.",
        handler=v1_node.get,
        responses={200: responses.Node},
    )
    yield Endpoint(
        method="POST",
        path="/v1/node/clock:accept",
        name="accept_clock",
        summary="Take the wall clock over as node time, whatever it says. Answered to this host only.",
        handler=v1_node.accept_clock,
        responses={200: responses.Clock},
        errors=("forbidden",),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/v1/cluster",
        name="get_cluster",
        summary="All members, as this node knows them.",
        handler=cluster.get,
        parameters=(
            Parameter(
                "load",
                bool,
                "Also what each member has to do, as it says itself; null: it does not answer.",
            ),
        ),
        responses={200: responses.Cluster},
    )
    yield Endpoint(
        method="GET",
        path="/v1/slots",
        name="get_slots",
        summary="Who leads and who holds which slots.",
        handler=cluster.slots,
        parameters=(
            Parameter(
                "load",
                bool,
                "Also what there is to do for the busiest of them, in messages a second.",
            ),
        ),
        responses={200: responses.Slots},
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster:rebalance",
        name="rebalance",
        summary="Have busy slots led by nodes with less to do. Answered to this host only.",
        handler=cluster.rebalance,
        parameters=(Parameter("dry_run", bool, "Only say what the first step would be."),),
        responses={200: responses.Rebalance},
        errors=("forbidden", "invalid_parameter", "no_leader"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster:upgrade",
        name="finish_upgrade",
        summary="Finish an upgrade: there is no way back to the version before. Answered to this host only.",
        handler=cluster.upgrade,
        responses={200: responses.Upgrade},
        errors=("forbidden", "older_version", "last_replica", "no_leader"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/cluster/members/{id}:remove",
        name="remove_member",
        summary="Take a member out for good. Answered to this host only.",
        handler=cluster.remove,
        parameters=(
            Parameter(
                "force",
                bool,
                "The other one of two nodes, which is lost for good: this one goes on alone.",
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
        summary="Have others lead what a member leads, until it starts again. Answered to this host only.",
        handler=cluster.drain,
        responses={200: responses.MemberMarked},
        errors=("member_not_found", "last_replica", "unavailable", "publish_timeout"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path="/v1/node/backup",
        name="run_backup_step",
        summary="Run one step of `sprawlctl backup create`. Answered to this host only.",
        handler=backup.run_step,
        request=BackupRequest,
        responses={200: str},
        response_types=("application/vnd.msgpack",),
        errors=("invalid_member", "operation_in_progress", "not_available", "unavailable"),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/v1/tiers",
        name="get_tiers",
        summary="What lies in each tier that is on.",
        handler=v1_tiers.get,
        responses={200: responses.Tiers},
    )
    yield Endpoint(
        method="POST",
        path="/v1/tiers/cloud:fork",
        name="fork_cloud_tier",
        summary="Start copying a fenced cloud tier to a new prefix. Accepted from this host only.",
        handler=v1_tiers.fork,
        responses={200: responses.ForkStarted},
        errors=("invalid_parameter", "not_available", "unavailable"),
        guard="local",
    )
    yield Endpoint(
        method="GET",
        path="/openapi.json",
        name="get_openapi",
        summary="This document.",
        handler=openapi.get,
        responses={200: JsonObject},
    )


def _subscriptions() -> Iterator[Endpoint]:
    one = "/v1/subscriptions/{name}"
    yield Endpoint(
        method="GET",
        path="/v1/subscriptions",
        name="list_subscriptions",
        summary="List subscriptions by their names.",
        handler=v1_subscriptions.page,
        parameters=(Parameter("prefix", str, "Names that begin so."), *_PAGE),
        responses={200: responses.SubscriptionPage},
        errors=("invalid_parameter",),
    )
    yield Endpoint(
        method="PUT",
        path=one,
        name="put_subscription",
        summary="Create a subscription; the same again is the same.",
        parameters=(Parameter("replace", bool, "Change the one that exists."),),
        handler=v1_subscriptions.put,
        request=requests.SubscriptionConfig,
        responses={200: responses.Subscription, 201: responses.Subscription},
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
        handler=v1_subscriptions.get,
        responses={200: responses.Subscription},
        errors=("subscription_not_found",),
    )
    yield Endpoint(
        method="DELETE",
        path=one,
        name="delete_subscription",
        summary="Delete a subscription. Answered to this host only.",
        handler=v1_subscriptions.delete,
        responses={204: None},
        errors=("subscription_not_found", "forbidden"),
        guard="local",
    )
    yield Endpoint(
        method="POST",
        path=f"{one}:pull",
        name="pull",
        summary="Take messages, each for the time of its lease; what ack_ids name is acknowledged first.",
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
        summary="Messages as an endless stream of events or lines, or over a WebSocket.",
        handler=v1_subscriptions.stream,
        parameters=(
            Parameter("max", _integer(1, PULL_MESSAGES_MAX), "Messages unsettled at once."),
            Parameter("max_bytes", _integer(1, READ_BYTES_MAX), "Bytes unsettled at once."),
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
        summary="Go on from an offset, a time or a cursor; what is in flight there is given up.",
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
        ("pause", "Give nothing until it is resumed.", v1_subscriptions.pause),
        ("resume", "Give messages again.", v1_subscriptions.resume),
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
        "Register interest in topics; `pull` says where to read.",
        legacy.OriginalSubscription,
        handler=subscriptions.subscribe,
        request=legacy.OriginalSubscribe,
        errors=("bad_json", "missing_field", "invalid_topic", "too_many_requests"),
    )
    yield route(
        "POST",
        "/unsubscribe",
        "original_unsubscribe",
        "End a subscription.",
        legacy.OriginalUnsubscribed,
        handler=subscriptions.unsubscribe,
        request=legacy.OriginalUnsubscribe,
        errors=("bad_json", "missing_field", "subscription_not_found", "forbidden"),
    )
    yield route(
        "DELETE",
        "/subscribe/{id}",
        "original_delete_subscription",
        "End a subscription.",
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
        "All consumer groups.",
        legacy.OriginalGroups,
        handler=groups.page,
    )
    yield route(
        "GET",
        "/consumer-groups/{group}",
        "original_group",
        "One consumer group.",
        legacy.OriginalGroup,
        handler=groups.get,
        errors=("group_not_found",),
    )
    yield route(
        "DELETE",
        "/consumer-groups/{group}",
        "original_delete_group",
        "End a consumer group.",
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
        "What a group committed.",
        legacy.OriginalOffset,
        handler=groups.offset,
        parameters=(_READ[1],),
        errors=("offset_not_found", "invalid_parameter"),
    )
    yield route(
        "GET",
        "/messages/{id}",
        "original_get_message",
        "One message by its id.",
        legacy.OriginalMessage,
        handler=legacy_messages.get,
        errors=("message_not_found", "message_expired"),
    )
    yield route(
        "GET",
        "/topics",
        "original_topics",
        "All topics.",
        legacy.OriginalTopics,
        handler=legacy_topics.page,
        parameters=(
            Parameter("limit", _integer(1, TOPICS_ORIGINAL_PAGE_MAX), "Topics in this page."),
            _PAGE[1],
        ),
        errors=("invalid_parameter",),
    )
    yield route(
        "GET",
        "/topics/{topic}",
        "original_topic",
        "One topic.",
        legacy.OriginalTopic,
        handler=legacy_topics.get,
        errors=("invalid_topic", "topic_not_found"),
    )
    detailed = (Parameter("detailed", bool, "More members."),)
    for path, name in (("/health", "health"), ("/healthz", "healthz")):
        yield route(
            "GET",
            path,
            name,
            "State of the node.",
            legacy.Health,
            handler=node.health,
            parameters=detailed,
            ports="both",
        )
    yield route(
        "GET",
        "/ready",
        "ready",
        "Whether the node takes publishes.",
        legacy.Ready,
        handler=node.ready,
        errors=("starting", "draining", "no_quorum"),
        ports="both",
    )
    yield route("GET", "/status", "status", "Who this node is.", legacy.Status, handler=node.status)
    yield route(
        "GET",
        "/metrics",
        "metrics",
        "Figures: JSON, Prometheus text or OpenMetrics.",
        legacy.Metrics,
        handler=metrics.get,
        response_types=("application/json", "text/plain", "application/openmetrics-text"),
        ports="both",
    )
    yield route(
        "GET", "/store", "store", "What lies in each tier.", legacy.Store, handler=store.get
    )
    yield route(
        "GET",
        "/store/tiers",
        "store_tiers",
        "Which tiers are on.",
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
        "Apply retention and drop what nobody needs.",
        legacy.Compacted,
        handler=store.compact_now,
        errors=("operation_in_progress", "not_available"),
        error_format="legacy-success-first",
    )
    yield route(
        "GET",
        "/dht",
        "dht",
        "Where topics lie.",
        legacy.Dht,
        handler=node.dht,
        parameters=detailed,
    )
    yield route(
        "GET", "/ai", "ai", "Predictor.", legacy.PredictorOverview, handler=predictor.overview
    )
    yield route(
        "GET",
        "/ai/status",
        "ai_status",
        "State of the predictor.",
        legacy.PredictorStatus,
        handler=predictor.status,
    )
    for method in ("GET", "POST"):
        yield route(
            method,
            "/ai/predictions",
            f"{'' if method == 'GET' else 'post_'}ai_predictions",
            "The next hour of a resource, minute by minute, from a model of this node's own load.",
            legacy.Prediction,
            handler=predictor.predictions,
            parameters=(Parameter("resource", _Resource, "What to forecast."),),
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
        "Train models now; all without a name.",
        legacy.Trained,
        handler=predictor.train,
        parameters=(Parameter("resource", str, "Resources, with commas between them."),),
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
            "What was unusual about the load, the newest first.",
            legacy.Anomalies,
            handler=predictor.anomalies,
        )
    for path, name in (("/ai", "ai"), ("/api/v1/ai", "api_v1_ai")):
        yield route(
            "GET",
            f"{path}/thresholds",
            f"{name}_thresholds",
            "When to scale.",
            legacy.Thresholds,
            handler=thresholds.get,
            errors=("not_available",),
        )
        for method in ("PUT", "POST"):
            yield route(
                method,
                f"{path}/thresholds",
                f"{method.lower()}_{name}_thresholds",
                "Change some of them, or none when one is wrong.",
                legacy.ThresholdsDone,
                handler=thresholds.put,
                request=legacy.ThresholdsChange,
                errors=("bad_json", "invalid_member", "not_available"),
            )
        yield route(
            "POST",
            f"{path}/thresholds/reload",
            f"{name}_thresholds_reload",
            "Read the thresholds file again.",
            legacy.ThresholdsDone,
            handler=thresholds.reload,
            errors=("not_found", "bad_json", "invalid_member", "unavailable", "not_available"),
        )
    yield route(
        "GET",
        "/ai/recommendations",
        "ai_recommendations",
        "Advice on scaling.",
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
"""Every endpoint; of two templates that fit a path, the earlier one is taken."""
