"""Subscription administration. Every request is idempotent and retried on failure."""

import builtins
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, Unpack

import msgspec

from sprawl.client._jobs import Diagnosis, MessagePage, MessageSummary, StateCounts, WorkerList
from sprawl.client._record import JsonRecord
from sprawl.client._settings import PUSH_RESET as PUSH_RESET  # noqa: PLC0414
from sprawl.client._settings import SubscriptionConfig as SubscriptionConfig  # noqa: PLC0414
from sprawl.client._settings import SubscriptionOptions as SubscriptionOptions  # noqa: PLC0414
from sprawl.client._values import TextLike, plain_text
from sprawl.client.admin_requests import decode_result, delete_resource, list_pages, with_dry_run
from sprawl.client.caller import Caller
from sprawl.client.durations import to_seconds
from sprawl.client.effects import Effect, Result
from sprawl.client.http import Request, Response
from sprawl.client.key_overrides import (
    KeyOptions,
    KeyOverride,
    WireOverride,
    WireOverridePage,
    key_fields,
)
from sprawl.client.retry import Retry
from sprawl.client.urls import path_segment
from sprawl.client.validation import encode_json


class SubscriptionPartition(JsonRecord, frozen=True):
    """A subscription's progress in one partition. All offsets below ``cursor`` are settled."""

    topic_id: str
    partition: int
    cursor: int
    end: int
    in_flight: int
    held: int
    dead: int
    topic: str = ""
    backlog: int = 0
    waiting: int = 0
    oldest_unacked: str | None = None


class SubscriptionDetails(Result, frozen=True):
    """A subscription's configuration, progress and counters.

    Attributes:
        backlog: Number of unsettled messages.
        waiting: The same as ``states.waiting``.
        delayed: The same as ``states.delayed``.
        time_to_loss_s: Time until a TTL, retention or the memory limit removes an unsettled
            message, or None if no loss is expected.
        lost: Unsettled messages removed by retention or corruption.
        blocked: The same as ``states.blocked``.
        dropped: Messages dropped by ``on_full``.
        disconnected: Consumers disconnected by ``on_full``.
        dead_letter_depth: Dead letters that were neither redriven nor purged, if known.
        estimated: Names of the fields whose values are estimates.
        partitions: Progress per partition. A large subscription lists only some with a backlog.
        states: Unsettled messages by state.
        diagnosis: Why it makes no progress or loses messages, or None.
        filtered: Messages that the subscription's filter rejected.
        history_dropped: History records that the history topic did not accept in time.
        due: Messages that are leased, or that a worker could lease now.
        key_overrides: Number of keys that are paused or have their own limits.
        authorized_operations: What the caller's rights allow, or None for an admin.
    """

    name: str
    paused: bool
    config: SubscriptionConfig
    backlog: int
    in_flight: int
    consumers: int
    lost: int
    partitions: list[SubscriptionPartition]
    states: StateCounts
    due: int
    endpoint: dict[str, object] | None = None
    backlog_bytes: int = 0
    backlog_s: float = 0
    oldest_unacked: str | None = None
    time_to_loss_s: float | None = None
    waiting: int = 0
    held: int = 0
    dead: int = 0
    dead_letters: int = 0
    blocked: int = 0
    dropped: int = 0
    disconnected: int = 0
    estimated: list[str] = []  # noqa: RUF012 - msgspec copies it
    partitions_count: int = 0
    delayed: int = 0
    dead_letter_depth: int | None = None
    diagnosis: Diagnosis | None = None
    filtered: int = 0
    history_dropped: int = 0
    key_overrides: int = 0
    authorized_operations: list[str] | None = None


class SubscriptionSummary(SubscriptionConfig, frozen=True, kw_only=True):
    """An entry in the subscription list."""

    name: str


class _Page(msgspec.Struct, frozen=True):
    subscriptions: list[SubscriptionSummary]
    next_page_token: str | None = None


