"""The settings of a subscription. ``sprawl.delivery.state.config`` checks their combinations."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from sprawl import limits
from sprawl.configs.setting import Object, Setting, bounded, integer, number

TopicName = Annotated[str, Meta(max_length=limits.TOPIC_BYTES_MAX)]
StartPosition = Annotated[str, Meta(max_length=limits.SUBSCRIPTION_FROM_LENGTH_MAX)]
LeaseSeconds = Annotated[float, Meta(ge=0.1, le=limits.LEASE_S_MAX)]
_RetrySeconds = Annotated[float, Meta(ge=0, le=limits.LEASE_S_MAX)]
_FilterValue = Annotated[str, Meta(max_length=1024)]
_SqsValue = Annotated[str, Meta(max_length=256)]
_PushHeaderValue = Annotated[str, Meta(max_length=limits.PUSH_HEADER_LENGTH_MAX)]

# fmt: off
SUBSCRIPTION_SETTINGS: Final = (
    # `sprawlctl` takes them with an option of its own, which `create` requires.
    Setting("topics", bounded(list[TopicName], limits.SUBSCRIPTION_TOPICS_MAX), None,
            "Topic names or patterns; required", omitted_from=("cli",)),
    Setting("from", StartPosition, "latest",
            "Start position in existing topics; the default is earliest for a topic's first "
            "consumer and with acknowledged retention",
            link="reference/subscriptions.md#start-position",
            note="It takes the same positions as a read."),
    Setting("ack", Literal["explicit", "auto", "none"], "explicit",
            "Acknowledgement mode; auto acknowledges a message after sending it, and none before"),
    Setting("lease_s", LeaseSeconds, 30, "Time until an unacknowledged message is redelivered",
            unit="seconds"),
    Setting("max_in_flight", integer(1, limits.SUBSCRIPTION_LEASES_MAX),
            limits.SUBSCRIPTION_LEASES_DEFAULT,
            "Leased messages per partition; the default is 1,000 unless on_full is block"),
    Setting("retry", bounded(list[_RetrySeconds], limits.RETRY_STEPS_MAX), (1, 5, 30, 120),
            "Time to wait after each nack; the last value repeats", unit="seconds"),
    Setting("max_attempts", integer(0, limits.ATTEMPTS_MAX), 10, "Deliveries before dead-lettering",
            is_zero_unlimited=True),
    Setting("dead_letter", TopicName, "NAME.dead", "Dead-letter topic"),
    Setting("order", Literal["key", "none"], "key",
            "Whether the messages of a key are delivered one at a time"),
    # The operator would create an expired subscription again.
    Setting("idle_expiry_s", number(0, limits.TTL_S_MAX), 0,
            "Delete the subscription after this long without consumers or leases; 0 is never",
            unit="seconds", omitted_from=("resource",)),
    Setting("filter", Object("Filter"), None,
            "Header values that a message must have to be delivered"),
    Setting("filter.headers", bounded(dict[str, _FilterValue], limits.RECORD_HEADERS_COUNT_MAX), None,
            "Deliver only messages that have all of these headers"),
    Setting("push", Object("Push"), None,
            "The HTTP endpoint that receives the messages of a push subscription", is_nullable=True,
            note="Its fields are `url`, `secret_ref`, `headers` and `concurrency`, the maximum number "
            f"of concurrent requests ({limits.PUSH_CONCURRENCY_DEFAULT} by default, up to "
            f"{limits.PUSH_CONCURRENCY_MAX})."),
    Setting("push.url", bounded(str, limits.PUSH_URL_LENGTH_MAX), None,
            "Push messages to this webhook", link="webhooks.md"),
    Setting("push.secret_ref", bounded(str, limits.PUSH_SECRET_REF_LENGTH_MAX), None,
            "Name of the node's secret that signs webhook requests"),
    Setting("push.headers", bounded(dict[str, _PushHeaderValue], limits.PUSH_HEADERS_MAX), None,
            "Extra headers of webhook requests", omitted_from=("cli",)),
    Setting("push.concurrency", integer(1, limits.PUSH_CONCURRENCY_MAX),
            limits.PUSH_CONCURRENCY_DEFAULT, "Maximum concurrent webhook requests"),
    Setting("sqs", Object("Sqs"), None, "Makes the subscription an SQS queue; the SQS API sets it",
            is_nullable=True, omitted_from=("client", "cli", "console", "resource"),
            link="reference/sqs.md#mapping"),
    Setting("sqs.attributes", bounded(dict[str, _SqsValue], limits.SQS_TAGS_MAX), None,
            "The queue's attributes that no other setting has"),
    Setting("sqs.tags", bounded(dict[str, _SqsValue], limits.SQS_TAGS_MAX), None, "The queue's tags"),
    Setting("on_full", Literal["block", "drop_oldest", "disconnect"], "block",
            "Policy for slow consumers, which applies at max_in_flight",
            note="`block` pauses delivery, `drop_oldest` drops the oldest messages, and `disconnect` "
            "disconnects stalled consumers."),
    Setting("hold_retention", bool, False, "Keep unacknowledged messages beyond retention"),
    Setting("history", bool, False, "Record each attempt and its result in the topic NAME.history",
            link="reference/jobs.md#history",
            note="A worker turns this on if it creates the subscription."),
    Setting("max_rate", number(0, limits.SUBSCRIPTION_RATE_MAX), 0,
            "Deliveries per second over all consumers", is_zero_unlimited=True),
    Setting("fair", bool, False,
            "Let keys take turns, so that one key's backlog does not delay the others",
            link="reference/subscriptions.md#fair-delivery"),
    Setting("max_in_flight_per_key", integer(0, limits.SUBSCRIPTION_IN_FLIGHT_MAX), 0,
            "Leased messages per key over all partitions", is_zero_unlimited=True,
            link="reference/subscriptions.md#limits-per-key",
            note="A limit implies `fair`, and needs the `order` `none`, which is its default only in "
            "a new subscription."),
    Setting("max_rate_per_key", number(0, limits.SUBSCRIPTION_RATE_MAX), 0,
            "Deliveries per second and key over all consumers", is_zero_unlimited=True,
            link="reference/subscriptions.md#limits-per-key",
            note="A limit implies `fair`, and works with either `order`."),
)
# fmt: on
