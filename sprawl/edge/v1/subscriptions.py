"""``/v1/subscriptions``: make, show, list, delete; pull, and say what became of each message.

In: calls. Out: responses. Invariants: the members of a configuration, their bounds and their schema stand
once, in ``CONFIG``; an ack is answered once it is as durable as this node makes anything.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final, cast

import orjson
from starlette.background import BackgroundTask
from starlette.responses import Response, StreamingResponse

from sprawl._native import topic_id_text
from sprawl.broker.await_offset import await_offset
from sprawl.broker.topic_name import check_topic_name
from sprawl.delivery.config import check_name, read_config
from sprawl.delivery.live import STALLED, Ask, Given, Live
from sprawl.delivery.part_calls import Form, Verb
from sprawl.delivery.standings import Standings
from sprawl.delivery.subscriptions import Offsets
from sprawl.edge.call import Call
from sprawl.edge.first_use import answer_as_first
from sprawl.edge.formats import json_response, rfc3339_or_none
from sprawl.edge.interfaces import Body
from sprawl.edge.origin import check_origin
from sprawl.edge.query import duration_s, flag, integer
from sprawl.edge.validation import (
    Array,
    Boolean,
    Choice,
    Integer,
    Number,
    Object,
    Table,
    Text,
    read_object,
)
from sprawl.errors import InvalidRequest, NotFound, SprawlError, Timeout, Unavailable
from sprawl.limits import (
    ATTEMPTS_MAX,
    COLD_BODY_BYTES_MAX,
    HEARTBEAT_S,
    LEASE_S_MAX,
    OFFSET_MAX,
    PARTITIONS_MAX,
    PULL_MESSAGES_MAX,
    PUSH_HEADER_LENGTH_MAX,
    PUSH_HEADERS_MAX,
    PUSH_SECRET_REF_LENGTH_MAX,
    PUSH_URL_LENGTH_MAX,
    READ_BYTES_MAX,
    READ_WAIT_S_MAX,
    RECORD_HEADERS_COUNT_MAX,
    RETRY_STEPS_MAX,
    SUBSCRIPTION_FROM_LENGTH_MAX,
    SUBSCRIPTION_IN_FLIGHT_MAX,
    SUBSCRIPTION_TOPICS_MAX,
    SUBSCRIPTIONS_PAGE_MAX,
    TOPIC_BYTES_MAX,
    TTL_S_MAX,
)

PULL_MESSAGES: Final = 100
"""Messages that a pull gives at most, unless it says."""
PULL_BYTES: Final = 1024 * 1024
"""Bytes that a pull gives, unless it says."""
_ACK_ID_LENGTH_MAX: Final = 128
_STREAMS: Final[dict[str, Form]] = {"text/event-stream": "sse", "application/x-ndjson": "ndjson"}
_GAPS: Final[dict[Form, bytes]] = {"sse": b"event: gap\ndata: %b\n\n", "ndjson": b'{"gap":%b}\n'}
_PROBLEMS: Final[dict[Form, bytes]] = {
    "sse": b"event: problem\ndata: %b\n\n",
    "ndjson": b'{"problem":%b}\n',
}
_HEARTBEATS: Final[dict[Form, bytes]] = {
    "sse": b": heartbeat\n\n",
    "ndjson": b'{"heartbeat":true}\n',
}

CONFIG: Final = Object(
    {
        "topics": Array(Text(TOPIC_BYTES_MAX), SUBSCRIPTION_TOPICS_MAX),
        "from": Text(SUBSCRIPTION_FROM_LENGTH_MAX),
        "ack": Choice(("explicit", "auto", "none")),
        "lease_s": Number(0.1, LEASE_S_MAX),
        "max_in_flight": Integer(1, SUBSCRIPTION_IN_FLIGHT_MAX),
        "retry": Array(Number(0, LEASE_S_MAX), RETRY_STEPS_MAX),
        "max_attempts": Integer(0, ATTEMPTS_MAX),
        "dead_letter": Text(TOPIC_BYTES_MAX),
        "order": Choice(("key", "none")),
        "idle_expiry_s": Number(0, TTL_S_MAX),
        "filter": Object({"headers": Table(Text(1024), RECORD_HEADERS_COUNT_MAX)}),
        "push": Object(
            {
                "url": Text(PUSH_URL_LENGTH_MAX),
                "secret_ref": Text(PUSH_SECRET_REF_LENGTH_MAX),
                "headers": Table(Text(PUSH_HEADER_LENGTH_MAX), PUSH_HEADERS_MAX),
            }
        ),
        "on_full": Choice(("block", "drop_oldest", "disconnect")),
        "hold_retention": Boolean(),
    }
)
"""The configuration of a subscription as a request gives it."""

_ACK_IDS: Final = Array(Text(_ACK_ID_LENGTH_MAX), PULL_MESSAGES_MAX)
# A long reason is truncated later. Rejecting it would leave the message leased.
_REASON: Final = Text(COLD_BODY_BYTES_MAX)

PULL: Final = Object(
    {
        "ack_ids": _ACK_IDS,
        "max": Integer(1, PULL_MESSAGES_MAX),
        "max_bytes": Integer(1, READ_BYTES_MAX),
        "wait_s": Number(0, READ_WAIT_S_MAX),
        "lease_s": Number(0.1, LEASE_S_MAX),
    }
)
"""What a consumer asks for."""

SEEK: Final = Object(
    {
        "from": Text(SUBSCRIPTION_FROM_LENGTH_MAX),
        "offsets": Array(
            Object(
                {
                    "topic": Text(TOPIC_BYTES_MAX),
                    "partition": Integer(0, PARTITIONS_MAX - 1),
                    "offset": Integer(0, OFFSET_MAX),
                }
            ),
            PARTITIONS_MAX,
        ),
    }
)
"""Where a subscription goes on: one of both."""

NOTHING: Final = Object({})
"""An empty object, as clients send that give each POST a body."""

VERDICTS: Final[dict[Verb, Object]] = {
    "ack": Object({"ack_ids": _ACK_IDS}),
    "nack": Object(
        {
            "ack_ids": _ACK_IDS,
            "delay_s": Number(0, LEASE_S_MAX),
            "reason": _REASON,
            "untried": Boolean(),
        }
    ),
    "extend": Object({"ack_ids": _ACK_IDS, "lease_s": Number(0.1, LEASE_S_MAX)}),
    "term": Object({"ack_ids": _ACK_IDS, "reason": _REASON}),
}
"""What a consumer says of messages."""


async def put(call: Call) -> Response:
    """``PUT /v1/subscriptions/{name}``: 201 when new, else 200."""
    name = call.path["name"]
    check_name(name)
    members = read_object(call.body, CONFIG)
    config = read_config(name, members)
    if "dead_letter" in members:
        check_topic_name(config.dead_letter, location="/dead_letter")
    replaces = flag(call.query, "replace")
    if config.push is not None:
        await call.context.pushing.check(name, config.push)
    if (answer := await answer_as_first(call)) is not None:
        return answer
    delivery = call.context.delivery
    outcome = await await_offset(call.engine, lambda: delivery.put(name, config, replaces=replaces))
    call.context.pushing.follow(name)
    return await _settled_details(call, 201 if outcome == "created" else 200)


async def get(call: Call) -> Response:
    """``GET /v1/subscriptions/{name}``."""
    return await _shown(call)


def page(call: Call) -> Response:
    """``GET /v1/subscriptions``."""
    limit = integer(call.query, "limit", SUBSCRIPTIONS_PAGE_MAX, 1, SUBSCRIPTIONS_PAGE_MAX)
    prefix, token = call.query.get("prefix", ""), call.query.get("page_token", "")
    found, next_token = call.context.delivery.page(prefix, limit, token)
    listed = [{"name": one.name, **one.config.document()} for one in found]
    return json_response({"subscriptions": listed, "next_page_token": next_token})


async def delete(call: Call) -> Response:
    """``DELETE /v1/subscriptions/{name}``: 204."""
    call.context.delivery.delete(call.path["name"])
    call.context.pushing.follow(call.path["name"])
    await call.settled()
    return Response(status_code=204)


async def pull(call: Call) -> Response:
    """``POST /v1/subscriptions/{name}:pull``: messages, each the caller's until its lease ends.

    What it acknowledges is settled first. A stream of messages where ``Accept`` names one.
    """
    asked = cast("dict[str, Any]", read_object(call.body, PULL))
    if (form := _stream_form(call)) is not None:
        if "ack_ids" in asked:
            raise InvalidRequest(
                "a stream has no place to say what became of acks: they go to :ack",
                code="invalid_member",
                location="/ack_ids",
            )
        return _stream(call, form, asked)
    delivery = call.context.delivery
    live, ask = delivery.ask(
        call.path["name"],
        "json",
        messages_max=asked.get("max", PULL_MESSAGES),
        bytes_max=asked.get("max_bytes", PULL_BYTES),
        lease_s=asked.get("lease_s"),
    )
    ack_ids, outcome = asked.get("ack_ids"), []
    if ack_ids:
        outcome = await delivery.judge(live.name, "ack", ack_ids)
        await call.settled()
    acked = b"" if ack_ids is None else b',"results":' + orjson.dumps(outcome)
    try:
        given = await live.pull(ask, 0 if delivery.is_draining else asked.get("wait_s", 0))
    except SprawlError:
        if not ack_ids:
            raise
        # The acks have had their effect, which an error would hide; the next pull meets this one.
        given = None
    if given and live.config.ack == "none":
        # What leaves is never given again, also not after a crash: nor would it be if this was given up.
        await delivery.written(live)
        await call.settled(is_patient=True)
    body = pulled(given, acked)
    if not given or live.config.ack != "auto":
        return Response(body, media_type="application/json")

    async def sent() -> None:
        delivery.sent(live, ask)

    return Response(body, media_type="application/json", background=BackgroundTask(sent))


def pulled(given: Given | None, acked: bytes = b"") -> bytes:
    """The body of the answer to a pull; ``acked``: a comma and the member that says what became of its acks."""
    if given is None:
        return b'{"messages":[]%b}\n' % acked
    gaps = b',"gaps":' + orjson.dumps(given.gaps) if given.gaps else b""
    return b'{"messages":[%b]%b%b}\n' % (given.data, gaps, acked)


def stream(call: Call) -> Response:
    """``GET /v1/subscriptions/{name}:pull``: messages as a stream, for what can only GET.

    Who is given messages takes them from others, so that no page of another site may ask.
    """
    check_origin(call.headers)
    form = _stream_form(call)
    if form is None:
        raise InvalidRequest(
            "a pull takes messages, so it is a POST; a GET streams them: "
            "Accept text/event-stream or application/x-ndjson, or a WebSocket",
            code="not_acceptable",
        )
    asked = {
        "max": integer(call.query, "max", PULL_MESSAGES, 1, PULL_MESSAGES_MAX),
        "max_bytes": integer(call.query, "max_bytes", PULL_BYTES, 1, READ_BYTES_MAX),
        "lease_s": duration_s(call.query, "lease_s", 1, LEASE_S_MAX),
    }
    return _stream(call, form, asked)


async def seek(call: Call) -> Response:
    """``POST /v1/subscriptions/{name}:seek``: goes on elsewhere."""
    members = cast("dict[str, Any]", read_object(call.body, SEEK))
    if len(members) != 1:
        raise InvalidRequest(
            f"a seek takes one of from and offsets, not {'both' if members else 'none'}",
            code="missing_member",
            location="/from",
        )
    start = members["from"] if "from" in members else _offsets(members["offsets"])
    await call.bury(call.path["name"])
    await call.seek(call.path["name"], start)
    return await _settled_details(call)


def _offsets(places: list[dict[str, Any]]) -> Offsets:
    for number, place in enumerate(places):
        for name in ("topic", "offset"):
            if name not in place:
                raise InvalidRequest(
                    f"it does not say which {name}",
                    code="missing_member",
                    location=f"/offsets/{number}/{name}",
                )
    return [(place["topic"], place.get("partition", 0), place["offset"]) for place in places]


async def pause(call: Call) -> Response:
    """``POST /v1/subscriptions/{name}:pause``: gives nothing until it is resumed."""
    return await _pause(call, is_paused=True)


async def resume(call: Call) -> Response:
    """``POST /v1/subscriptions/{name}:resume``: gives again."""
    return await _pause(call, is_paused=False)


async def _pause(call: Call, *, is_paused: bool) -> Response:
    read_object(call.body, NOTHING)
    call.context.delivery.pause(call.path["name"], is_paused=is_paused)
    return await _settled_details(call)


async def _settled_details(call: Call, status: int = 200) -> Response:
    await call.settled()
    try:
        return await _shown(call, status)
    except (NotFound, Unavailable) as error:
        # Either would say that nothing was done.
        detail = (
            f"it was stored, but how the subscription stands since is not known: {error.detail}"
        )
        raise Timeout(detail, code="publish_timeout") from error


async def ack(call: Call) -> Response:
    """``POST /v1/subscriptions/{name}:ack``: they are done."""
    return await _judge(call, "ack")


async def nack(call: Call) -> Response:
    """``POST /v1/subscriptions/{name}:nack``: they are to be given again."""
    return await _judge(call, "nack")


async def extend(call: Call) -> Response:
    """``POST /v1/subscriptions/{name}:extend``: they are the caller's for longer."""
    return await _judge(call, "extend")


