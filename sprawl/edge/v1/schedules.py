"""Handlers for ``/v1/schedules``. Any node serves them, through operations on the slot leaders."""

from base64 import b64decode, b64encode
from codecs import BOM_UTF8
from contextlib import suppress
from typing import Final, cast

import msgspec
import orjson
from msgspec import UNSET

from sprawl.broker.effects.schedules import preview_schedule_delete, preview_schedule_put
from sprawl.broker.operations.requests.schedules import (
    DeleteSchedule,
    DescribeSchedule,
    PauseSchedule,
    PutSchedule,
    ResumeSchedule,
    ScheduleStatus,
)
from sprawl.broker.schedules.admin import check_sizes
from sprawl.broker.schedules.message import format_occurrence
from sprawl.common.api_types import Limit, PageToken, Prefix
from sprawl.delivery.schedules.config import ScheduleConfig, ValueField
from sprawl.delivery.state.config import check_name
from sprawl.edge.request.call import Call, Changed
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.json_body import convert, parse
from sprawl.edge.schemas.schedules import Schedule, SchedulePage, ScheduleRequest, ScheduleSummary
from sprawl.errors import InvalidRequest, NotFound
from sprawl.limits import TOPICS_PAGE_MAX
from sprawl.util.cron import find_timezone
from sprawl.util.decoding import prepared

_LOOKUP_ERRORS: Final = ("invalid_parameter", "schedule_not_found")


@endpoint(
    PutSchedule,
    request=ScheduleRequest,
    statuses=(200, 201),
    errors=(
        "bad_json",
        "invalid_header",
        "invalid_member",
        "invalid_parameter",
        "invalid_topic",
        "missing_member",
        "not_available",
        "too_large",
        "topic_conflict",
        "topic_not_found",
    ),
)
async def put_schedule(call: Call) -> Changed[Schedule | None]:
    """Create or replace a schedule, which publishes a message at recurring times."""
    name, config = _name(call), _read_config(call.body)
    schedules, known = call.broker.admin.schedules, None
    schedules.check_put(call.principal, name, config)
    if call.needs_preview or (call.principal is not None and call.principal.admin):
        with suppress(NotFound):
            known = await schedules.describe_own(call.caller, name)
    effects = preview_schedule_put(call.broker, call.principal, known, config)
    if not call.may_apply(effects):
        return Changed(effects, None)
    status, is_new = await call.run(PutSchedule(name, config))
    return Changed(effects, _details(status), 201 if is_new else 200)


@endpoint(DescribeSchedule, errors=_LOOKUP_ERRORS)
async def get_schedule(call: Call) -> Schedule:
    """Show a schedule, its next occurrence and its last error."""
    return _details(await call.run(DescribeSchedule(_name(call))))


@endpoint(DeleteSchedule, errors=_LOOKUP_ERRORS)
async def delete_schedule(call: Call) -> Changed[None]:
    """Delete a schedule.

    The messages that it has published remain.
    """
    name = _name(call)
    effects = await preview_schedule_delete(call.broker, name)
    if call.needs_preview:
        await call.broker.admin.schedules.describe_own(call.caller, name)
    if call.may_apply(effects):
        await call.run(DeleteSchedule(name))
    return Changed(effects, None)


@endpoint(PauseSchedule, errors=_LOOKUP_ERRORS)
async def pause_schedule(call: Call) -> Schedule:
    """Stop a schedule until it is resumed."""
    return _details(await call.run(PauseSchedule(_name(call))))


@endpoint(ResumeSchedule, errors=_LOOKUP_ERRORS)
async def resume_schedule(call: Call) -> Schedule:
    """Continue a paused schedule, without the occurrences of the pause."""
    return _details(await call.run(ResumeSchedule(_name(call))))


@endpoint("GET /v1/schedules", permission="authenticated")
async def list_schedules(
    call: Call, prefix: Prefix = "", limit: Limit = TOPICS_PAGE_MAX, page_token: PageToken = ""
) -> SchedulePage:
    """List schedules, ordered by name."""
    found, next_token = await call.broker.admin.schedules.page(
        call.caller, prefix, page_token, limit
    )
    return {"schedules": list(map(_summary, found)), "next_page_token": next_token}


