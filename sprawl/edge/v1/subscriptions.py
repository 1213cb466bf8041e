"""Handlers for ``/v1/subscriptions``. Changes and acks are durable before the response."""

from dataclasses import replace

import orjson
from msgspec import UNSET
from msgspec.structs import asdict
from starlette.background import BackgroundTask
from starlette.responses import Response

from sprawl._native import topic_id_text
from sprawl.broker.diagnosis.workers import count_consumers
from sprawl.broker.subscriptions import access
from sprawl.broker.subscriptions.acks import AckCommand
from sprawl.broker.subscriptions.admin import (
    delete_subscription,
    flush_dead_letters,
    put_subscription,
    seek_subscription,
)
from sprawl.broker.subscriptions.cursor_check import reject_diverged_cursor
from sprawl.broker.subscriptions.default_in_flight import with_default_in_flight
from sprawl.broker.subscriptions.default_start import default_start_of_put
from sprawl.broker.subscriptions.listing import subscriptions_page
from sprawl.broker.topics.names import check_topic_name
from sprawl.delivery.rpc.messages import EXTENDING_VERBS
from sprawl.delivery.rpc.states import COUNT_FIELDS
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig, check_name, read_config
from sprawl.delivery.state.redrive_topics import reject_redrive_topic
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.positions import Offsets
from sprawl.edge.access.origin import check_origin
from sprawl.edge.request.call import Call
from sprawl.edge.request.consumer_requests import (
    ack_command,
    encode_pull_response,
    identify_worker,
    open_consumer,
    pull_key,
)
from sprawl.edge.request.formats import json_response, rfc3339_or_none
from sprawl.edge.request.ignored_input import ignored
from sprawl.edge.request.json_body import decode, decode_fields
from sprawl.edge.request.query import duration_s, flag, integer
from sprawl.edge.request.subscription_patch import apply_patch, decode_patch
from sprawl.edge.schemas import requests
from sprawl.edge.v1.subscription_stream import stream_format, stream_response
from sprawl.errors import InvalidRequest, NotAvailable, NotFound, Timeout, Unavailable
from sprawl.features import Feature, describe_requirement, require_feature
from sprawl.limits import (
    LEASE_S_MAX,
    PULL_MESSAGES_MAX,
    PUSH_CONCURRENCY_DEFAULT,
    READ_BYTES_MAX,
    SUBSCRIPTION_IN_FLIGHT_MAX,
    SUBSCRIPTIONS_PAGE_MAX,
)
from sprawl.security import rights


async def put(call: Call) -> Response:
    """Create (201) or update (200) a subscription."""
    name = call.path["name"]
    check_name(name)
    fields = decode_fields(call.body, requests.SubscriptionConfig)
    return await _store(call, fields, replaces=flag(call.query, "replace"))


async def patch(call: Call) -> Response:
    """Change the given settings of a subscription, and keep the others."""
    changes, warnings_count = decode_patch(call.body), len(call.warnings)
    if not changes.keys().isdisjoint(("push", "dead_letter")):
        # Otherwise a patch without effect would confirm a setting that the caller may not see.
        access.require_manage(call.principal, call.broker.delivery, call.path["name"])
    # Each repetition means that another edit has succeeded.
    while True:
        base = call.broker.delivery.table.get(call.path["name"]).config
        try:
            return await _store(call, apply_patch(base, changes), replaces=True, base=base)
        except _ConcurrentEditError:
            del call.warnings[warnings_count:]


class _ConcurrentEditError(Exception):
    """The settings that a patch was applied to have been replaced."""