async def term(call: Call) -> Response:
    """``POST /v1/subscriptions/{name}:term``: they are dead letters."""
    return await _judge(call, "term")


async def _judge(call: Call, verb: Verb) -> Response:
    name = call.path["name"]
    members = read_object(call.body, VERDICTS[verb])
    delivery = call.context.delivery
    verdict = verdict_of(verb, members, delivery.get(name).config.lease_s)
    outcome = await delivery.judge(name, *verdict)
    await call.settled()
    return json_response({"results": outcome})


def verdict_of(
    verb: Verb, members: dict[str, Any], lease_s: float, pointer: str = ""
) -> tuple[Verb, list[str], float | None, str]:
    """What is to be done, with which messages, the time that goes with it (None: none, or as the subscription says), and why.

    Raises InvalidRequest when no message is named; ``pointer`` is where the members stand.
    """
    ack_ids = members.get("ack_ids")
    if not ack_ids:
        raise InvalidRequest(
            "there are no ack_ids", code="missing_member", location=f"{pointer}/ack_ids"
        )
    seconds = members.get("delay_s")
    if verb == "extend":
        seconds = members.get("lease_s", lease_s)
    elif members.get("untried"):
        verb, seconds = "defer", seconds or 0
    return verb, ack_ids, seconds, members.get("reason", "")


