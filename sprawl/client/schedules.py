"""Schedule administration. Every request is idempotent and retried on failure."""

import builtins
import secrets
from collections.abc import AsyncIterator, Mapping
from datetime import tzinfo
from typing import Any, Literal, TypedDict, Unpack

import msgspec

from sprawl.client._record import JsonRecord
from sprawl.client.admin_requests import delete_resource, list_pages
from sprawl.client.caller import Caller
from sprawl.client.durations import WholeSeconds, to_whole_seconds
from sprawl.client.effects import Effect
from sprawl.client.encryption import Encryption
from sprawl.client.urls import path_segment
from sprawl.client.validation import encode_json, to_bytes


class ScheduleOptions(TypedDict, total=False):
    """When and what a schedule publishes. Give either ``cron`` or ``every_s``.

    Attributes:
        cron: A cron expression, such as ``0 9 * * MON-FRI``.
        timezone: The IANA time zone of ``cron``, as a name or a ``ZoneInfo``. The default is UTC.
        every_s: A fixed interval.
        missed: Which occurrences to publish after downtime: the ``latest``, ``all``, or none.
        data: Payload. Text is encoded as UTF-8.
        json: A value to send as JSON, instead of ``data``.
        key: Partitioning key.
        headers: Application headers.
    """

    cron: str
    timezone: str | tzinfo
    every_s: WholeSeconds
    missed: Literal["latest", "all", "skip"]
    data: bytes | str
    json: object
    key: str
    headers: Mapping[str, str]


class ScheduleSummary(JsonRecord, frozen=True):
    """A schedule's times and progress.

    Attributes:
        next_at: Time of the next occurrence, or None while the schedule is paused.
        last_at: Time of the last published occurrence.
        published: Number of published occurrences.
        skipped: Number of missed occurrences that were not published.
        error: Why the next occurrence is not published.
        owner: The credential whose rights it has, or None if it was written without one.
        paused: Whether it is paused.
    """

    name: str
    topic: str
    cron: str | None = None
    timezone: str | None = None
    every_s: int | None = None
    missed: str = "latest"
    next_at: str | None = None
    last_at: str | None = None
    published: int = 0
    skipped: int = 0
    error: str | None = None
    owner: str | None = None
    paused: bool = False


class ScheduleDetails(ScheduleSummary, frozen=True):
    """A schedule with its message, whose value is in ``payload``, ``json`` or ``base64``."""

    payload: str | None = None
    json: Any = None
    base64: str | None = None
    key: str | None = None
    headers: dict[str, str] = msgspec.field(default_factory=dict)


class ScheduleRun(JsonRecord, frozen=True):
    """The job that a manual run has published.

    Attributes:
        id: The job's idempotency key, which calls such as ``cancel`` accept.
        topic: The schedule's topic.
    """

    id: str
    topic: str


class _Page(msgspec.Struct, frozen=True):
    schedules: list[ScheduleSummary]
    next_page_token: str | None = None


class Schedules:
    """Schedule administration, returned by ``Client.schedules``."""

    def __init__(self, caller: Caller, encryption: Encryption | None) -> None:
        self._caller = caller
        self._encryption = encryption

    async def put(
        self, name: str, *, topic: str, **options: Unpack[ScheduleOptions]
    ) -> ScheduleDetails:
        """Create or replace a schedule.

        Args:
            name: Schedule name.
            topic: The topic to publish to.
            **options: See ``ScheduleOptions``.

        Returns:
            The schedule's settings and progress.

        Raises:
            TypeError: Both ``data`` and ``json`` are set.
            InvalidRequest: An option is invalid.
        """
        if "data" in options and "json" in options:
            raise TypeError("pass either data or json, not both")
        body: dict[str, object] = {"topic": topic, **options}
        if "every_s" in options:
            body["every_s"] = to_whole_seconds(options["every_s"])
        if self._encryption is not None:
            data = encode_json(body.pop("json")) if "json" in body else body.pop("data", b"")
            body["base64"] = self._encryption.encrypt(to_bytes(data), options.get("key"))
        elif "data" in body:
            data = body.pop("data")
            body |= {"payload": data} if isinstance(data, str) else {"base64": to_bytes(data)}
        return await self._caller.call_json("PUT", _path(name), body, ScheduleDetails)

    async def get(self, name: str) -> ScheduleDetails:
        """Describe a schedule.

        Args:
            name: Schedule name.

        Returns:
            The schedule's settings and progress.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._caller.call_json("GET", _path(name), None, ScheduleDetails)

    async def pause(self, name: str) -> ScheduleDetails:
        """Stop a schedule until ``resume``. It stays paused after a ``put``.

        Args:
            name: Schedule name.

        Returns:
            The schedule's settings and progress.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._caller.call_json("POST", f"{_path(name)}:pause", None, ScheduleDetails)

    async def resume(self, name: str) -> ScheduleDetails:
        """Continue a paused schedule. The occurrences of the pause are not published.

        Args:
            name: Schedule name.

        Returns:
            The schedule's settings and progress.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._caller.call_json("POST", f"{_path(name)}:resume", None, ScheduleDetails)

    async def run(self, name: str) -> ScheduleRun:
        """Publish a schedule's message now, also if it is paused. Its next occurrence is unchanged.

        Args:
            name: Schedule name.

        Returns:
            The job's id and topic.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._caller.call_json(
            "POST", f"{_path(name)}:run", None, ScheduleRun, idempotency_key=secrets.token_hex(16)
        )

    async def list(self, prefix: str = "") -> AsyncIterator[ScheduleSummary]:
        """List schedules, fetching pages as needed.

        Args:
            prefix: Include only names that start with this.

        Yields:
            Schedules in name order.
        """
        call, query = self._caller.call_alone, {"prefix": prefix or None}
        async for page in list_pages(call, "/v1/schedules", query, _Page, "schedule"):
            for schedule in page.schedules:
                yield schedule

    async def delete(self, name: str, *, dry_run: bool = False) -> builtins.list[Effect] | None:
        """Delete a schedule. The messages that it has published are not affected.

        Args:
            name: Schedule name.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The effects, or None if the first response was lost.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await delete_resource(self._caller.call_alone, _path(name), dry_run)


def _path(name: str) -> str:
    return f"/v1/schedules/{path_segment(name, 'schedule name')}"