class Subscriptions:
    """Subscription administration, returned by ``Client.subscriptions``."""

    def __init__(
        self, caller: Caller, retry: Retry | None = None, *, prefers_history: bool = False
    ) -> None:
        self._caller = caller
        self._retry = retry
        self._prefers_history = prefers_history

    def with_retry(self, retry: Retry) -> Subscriptions:
        """Return the same API with other retry limits than the client's."""
        return Subscriptions(self._caller, retry)

    def preferring_history(self) -> Subscriptions:
        """Return the same API, whose ``put`` gives a new subscription a history if that is possible."""
        return Subscriptions(self._caller, self._retry, prefers_history=True)

    async def put(
        self,
        name: str,
        *,
        topics: Sequence[str],
        replace: bool = False,
        dry_run: bool = False,
        **options: Unpack[SubscriptionOptions],
    ) -> SubscriptionDetails:
        """Create a subscription, or confirm that it exists with the given settings.

        Args:
            name: Subscription name.
            topics: Topic names or patterns.
            replace: Overwrite the settings of an existing subscription.
            dry_run: Change nothing, and only report the effects.
                If the subscription does not exist, the other fields of the result are empty.
            **options: See ``SubscriptionOptions``.

        Returns:
            The subscription's configuration and progress.

        Raises:
            Conflict: It exists with different settings and ``replace`` is false.
        """
        preference = (("Prefer", "history"),) if self._prefers_history else ()
        headers = (("Content-Type", "application/json"), *preference)
        body = encode_json({"topics": topics, **encode_options(options)})
        target = f"{path_of(name)}?replace=true" if replace else path_of(name)
        response = await self._call(Request("PUT", with_dry_run(target, dry_run), headers, body))
        if dry_run and "config" not in decode_result(response, dict, "subscription"):
            preview = msgspec.structs.asdict(decode_result(response, Result, "subscription"))
            config = SubscriptionConfig([], "", "", 0, 0, [], 0, "", "")
            states = StateCounts(0, 0, 0, 0, 0, 0, exact=True)
            return SubscriptionDetails(name, False, config, 0, 0, 0, 0, [], states, 0, **preview)
        return _decode_details(response)

    async def edit(
        self,
        name: str,
        *,
        topics: Sequence[str] | None = None,
        dry_run: bool = False,
        **options: Unpack[SubscriptionOptions],
    ) -> SubscriptionDetails:
        """Change the given settings of a subscription and keep the others.

        The subscription keeps its position and leases.

        Args:
            name: Subscription name.
            topics: Replaces the list of topics and patterns.
            dry_run: Change nothing, and only report the effects.
            **options: See ``SubscriptionOptions``. ``from_`` applies only to added topics.

        Returns:
            The subscription's configuration and progress.

        Raises:
            NotFound: The subscription does not exist.
            NotAllowed: The caller may not change it.
        """
        fields = encode_options(options)
        if topics is not None:
            fields["topics"] = topics
        if isinstance(push := fields.get("push"), Mapping):
            fields["push"] = {**PUSH_RESET, **push}
        return await self.patch(name, fields, dry_run=dry_run)

    async def patch(
        self, name: str, fields: Mapping[str, Any], *, dry_run: bool = False
    ) -> SubscriptionDetails:
        """Edit a subscription with the fields of the HTTP API's ``PATCH``.

        Args:
            name: Subscription name.
            fields: The new values. None restores a default, and ``push`` keeps its omitted fields.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The subscription's configuration and progress.

        Raises:
            NotFound: The subscription does not exist.
            NotAllowed: The caller may not change it.
        """
        headers = (("Content-Type", "application/json"),)
        request = Request(
            "PATCH",
            with_dry_run(path_of(name), dry_run),
            headers,
            encode_json(dict(fields)),
            is_idempotent=True,
        )
        return _decode_details(await self._call(request))

    async def check_patch(self, name: str, fields: Mapping[str, Any]) -> Sequence[str]:
        """Return how a ``patch`` could discard unacknowledged messages, without applying it.

        Args:
            name: Subscription name.
            fields: As for ``patch``.

        Returns:
            The warnings.
        """
        target = f"{path_of(name)}?dry_run=true"
        response = await self._caller.call_json("PATCH", target, dict(fields), dict[str, Any])
        return tuple(response["warnings"])

    async def get(self, name: str) -> SubscriptionDetails:
        """Describe a subscription.

        Args:
            name: Subscription name.

        Returns:
            The subscription's configuration and progress.

        Raises:
            NotFound: The subscription does not exist.
        """
        return _decode_details(await self._call(Request("GET", path_of(name))))

    async def list(self, prefix: str = "") -> AsyncIterator[SubscriptionSummary]:
        """List subscriptions, fetching pages as needed.

        Args:
            prefix: Include only names that start with this.

        Yields:
            Subscriptions in name order.
        """
        query = {"prefix": prefix or None}
        async for page in list_pages(self._call, "/v1/subscriptions", query, _Page, "subscription"):
            for subscription in page.subscriptions:
                yield subscription

    async def messages(
        self,
        name: str,
        *,
        state: str | None = None,
        key: str | None = None,
        task: str | None = None,
    ) -> AsyncIterator[MessageSummary]:
        """List a subscription's jobs without leasing them, fetching pages as needed.

        Args:
            name: Subscription name.
            state: ``waiting``, ``delayed``, ``blocked``, ``leased``, ``dead_lettered``,
                ``acknowledged``, ``cancelled`` or ``all``. The default is ``all`` with ``key``, and
                otherwise the unsettled jobs.
            key: Only the jobs with this message key.
            task: Only the jobs of this task.

        Yields:
            Unsettled jobs by partition and offset, and then the finished ones in the history.

        Raises:
            NotFound: The subscription does not exist.
        """
        call, path = self._caller.call_alone, f"{path_of(name)}/messages"
        query = {"state": state, "key": key, "task": task}
        async for page in list_pages(call, path, query, MessagePage, "message"):
            for message in page.messages:
                yield message

    async def workers(self, name: str) -> WorkerList:
        """List a subscription's workers.

        Args:
            name: Subscription name.

        Returns:
            The workers, each with the messages that it holds.

        Raises:
            NotFound: The subscription does not exist.
        """
        return await self._caller.call_json("GET", f"{path_of(name)}/workers", None, WorkerList)

    async def delete(self, name: str, *, dry_run: bool = False) -> builtins.list[Effect] | None:
        """Delete a subscription. Its topics are not affected.

        Args:
            name: Subscription name.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The effects, or None if the first response was lost.

        Raises:
            NotFound: The subscription does not exist.
        """
        with nullcontext() if dry_run else self._caller.seeks.revoking(name):
            return await delete_resource(self._call, path_of(name), dry_run)

    async def seek(
        self, name: str, from_: str | Mapping[tuple[str, int], int], *, dry_run: bool = False
    ) -> SubscriptionDetails:
        """Move a subscription's position, revoking leases in the affected partitions.

        This client's consumers of the subscription release their prefetched messages.

        Args:
            name: Subscription name.
            from_: A position as in ``Client.read``, or offsets by (topic, partition). Offsets and
                cursors move only the partitions that they name.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The subscription's configuration and progress.

        Raises:
            NotFound: The subscription does not exist.
        """
        headers = (("Content-Type", "application/json"),)
        members: dict[str, object] = {"from": from_}
        if not isinstance(from_, str):
            places = from_.items()
            members = {
                "offsets": [{"topic": t, "partition": p, "offset": o} for (t, p), o in places]
            }
        body = encode_json(members)
        target = with_dry_run(f"{path_of(name)}:seek", dry_run)
        with nullcontext() if dry_run else self._caller.seeks.revoking(name):
            response = await self._call(Request("POST", target, headers, body))
        return _decode_details(response)

    async def pause(self, name: str) -> SubscriptionDetails:
        """Suspend delivery until ``resume`` is called.

        Args:
            name: Subscription name.

        Returns:
            The subscription's configuration and progress.

        Raises:
            NotFound: The subscription does not exist.
        """
        return _decode_details(await self._call(Request("POST", f"{path_of(name)}:pause")))

    async def resume(self, name: str) -> SubscriptionDetails:
        """Resume delivery.

        Args:
            name: Subscription name.

        Returns:
            The subscription's configuration and progress.

        Raises:
            NotFound: The subscription does not exist.
        """
        return _decode_details(await self._call(Request("POST", f"{path_of(name)}:resume")))

    async def set_key(
        self, name: str, key: bytes | TextLike, **options: Unpack[KeyOptions]
    ) -> KeyOverride:
        """Pause or resume one key, or change its limits. Its other settings and its leases stay.

        Args:
            name: Subscription name.
            key: The key of the messages, such as a tenant's id.
            **options: See ``KeyOptions``.

        Returns:
            The key's settings.

        Raises:
            NotFound: The subscription does not exist.
            Conflict: The subscription's ``order`` or ``on_full`` does not allow the settings.
            InvalidRequest: A value is out of range, or 10,000 other keys have an override.
        """
        headers = (("Content-Type", "application/json"),)
        body = encode_json({**key_fields(key), **options})
        request = Request("PATCH", f"{path_of(name)}/keys", headers, body, is_idempotent=True)
        return decode_result(await self._call(request), WireOverride, "key override").decode()

    async def reset_key(self, name: str, key: bytes | TextLike) -> KeyOverride:
        """Resume one key, and remove its own limits.

        Args:
            name: Subscription name.
            key: The key of the messages.

        Returns:
            The key's settings, which are now the defaults.

        Raises:
            NotFound: The subscription does not exist.
        """
        return await self.set_key(name, key, max_in_flight=None, max_rate=None, paused=False)

    async def list_keys(self, name: str) -> AsyncIterator[KeyOverride]:
        """List the keys that are paused or have their own limits, fetching pages as needed.

        Args:
            name: Subscription name.

        Yields:
            Their settings, ordered by key.

        Raises:
            NotFound: The subscription does not exist.
        """
        path = f"{path_of(name)}/keys"
        async for page in list_pages(self._call, path, {}, WireOverridePage, "key override"):
            for override in page.keys:
                yield override.decode()

    async def _call(self, request: Request) -> Response:
        return await self._caller.call_alone(request, retry=self._retry)


def normalize_options(options: SubscriptionOptions) -> dict[str, Any]:
    """Return ``options`` with durations in seconds and header values as text."""
    normal: dict[str, Any] = {name: to_seconds(value) for name, value in options.items()}
    if isinstance(retry := normal.get("retry"), Sequence) and not isinstance(retry, str):
        normal["retry"] = [to_seconds(delay) for delay in retry]
    if isinstance(headers := normal.get("headers"), Mapping):
        normal["headers"] = {plain_text(name): plain_text(one) for name, one in headers.items()}
    return normal


def encode_options(options: SubscriptionOptions) -> dict[str, Any]:
    """Return the fields of a request body that set ``options``."""
    members = normalize_options(options)
    if "from_" in members:
        members["from"] = members.pop("from_")
    if "headers" in members:
        members["filter"] = {"headers": members.pop("headers")}
    return members


def path_of(name: str) -> str:
    """Return the URL path of a subscription."""
    return f"/v1/subscriptions/{path_segment(name, 'subscription name')}"


def _decode_details(response: Response) -> SubscriptionDetails:
    return decode_result(response, SubscriptionDetails, "subscription")