def _name(call: Call) -> str:
    check_name(call.path["schedule"], "schedule")
    return call.path["schedule"]


def _read_config(body: bytes) -> ScheduleConfig:
    # Building the values of an oversized document could block the event loop. `parse` reports errors.
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        check_sizes(len(_json_text(body)))
    fields = parse(body or b"{}")
    # Many libraries give a duration as a float, such as 60.0.
    if isinstance(fields, dict) and isinstance(every_s := fields.get("every_s"), float):
        fields["every_s"] = int(every_s) if every_s.is_integer() else every_s
    request = convert(fields, ScheduleRequest)
    if request.topic is UNSET:
        raise InvalidRequest("/topic is required", code="missing_member", location="/topic")
    if (request.cron is UNSET) == (request.every_s is UNSET):
        code = "missing_member" if request.cron is UNSET else "invalid_member"
        detail = "a schedule requires exactly one of cron and every_s"
        raise InvalidRequest(detail, code=code, location="/cron")
    if request.timezone is not UNSET and request.cron is UNSET:
        detail = "timezone applies only to cron; remove it or replace every_s"
        raise InvalidRequest(detail, code="invalid_member", location="/timezone")
    return ScheduleConfig(
        request.topic,
        *_read_value(request, body),
        key=None if request.key is UNSET else request.key,
        headers=request.headers,
        cron=" ".join((request.cron or "").split()),
        timezone="UTC" if request.timezone is UNSET else find_timezone(request.timezone),
        every_s=request.every_s or 0,
        missed=request.missed,
    )


def _json_text(body: bytes) -> bytes:
    """Return the text of a body's ``json`` field, which is empty if it has none."""
    fields = msgspec.json.decode(body.removeprefix(BOM_UTF8), type=prepared(dict[str, msgspec.Raw]))
    return bytes(fields.get("json", b""))


def _read_value(request: ScheduleRequest, body: bytes) -> tuple[bytes, ValueField]:
    if sum(one is not UNSET for one in (request.payload, request.json, request.base64)) > 1:
        detail = "set only one of payload, json and base64"
        raise InvalidRequest(detail, code="invalid_member", location="/payload")
    if request.json is not UNSET:
        # Encoding the parsed value again would round large numbers.
        return _json_text(body), "json"
    if not isinstance(encoded := request.base64, str):
        return (request.payload or "").encode(), "payload"
    try:
        return b64decode(encoded, validate=True), "base64"
    except ValueError as error:
        detail = f"/base64 is not valid base64: {error}"
        raise InvalidRequest(detail, code="invalid_member", location="/base64") from error


def _summary(status: ScheduleStatus) -> ScheduleSummary:
    config, progress = status.config, status.progress
    next_s = None if status.is_paused else progress.next_s
    cron = {"cron": config.cron, "timezone": config.timezone}
    return cast(
        "ScheduleSummary",
        {
            "name": status.name,
            "topic": config.topic,
            "owner": status.author or None,
            **({"every_s": config.every_s} if config.every_s else cron),
            "missed": config.missed,
            "paused": status.is_paused,
            "next_at": None if next_s is None else format_occurrence(next_s),
            "last_at": None if progress.last_s is None else format_occurrence(progress.last_s),
            "published": progress.published,
            "skipped": progress.skipped,
            "error": status.error,
        },
    )


def _details(status: ScheduleStatus) -> Schedule:
    config = status.config
    value: object
    match config.value_field:
        case "payload":
            value = config.value.decode()
        case "json":
            value = orjson.Fragment(config.value)
        case "base64":
            value = b64encode(config.value).decode()
    key = {} if config.key is None else {"key": config.key}
    return cast(
        "Schedule",
        {**_summary(status), config.value_field: value, **key, "headers": config.headers},
    )
