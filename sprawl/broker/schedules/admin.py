"""Create, describe, list, pause, run and delete schedules, on the leader of each name's slot.

A schedule belongs to the credential that created it. An admin that writes it takes it over only if
that credential may not publish it. Others see it only if they may read its topic, because it
contains the payload. The list has no payloads, so it also shows a schedule to a monitor that may
describe its topic.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Collection
from hashlib import blake2b
from heapq import nsmallest
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from sprawl import background
from sprawl._native import Engine
from sprawl.broker.messages.publish import publish
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.schedules import (
    DescribeSchedule,
    ListSchedules,
    ScheduleRun,
    ScheduleStatus,
)
from sprawl.broker.operations.requests.topics import DescribeTopic
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.schedules.message import (
    NAME_HEADER,
    TIME_HEADER,
    manual_run_id,
    message_headers,
    schedule_clock_s,
    schedule_record,
    with_publisher,
)
from sprawl.broker.schedules.quotas import ManualRunQuota, check_schedule_quotas
from sprawl.broker.topics.names import check_topic_name
from sprawl.client.codec import headers_of
from sprawl.delivery.schedules.config import ScheduleConfig
from sprawl.delivery.schedules.table import Schedule
from sprawl.delivery.slot_state import SlotState
from sprawl.delivery.state.config import check_name
from sprawl.delivery.state.redrive_topics import reject_redrive_topic
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.errors import (
    Conflict,
    InvalidRequest,
    NotAllowed,
    NotFound,
    SprawlError,
    TooLarge,
    Unavailable,
)
from sprawl.limits import (
    KEY_BYTES_MAX,
    SCHEDULE_DEDUP_WINDOW_S_MIN,
    SCHEDULE_PAYLOAD_BYTES_MAX,
    SCHEDULES_MAX,
)
from sprawl.security import rights
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.claims import JWT_PREFIX
from sprawl.security.principal import Principal
from sprawl.util.cron import check_cron

_OCCURRENCE_WAIT_S: Final = 5.0


class ScheduleAdmin:
    """The ``serve_`` methods run on a slot's leader, and the others on the node that gets a request."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        router: OperationRouter,
        state: SlotState,
        authenticator: RuleAuthenticator | None,
        wait_durable: Callable[[], Awaitable[None]],
    ) -> None:
        self._authenticator: Final = authenticator
        self._engine: Final = engine
        self._node_view: Final = view
        self._router: Final = router
        self._delivery: Final = state.subscriptions
        self._table: Final = state.schedules
        self._wait_durable: Final = wait_durable
        self._run_quota: Final = ManualRunQuota()

    def check_put(self, principal: Principal | None, name: str, config: ScheduleConfig) -> None:
        """Validate a schedule before ``PutSchedule`` is sent."""
        reject_redrive_topic(check_topic_name(config.topic, location="/topic"), location="/topic")
        rights.require_publish(principal, config.topic)
        _check_message(name, config)
        if not config.every_s:
            check_cron(config.cron, config.timezone, int(schedule_clock_s(self._node_view)))
        self._check_topic(config)

    async def page(
        self, caller: Caller, prefix: str, after: str, limit: int
    ) -> tuple[list[ScheduleStatus], str | None]:
        """Return the visible schedules after the name ``after``, and the next such name, if any."""
        by_leader = self._node_view.cluster.slots_by_leader()
        requests = (ListSchedules(slots, prefix, after, limit + 1) for slots in by_leader.values())
        pages = await asyncio.gather(*(self._router.run(one, caller) for one in requests))
        found = sorted((one for page in pages for one in page), key=attrgetter("name"))
        return found[:limit], found[limit - 1].name if len(found) > limit else None

    async def find(
        self, *, topic: str = "", author: str = "", prefix: str = ""
    ) -> list[ScheduleStatus]:
        """Return all schedules that match, in name order. Raises Unavailable."""
        by_leader = self._node_view.cluster.slots_by_leader()
        requests = (
            ListSchedules(slots, prefix, "", SCHEDULES_MAX, topic, author)
            for slots in by_leader.values()
        )
        pages = await asyncio.gather(*map(self._router.run, requests))
        return sorted((one for page in pages for one in page), key=attrgetter("name"))

    async def require_revoked(self, users: Collection[str]) -> None:
        """Raise Unavailable if creating one of these users could resume an earlier one's schedule."""
        author = next(iter(users)) if len(users) == 1 else ""
        try:
            found = await self.find(author=author)
        except SprawlError as error:
            raise Unavailable(
                f"cannot check whether a revoked user with the same name has schedules: {error.detail}",
                retry_after_s=1,
            ) from None
        for one in found:
            if (name := author or one.author) in users and not one.is_revoked:
                raise Unavailable(
                    f"schedule {one.name!r} of an earlier user named {name!r} would resume; retry "
                    "once all nodes run and have the same auth file, or delete the schedule",
                    retry_after_s=1,
                )

    async def describe_own(self, caller: Caller, name: str) -> ScheduleStatus:
        """Return a schedule, or raise the error that changing it would."""
        status = await self._router.run(DescribeSchedule(name), caller)
        if (principal := caller.principal) is None or principal.admin:
            return status
        own = await self.find(author=principal.name, prefix=name)
        if not (rights.may_publish_any(principal) and any(one.name == name for one in own)):
            raise _not_author_error(principal, name)
        return status

    async def run_now(self, caller: Caller, name: str, request_id: str) -> ScheduleRun:
        """Publish a schedule's message with the caller's rights. The schedule does not change."""
        check_name(name, "schedule")
        config, principal = (await self.describe_own(caller, name)).config, caller.principal
        rights.require_publish(principal, config.topic)
        if not rights.may_auto_create(principal, config.topic):
            # This raises NotFound, where the publish would create the topic.
            await self._router.run(DescribeTopic(config.topic))
        if principal is not None:
            self._run_quota.charge(principal, config, asyncio.get_running_loop().time())
        user = "" if principal is None else principal.name
        job_id = manual_run_id(name, user, request_id or secrets.token_hex(16))
        record = schedule_record(name, config, int(schedule_clock_s(self._node_view)), job_id)
        record = with_publisher(record, user, self._node_view.cluster)
        try:
            await publish(self._router, record, self._node_view.now_ns())
        except SprawlError as error:
            # A conflict means that an earlier try has published it, with another time.
            if error.code != "idempotency_conflict":
                raise
        return {"id": job_id, "topic": config.topic}

    async def serve_pause(
        self, name: str, principal: Principal | None, *, is_paused: bool
    ) -> ScheduleStatus:
        """Durably pause or resume one of the caller's schedules."""
        _require_author(principal, schedule := self._find_local(name))
        now_s = int(schedule_clock_s(self._node_view))
        schedule = self._table.set_paused(schedule, is_paused, now_s)
        await self._wait_durable()
        return _status(schedule)

    def serve_describe(self, name: str, principal: Principal | None) -> ScheduleStatus:
        """Return a schedule that the caller may see."""
        if not _may_see(principal, schedule := self._find_local(name)):
            raise rights.forbidden(principal, f"see schedule {name!r}")
        return _status(schedule)

    async def serve_delete(self, name: str, principal: Principal | None) -> None:
        """Durably delete one of the caller's schedules."""
        _require_author(principal, self._find_local(name))
        self._table.delete(name)
        await self._wait_durable()

    async def serve_put(
        self, name: str, config: ScheduleConfig, principal: Principal | None
    ) -> tuple[ScheduleStatus, bool]:
        """Durably store a schedule that ``check_put`` has validated."""
        await self._wait_for_occurrence(name, config, principal)
        self._delivery.require_local_slot(name)
        rights.require_publish(principal, config.topic)
        _require_lasting_credential(principal, config.topic)
        if (known := self._table.by_name.get(name)) is not None:
            _require_author(principal, known)
        if known is not None and self.keeps_author(_status(known), config, principal):
            old = known.definition
            author = Principal(
                old.author, jwt_conditions=old.jwt_conditions, jwt_claims=old.jwt_claims
            )
        else:
            if principal is not None:
                check_schedule_quotas(self._table, principal, name, config)
            author = principal or rights.ANONYMOUS
        now_s, claims = int(schedule_clock_s(self._node_view)), author.jwt_claims
        if not claims and self._authenticator is not None:
            claims = self._authenticator.identifying_claims(author.name)
        schedule = self._table.put(name, config, author.name, now_s, author.jwt_conditions, claims)
        await self._wait_durable()
        return _status(schedule), known is None

    def keeps_author(
        self, old: ScheduleStatus, config: ScheduleConfig, writer: Principal | None
    ) -> bool:
        """Return True if an admin writes the schedule of an author that may still publish it."""
        if self._authenticator is None or writer is None or old.author in ("", writer.name):
            return False
        if old.is_revoked:
            return False
        author = self._authenticator.current_rights(old.author, old.jwt_conditions, old.jwt_claims)
        return rights.may_publish(author, config.topic)

    async def _wait_for_occurrence(
        self, name: str, config: ScheduleConfig, principal: Principal | None
    ) -> None:
        """Wait until ``config`` cannot repeat a stored occurrence in another partition.

        Raises Unavailable if the outcome of that occurrence's publish stays unknown.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + _OCCURRENCE_WAIT_S
        while (known := self._table.by_name.get(name)) and not known.is_resolved.is_set():
            old = known.definition.config
            if (old.topic, old.key) == (config.topic, config.key) or not old.has_same_times(config):
                return
            _require_author(principal, known)
            if (left_s := deadline_s - loop.time()) <= 0:
                raise Unavailable(
                    f"cannot change the topic or key of schedule {name!r} while it is unknown whether "
                    f"{old.topic!r} has stored its due occurrence; retry, or delete the schedule",
                    retry_after_s=1,
                )
            await background.wait_for_event(known.is_resolved, left_s)

    async def serve_list(
        self, request: ListSchedules, principal: Principal | None
    ) -> list[ScheduleStatus]:
        """Return the first matching schedules that the caller may see."""
        slots = frozenset(request.slots)
        if not slots <= self._delivery.table.slots:
            raise not_leader_error()
        names = (
            name
            for name, one in self._table.by_name.items()
            if one.slot in slots
            and name > request.after
            and name.startswith(request.prefix)
            and request.topic in ("", one.definition.config.topic)
            and request.author in ("", one.definition.author_name)
            and _may_list(principal, one)
        )
        found = [_status(self._table.by_name[name]) for name in nsmallest(request.limit, names)]
        if any(one.is_revoked for one in found):
            # The caller may create a user with that name, so a failover must not undo the mark.
            await self._wait_durable()
        return [
            replace(one, config=replace(one.config, value=b"", key=None, headers={}))
            for one in found
        ]

    def _find_local(self, name: str) -> Schedule:
        self._delivery.require_local_slot(name)
        if (schedule := self._table.by_name.get(name)) is None:
            raise NotFound(f"schedule {name[:64]!r} does not exist", code="schedule_not_found")
        return schedule

    def _check_topic(self, config: ScheduleConfig) -> None:
        """Raise an error if the topic would reject the message, or could store it twice."""
        name = config.topic
        self._engine.reject_history_topic(name, "/topic")
        if (topic := self._engine.topics.get(name)) is None:
            if not self._node_view.auto_create_topics:
                detail = f"topic {name} does not exist and -autoCreateTopics is off; create it"
                raise NotFound(detail, code="topic_not_found")
            return
        window_s, bytes_max = (
            topic["config"][one] for one in ("dedup_window_s", "max_message_bytes")
        )
        assert isinstance(window_s, int)
        assert isinstance(bytes_max, int)
        if window_s < SCHEDULE_DEDUP_WINDOW_S_MIN:
            raise Conflict(
                f"topic {name} has dedup_window_s {window_s}, so a failover could publish an "
                f"occurrence twice; raise it to at least {SCHEDULE_DEDUP_WINDOW_S_MIN}",
                location="/topic",
            )
        if len(config.value) > bytes_max:
            size = len(config.value)
            raise TooLarge(f"the payload has {size} bytes, but topic {name} allows {bytes_max}")
        if config.key is None and topic["config"].get("compaction"):
            detail = f"topic {name} is compacted, so the schedule needs a key"
            raise InvalidRequest(detail, code="missing_member", location="/key")


def check_sizes(payload_bytes: int, key_bytes: int = 0) -> None:
    """Raise TooLarge if a schedule's payload or key exceeds its limit."""
    for what, size, limit in (
        ("payload", payload_bytes, SCHEDULE_PAYLOAD_BYTES_MAX),
        ("key", key_bytes, KEY_BYTES_MAX),
    ):
        if size > limit:
            raise TooLarge(f"the schedule's {what} has {size} bytes, but the limit is {limit}")