def _stream_form(call: Call) -> Form | None:
    accept = call.headers.get("accept", "")
    return next((form for kind, form in _STREAMS.items() if kind in accept), None)


def _stream(call: Call, form: Form, asked: dict[str, Any]) -> Response:
    """Messages without end, as many unsettled at once as ``asked`` for."""
    delivery = call.context.delivery
    live, ask = delivery.ask(
        call.path["name"],
        form,
        messages_max=asked.get("max", PULL_MESSAGES),
        bytes_max=asked.get("max_bytes", PULL_BYTES),
        lease_s=asked.get("lease_s"),
        is_stream=True,
    )
    kind = next(kind for kind, known in _STREAMS.items() if known == form)
    headers = {"Cache-Control": "no-store"}
    if call.method == "HEAD":
        # Whoever asks for the head alone takes no messages.
        return Response(headers=headers, media_type=kind)
    return StreamingResponse(_pieces(call, live, ask), headers=headers, media_type=kind)


async def _pieces(call: Call, live: Live, ask: Ask) -> AsyncIterator[bytes]:
    loop = asyncio.get_running_loop()

    def disconnect() -> None:
        if call.answer is not None:
            call.answer.prepare_end(_stalled(ask.form))
        life.reschedule(loop.time())

    try:
        # Its end comes when the consumer stalls, if the subscription wants that.
        async with asyncio.timeout(None) as life:
            live.connections[ask.consumer] = disconnect
            async for piece in _given(call, live, ask):
                yield piece
    except TimeoutError:
        yield _stalled(ask.form)
    finally:
        live.connections.pop(ask.consumer, None)