async def _store(
    call: Call, fields: dict[str, object], *, replaces: bool, base: SubscriptionConfig | None = None
) -> Response:
    """Store validated settings, provided that the current ones are still ``base``, if given."""
    name = call.path["name"]
    config = read_config(name, fields)
    if "dead_letter" in fields:
        check_topic_name(config.dead_letter, location="/dead_letter")
    reject_redrive_topic(config.dead_letter, location="/dead_letter")
    live = call.broker.delivery.table.by_name.get(name)
    stored = None if live is None else live.config
    if "max_in_flight" not in fields:
        config = with_default_in_flight(call.view.cluster, config, None if replaces else stored)
    if "from" not in fields:
        start = await default_start_of_put(
            call.engine, call.principal, config, stored, replaces=replaces
        )
        config = replace(config, start=start)

    def authorize() -> None:
        delivery = call.broker.delivery
        if base is not None and delivery.table.get(name).config != base:
            raise _ConcurrentEditError
        access.require_put(
            call.principal, call.broker.authenticator, call.engine, delivery, name, config
        )

    authorize()
    _require_supported_options(call, config)
    if config.push is not None:
        await call.broker.push.check(name, config.push)
    if call.broker.delivery.adds_topics_at_start(name, config, replaces=replaces):
        await _check_cursor(call, config.start)
    elif "from" in fields and config.start != call.broker.delivery.table.get(name).config.start:
        reason = "it applies only to added topics; use seek to move the subscription"
        call.warnings.append(ignored("field", "from", reason))
    losses = await call.broker.loss_warnings.check_subscription(name, config) if replaces else []
    call.warnings.extend(losses)
    if base is not None and flag(call.query, "dry_run"):
        return await _describe(call, warnings=losses)
    is_new = await put_subscription(
        call.broker.delivery,
        call.broker.push,
        name,
        config,
        replaces=replaces,
        authorize=authorize,
        creator=call.principal.name if call.principal else "",
    )
    return await _describe_when_durable(call, 201 if is_new else 200)


def _require_supported_options(call: Call, config: SubscriptionConfig) -> None:
    """Raise NotAvailable if a member that became the owner would not keep one of the options."""
    if config.max_in_flight > SUBSCRIPTION_IN_FLIGHT_MAX:
        what = f"a max_in_flight above {SUBSCRIPTION_IN_FLIGHT_MAX}"
        require_feature(call.view.cluster, Feature.JOB_STATE, what)
    concurrency = PUSH_CONCURRENCY_DEFAULT if config.push is None else config.push.concurrency
    is_set = {
        "fair": config.fair,
        "max_in_flight_per_key": config.max_in_flight_per_key > 0,
        "push.concurrency": concurrency != PUSH_CONCURRENCY_DEFAULT,
    }
    options = [name for name in is_set if is_set[name]]
    if options and (older := call.view.cluster.members_without(Feature.QUEUES)):
        raise NotAvailable(
            f"{describe_requirement(Feature.QUEUES, ', '.join(options))}. "
            f"Nodes to upgrade: {', '.join(sorted(older))}"
        )


async def get(call: Call) -> Response:
    """Return a subscription's configuration and statistics."""
    return await _describe(call)


async def page(call: Call) -> Response:
    """Return one page of subscriptions, ordered by name."""
    limit = integer(call.query, "limit", SUBSCRIPTIONS_PAGE_MAX, 1, SUBSCRIPTIONS_PAGE_MAX)
    prefix, token = call.query.get("prefix", ""), call.query.get("page_token", "")
    found, next_token = await subscriptions_page(
        call.broker.delivery,
        call.principal,
        prefix=prefix,
        topic=call.query.get("topic"),
        limit=limit,
        token=token,
    )
    listed = [{"name": one.name, **_config(call, one.name, one.config)} for one in found]
    return json_response({"subscriptions": listed, "next_page_token": next_token})


async def delete(call: Call) -> Response:
    """Delete a subscription."""
    delete_subscription(call.broker.delivery, call.broker.push, call.path["name"])
    await call.broker.wait_propagated()
    return Response(status_code=204)


