"""Resolve the subscriptions of group members to the topics that exist."""

import asyncio
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from sprawl._native import Engine
from sprawl.broker.pacing import paced
from sprawl.broker.topics.lookup import all_topics, visible_prefixes
from sprawl.delivery.groups.memberships import TopicMetadata
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.members import check_topics_count
from sprawl.kafka.rejection import Rejected
from sprawl.kafka.topic_regex import InvalidRegex, TopicRegex
from sprawl.limits import GROUP_REGEX_SCANS_MAX, SUBSCRIPTION_TOPICS_MAX
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType
from sprawl.security.principal import Principal

# How long a result is reused: at least this time, and a multiple of the time that its scan took.
_REUSE_S_MIN: Final = 1.0
_REUSE_FACTOR: Final = 50
_CACHED_ITEMS_MAX: Final = 50_000
# The cost of a cache entry, as a number of topic names.
_ENTRY_ITEMS: Final = 20


def may_subscribe(principal: Principal | None, topic: str) -> bool:
    """Return True if a member may be assigned a topic. As in Kafka, a Describe ACL is enough."""
    verdict = rights.check_acls(principal, ResourceType.TOPIC, topic, AclOperation.DESCRIBE)
    return rights.may_read(principal, topic) if verdict is None else verdict


def look_up_topics(
    engine: Engine, names: Iterable[str], previous: Mapping[str, TopicMetadata]
) -> dict[str, TopicMetadata]:
    """Return the id and partition count of each of the topics that exists."""
    found = {}
    for name in names:
        if (topic := engine.topic_id_and_partitions(name)) is not None:
            found[name] = TopicMetadata(*topic)
        elif name in previous and not engine.has_all_metadata:
            # A node that is catching up cannot tell a deleted topic from one that it lacks.
            found[name] = previous[name]
    return found


class _Result(NamedTuple):
    topics: frozenset[str]
    expires_s: float
    error: str | None = None
    """Set if the scan exceeded the work limit."""


class RegexResolver:
    """Finds the topics that match a regular expression, and caches them for each credential.

    Few scans run at a time, so that their time slices do not add up to a stall of the event loop.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self._cache: Final[dict[tuple[str, str], _Result]] = {}
        self._cached_items = 0
        self._scans: Final = asyncio.Semaphore(GROUP_REGEX_SCANS_MAX)

    async def resolve(self, regex: str, principal: Principal | None) -> frozenset[str]:
        """Return the matching topics that the caller may read. Raises Rejected.

        A job history matches only an expression that contains the word ``history``.
        """
        key = regex, "" if principal is None else principal.name
        result = self._cache.get(key)
        # A member uses an expired result instead of waiting, so that its session does not time out.
        if result is None or (result.expires_s <= time.monotonic() and not self._scans.locked()):
            async with self._scans:
                result = await self._refresh(key, principal)
        if result.error is not None:
            raise _invalid(regex, result.error)
        check_topics_count(result.topics)
        return result.topics

    async def _refresh(self, key: tuple[str, str], principal: Principal | None) -> _Result:
        # Without this, each waiting request would compile in the same event loop iteration.
        await asyncio.sleep(0)
        result, started_s = self._cache.get(key), time.monotonic()
        if result is not None and result.expires_s > started_s:
            return result
        scan = self._scan(_compile(key[0]), principal, selects_histories="history" in key[0])
        topics, error = frozenset[str](), None
        try:
            topics = frozenset([name async for name in paced(scan) if name is not None])
        except InvalidRegex as exceeded:
            error = str(exceeded)
        reuse_s = max(_REUSE_S_MIN, _REUSE_FACTOR * (time.monotonic() - started_s))
        self._store(key, result := _Result(topics, started_s + reuse_s, error))
        return result

    def _scan(
        self, regex: TopicRegex, principal: Principal | None, *, selects_histories: bool
    ) -> Iterator[str | None]:
        """Yield the matches, up to one more than the limit, and None after each unit of work."""
        count = 0
        for topic in all_topics(self._engine, visible_prefixes(principal, regex.prefix)):
            name = topic["name"]
            is_hidden = is_redrive_topic(name) or (
                not selects_histories and self._engine.is_history_topic(name)
            )
            is_visible = not is_hidden and may_subscribe(principal, name)
            is_match = is_visible and (yield from regex.match(name))
            yield name if is_match else None
            if (count := count + is_match) > SUBSCRIPTION_TOPICS_MAX:
                return

    def _store(self, key: tuple[str, str], result: _Result) -> None:
        self._evict(key)
        self._cache[key] = result
        self._cached_items += _ENTRY_ITEMS + len(result.topics)
        while self._cached_items > _CACHED_ITEMS_MAX:
            self._evict(next(iter(self._cache)))

    def _evict(self, key: tuple[str, str]) -> None:
        if (result := self._cache.pop(key, None)) is not None:
            self._cached_items -= _ENTRY_ITEMS + len(result.topics)


def _compile(regex: str) -> TopicRegex:
    try:
        return TopicRegex(regex)
    except InvalidRegex as error:
        raise _invalid(regex, str(error)) from None


def _invalid(regex: str, cause: str) -> Rejected:
    reason = f"the regular expression {regex[:256]!r} is invalid: {cause}"
    return Rejected(ErrorCode.invalid_regular_expression, reason)