def _stalled(form: Form) -> bytes:
    return _PROBLEMS[form] % orjson.dumps(Unavailable(STALLED, code="consumer_stalled").problem)


class _Outlet:
    """Writes messages into the answer of a stream the moment they are there."""

    def __init__(self, answer: Body, live: Live, ask: Ask) -> None:
        self._answer = answer
        self._live = live
        self._ask = ask

    @property
    def is_open(self) -> bool:
        # Whose stream is about to end because it stalls is among the connections no more.
        return self._answer.is_open and self._ask.consumer in self._live.connections

    def give(self, given: Given) -> None:
        self._answer.write(_written(given, self._ask.form))


def _written(given: Given, form: Form) -> bytes:
    if not given.gaps:
        return given.data
    return b"".join(_GAPS[form] % orjson.dumps(gap) for gap in given.gaps) + given.data


async def _given(call: Call, live: Live, ask: Ask) -> AsyncIterator[bytes]:
    delivery = call.context.delivery
    outlet = None
    # Without explicit acks, something is to be done before messages leave, or once they have.
    if live.config.ack == "explicit" and call.answer is not None:
        outlet = _Outlet(call.answer, live, ask)
    # The head leaves at once: a client knows then that it is connected.
    yield _HEARTBEATS[ask.form]
    while not delivery.is_draining:
        try:
            given = await live.pull(ask, HEARTBEAT_S, outlet)
        except NotFound:
            return  # The subscription was deleted: asked again, the node says so.
        except Unavailable:
            break  # It was changed, or another node has it.
        if given and live.config.ack == "none":
            await delivery.written(live)
            await call.settled(is_patient=True)
        yield _written(given, ask.form) if given else _HEARTBEATS[ask.form]
        if given:
            # Asked for the next piece, the client's connection has taken this one.
            delivery.sent(live, ask)
    if call.answer is not None:
        call.answer.break_off()