async def pull(call: Call) -> Response:
    """Acknowledge the request's ``ack_ids``, then lease a batch of messages.

    Responds with a stream if ``Accept`` requests one. Most plain pulls do not get here; see
    ``pull_fast_path``.
    """
    request = decode(call.take_body(), requests.Pull)
    if (form := stream_format(call)) is not None:
        if request.ack_ids is not UNSET:
            raise InvalidRequest(
                "a streaming pull does not accept ack_ids; send them to :ack",
                code="invalid_member",
                location="/ack_ids",
            )
        if request.wait_s:
            call.warnings.append(ignored("field", "wait_s", "a stream waits indefinitely"))
        if "pull-id" in call.headers:
            call.warnings.append(ignored("header", "Pull-Id", "a stream cannot be repeated"))
        return stream_response(call, form, request)
    pulls = call.broker.pulls
    worker = identify_worker(call.headers.raw, call.peer)
    live, pull_options = open_consumer(pulls, call.path["name"], worker, request, call.principal)
    key = (
        pull_key(call.headers.raw, live, call.principal) if live.config.ack == "explicit" else None
    )
    results = []
    if request.ack_ids:
        results = await call.broker.acks.execute(live.name, AckCommand("ack", request.ack_ids))
    ack_results = b"" if request.ack_ids is UNSET else b',"results":' + orjson.dumps(results)
    wait_s, has_acked = request.wait_s, bool(request.ack_ids)
    # Release the ack ids before the wait.
    del request, results
    if key is None:
        batch = await pulls.pull(live, pull_options, wait_s, has_acked=has_acked)
    else:
        batch = await call.broker.idempotent_pulls.pull(
            live, pull_options, wait_s, key, has_acked=has_acked
        )
    body = encode_pull_response(
        batch, live.config.topics, ack_results, is_prefetch=pull_options.is_prefetch
    )
    if not batch or live.config.ack != "auto":
        return Response(body, media_type="application/json")

    async def confirm() -> None:
        pulls.confirm_sent(live, pull_options)

    return Response(body, media_type="application/json", background=BackgroundTask(confirm))


def stream(call: Call) -> Response:
    """Stream messages to a client that can only send GET, such as EventSource.

    Leasing messages changes state, so cross-origin requests are rejected.
    """
    check_origin(call.headers, call.context.cors_origins)
    form = stream_format(call)
    if form is None:
        raise InvalidRequest(
            "use POST to pull a batch; GET only streams and requires "
            "Accept text/event-stream or application/x-ndjson, or a WebSocket",
            code="not_acceptable",
        )
    request = requests.Pull(
        max=integer(call.query, "max", requests.PULL_MESSAGES_DEFAULT, 1, PULL_MESSAGES_MAX),
        max_bytes=integer(call.query, "max_bytes", requests.PULL_BYTES_DEFAULT, 1, READ_BYTES_MAX),
        lease_s=duration_s(call.query, "lease_s", 1, LEASE_S_MAX) or UNSET,
    )
    return stream_response(call, form, request)


async def seek(call: Call) -> Response:
    """Move a subscription to a new position."""
    start = _seek_target(decode(call.body, requests.Seek))
    if isinstance(start, str) and call.path["name"] in call.broker.delivery:
        await _check_cursor(call, start)
    await flush_dead_letters(call.broker.delivery, call.path["name"], start)
    # The subscription may have been replaced during the waits.
    access.require_manage(call.principal, call.broker.delivery, call.path["name"])
    await seek_subscription(call.broker.delivery, call.path["name"], start)
    return await _describe_when_durable(call)


async def _check_cursor(call: Call, start: str) -> None:
    await reject_diverged_cursor(
        call.engine,
        call.broker.disk_waits,
        call.broker.delivery.positions,
        start,
        call.view.now_ns(),
    )


def _seek_target(request: requests.Seek) -> str | Offsets:
    if request.start is not UNSET and request.offsets is UNSET:
        return request.start
    if request.start is not UNSET or request.offsets is UNSET:
        raise InvalidRequest(
            "a seek requires exactly one of from and offsets",
            code="missing_member",
            location="/from",
        )
    offsets = []
    for index, entry in enumerate(request.offsets):
        if entry.topic is UNSET or entry.offset is UNSET:
            pointer = f"/offsets/{index}/{'topic' if entry.topic is UNSET else 'offset'}"
            raise InvalidRequest(f"{pointer} is required", code="missing_member", location=pointer)
        offsets.append((entry.topic, entry.partition, entry.offset))
    return offsets


async def pause(call: Call) -> Response:
    """Suspend delivery until the subscription is resumed."""
    return await _pause(call, is_paused=True)


async def resume(call: Call) -> Response:
    """Resume delivery on a paused subscription."""
    return await _pause(call, is_paused=False)


async def _pause(call: Call, *, is_paused: bool) -> Response:
    decode(call.body, requests.Nothing)
    call.broker.delivery.pause(call.path["name"], is_paused=is_paused)
    return await _describe_when_durable(call)