def _check_message(name: str, config: ScheduleConfig) -> None:
    """Apply the limits of an HTTP publish, which the broker's own records bypass."""
    check_sizes(len(config.value), len((config.key or "").encode()))
    for header in config.headers.keys() & {"", NAME_HEADER, TIME_HEADER}:
        detail = f"header name {header!r} is reserved"
        raise InvalidRequest(detail, code="invalid_member", location="/headers")
    headers_of(message_headers(name, config.headers, 0), None, None, None)


def _status(schedule: Schedule) -> ScheduleStatus:
    definition = schedule.definition
    return ScheduleStatus(
        definition.name,
        definition.config,
        schedule.progress,
        schedule.error,
        definition.author_name,
        definition.is_revoked,
        definition.is_paused,
        blake2b(definition.secret, digest_size=8).hexdigest(),
        definition.jwt_conditions,
        definition.jwt_claims,
    )


def _require_lasting_credential(principal: Principal | None, topic: str) -> None:
    """Raise NotAllowed if a schedule would outlive a JWT that may only publish."""
    if principal is None or not principal.name.startswith(JWT_PREFIX):
        return
    if not rights.may_manage(principal, topic):
        action = f"schedule messages for {topic!r} with a JWT that lacks the manage right"
        raise rights.forbidden(principal, action)


def _is_author(principal: Principal | None, schedule: Schedule) -> bool:
    """Return True for an admin or the schedule's author. A ticket has its issuer's name only."""
    if principal is None or principal.admin:
        return True
    return principal.name == schedule.definition.author_name and rights.may_publish_any(principal)


def _may_see(principal: Principal | None, schedule: Schedule) -> bool:
    topic = schedule.definition.config.topic
    return _is_author(principal, schedule) or rights.may_read(principal, topic)


def _may_list(principal: Principal | None, schedule: Schedule) -> bool:
    topic = schedule.definition.config.topic
    is_monitored = rights.may_monitor(principal) and rights.may_describe(principal, topic)
    return is_monitored or _may_see(principal, schedule)


def _require_author(principal: Principal | None, schedule: Schedule) -> None:
    if not _is_author(principal, schedule):
        raise _not_author_error(principal, schedule.definition.name)


def _not_author_error(principal: Principal | None, name: str) -> NotAllowed:
    return rights.forbidden(principal, f"change schedule {name!r}, which is not its own")