async def _shown(call: Call, status: int = 200) -> Response:
    live = call.context.delivery.get(call.path["name"])
    standings = await call.context.delivery.standings(live)
    shown = _details(live, standings, call.view.now_ns())
    endpoint = call.context.pushing.standing(live.name)
    return json_response(shown if endpoint is None else shown | {"endpoint": endpoint}, status)


def _details(live: Live, standings: Standings, now_ns: int) -> dict[str, object]:
    oldest_ns, until_ns = standings.oldest_ns, standings.until_ns
    return {
        "name": live.name,
        "paused": live.is_paused,
        "config": live.config.document(),
        "backlog": standings.backlog,
        "backlog_bytes": standings.backlog_bytes,
        "backlog_s": 0 if oldest_ns is None else _seconds(now_ns - oldest_ns),
        "oldest_unacked": rfc3339_or_none(oldest_ns),
        "time_to_loss_s": None if until_ns is None else _seconds(until_ns - now_ns),
        "in_flight": standings.in_flight,
        "waiting": standings.waiting,
        "held": standings.held,
        "dead": standings.dead,
        "dead_letters": standings.dead_letters,
        "lost": standings.lost,
        "dropped": standings.dropped,
        "blocked": standings.blocked,
        "disconnected": live.disconnected,
        "consumers": live.consumers_count,
        "estimated": standings.estimated,
        "partitions_count": standings.partitions_count,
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
            for one in standings.partitions
        ],
    }


def _seconds(ns: int) -> float:
    return max(0, ns // 1_000_000) / 1_000