async def _describe_when_durable(call: Call, status: int = 200) -> Response:
    await call.broker.wait_propagated()
    try:
        return await _describe(call, status)
    except (NotFound, Unavailable) as error:
        # Both errors would wrongly tell the client that nothing changed.
        detail = f"the change was stored, but the subscription's current state is unknown: {error.detail}"
        raise Timeout(detail, code="publish_timeout") from error


async def ack(call: Call) -> Response:
    """Acknowledge messages."""
    return await _execute_ack(call, requests.Ack)


async def nack(call: Call) -> Response:
    """Schedule messages for redelivery."""
    return await _execute_ack(call, requests.Nack)


async def extend(call: Call) -> Response:
    """Extend the leases of messages."""
    return await _execute_ack(call, requests.Extend)


async def term(call: Call) -> Response:
    """Send messages to the dead-letter topic without further retries."""
    return await _execute_ack(call, requests.Term)


async def _execute_ack(call: Call, model: type[requests.Ack]) -> Response:
    name = call.path["name"]
    request = decode(call.take_body(), model)
    command = ack_command(request, call.broker.delivery.table.get(name).config.lease_s)
    if command.verb in EXTENDING_VERBS:
        worker = identify_worker(call.headers.raw, call.peer)
        call.broker.pulls.record_extension(name, worker, command.seconds or 0)
    return json_response({"results": await call.broker.acks.execute(name, command)})


async def _describe(call: Call, status: int = 200, **fields: object) -> Response:
    live = call.broker.delivery.table.get(call.path["name"])
    access.require_describe(call.principal, call.broker.delivery, live.name)
    stats = await call.broker.delivery.stats(live)
    depth = await call.broker.dead_letter_depth.measure(live)
    diagnosis = await call.broker.diagnoses.diagnose(live, stats, call.principal)
    details = _details(call, live, stats, depth) | {"diagnosis": diagnosis and asdict(diagnosis)}
    details |= fields
    # The status can quote the webhook's address.
    endpoint = (
        call.broker.push.circuit_status(live.name) if rights.is_admin(call.principal) else None
    )
    return json_response(details if endpoint is None else details | {"endpoint": endpoint}, status)


def _config(call: Call, name: str, config: SubscriptionConfig) -> dict[str, object]:
    return access.visible_config(call.principal, name, config).document()


def _details(
    call: Call, live: LiveSubscription, stats: SubscriptionStats, dead_letter_depth: int | None
) -> dict[str, object]:
    oldest_ns, until_ns, now_ns = stats.oldest_ns, stats.until_ns, call.view.now_ns()
    return {
        "name": live.name,
        "paused": live.is_paused,
        "config": _config(call, live.name, live.config),
        "backlog": stats.backlog,
        "due": stats.due,
        "backlog_bytes": stats.backlog_bytes,
        "backlog_s": 0 if oldest_ns is None else _seconds(now_ns - oldest_ns),
        "oldest_unacked": rfc3339_or_none(oldest_ns),
        "time_to_loss_s": None if until_ns is None else _seconds(until_ns - now_ns),
        "states": {name: getattr(stats.states, name) for name in COUNT_FIELDS}
        | {"exact": stats.states.is_exact},
        "in_flight": stats.in_flight,
        "waiting": stats.waiting,
        "delayed": stats.delayed,
        "held": stats.held,
        "dead": stats.dead,
        "dead_letters": stats.dead_letters,
        "dead_letter_depth": dead_letter_depth,
        "lost": stats.lost,
        "dropped": stats.dropped,
        "filtered": stats.filtered,
        "blocked": stats.blocked,
        "disconnected": live.disconnected,
        "consumers": count_consumers(call.broker.delivery.workers, live, stats),
        "estimated": stats.estimated,
        "partitions_count": stats.partitions_count,
        "partitions": [
            {
                "topic": one.topic,
                "topic_id": topic_id_text(one.topic_id),
                "partition": one.partition,
                "cursor": one.floor,
                "end": one.end,
                "backlog": one.backlog,
                "in_flight": one.in_flight,
                "waiting": one.waiting,
                "held": one.held,
                "dead": one.dead,
                "oldest_unacked": rfc3339_or_none(one.oldest_ns),
            }
            for one in stats.partitions
        ],
    }


def _seconds(ns: int) -> float:
    return max(0, ns // 1_000_000) / 1_000
