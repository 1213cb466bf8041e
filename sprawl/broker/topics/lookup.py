"""Look up and list topics.

Topics are listed in creation order, which is the same on every node and across restarts. A page
token is therefore valid on any node.
"""

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from binascii import Error as Base64Error
from collections.abc import Collection, Iterator
from itertools import islice, starmap
from struct import Struct
from typing import Final

from sprawl._native import Engine, slot_of, topic_id_parse
from sprawl.broker.operations.requests.topics import (
    PartitionDescription,
    TopicDescription,
    TopicList,
)
from sprawl.broker.topics.names import check_topic_name, literal_prefix
from sprawl.cluster.view import ClusterView
from sprawl.common.engine_types import PartitionInfo, TopicEntry, TopicInfo, TopicSummary
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.errors import InvalidRequest, NotFound
from sprawl.limits import TOPIC_NAMES_LISTED_MAX, TOPICS_PAGE_DEFAULT, TOPICS_PAGE_MAX
from sprawl.metrics.registry import gauge
from sprawl.security import rights
from sprawl.security.principal import Principal

_PAGE_TOKEN_FORMAT: Final = Struct("<qQ")
_PAGES_SCANNED_MAX: Final = 20


def reject_deleted_queue(engine: Engine, name: str) -> None:
    """Raise NotFound if creating a topic automatically would take the name of a deleted SQS queue."""
    if engine.topics.get(name) is None and engine.topics.deleted_with(name, "sqs_queue"):
        detail = f"topic {name} was an SQS queue that is deleted; create the queue or a topic first"
        raise NotFound(detail, code="topic_not_found")


def find_topic(engine: Engine, name: str) -> TopicInfo:
    """Return a topic. Raises NotFound, or InvalidRequest if the name is malformed."""
    found = engine.topics.get(check_topic_name(name))
    if found is None:
        raise NotFound(f"topic {name!r} does not exist", code="topic_not_found")
    return found


def describe_topic(topic: TopicInfo, cluster: ClusterView) -> TopicDescription:
    """Return a topic with its local offsets and the replicas of its partitions."""
    slots = cluster.slots([one["slot"] for one in topic["partitions"]])
    partitions = [
        PartitionDescription(
            one["partition"],
            slot.leader,
            slot.replicas,
            one["low_offset"],
            one["high_offset"],
            is_empty=one["oldest_ns"] is None,
            last_stable_offset=_open_transaction_offset(one),
        )
        for one, slot in zip(topic["partitions"], slots, strict=True)
    ]
    config = {**topic["config"], "replicas": min(len(slot.replicas) for slot in slots)}
    return TopicDescription(topic["topic_id"], topic["created_ns"], config, partitions)


def _open_transaction_offset(partition: PartitionInfo) -> int | None:
    offset = partition.get("last_stable_offset", partition["high_offset"])
    return offset if offset < partition["high_offset"] else None


def list_topics(engine: Engine, page_token: str) -> TopicList:
    """Return the largest page of topics after ``page_token``, without their statistics."""
    entries, after = engine.topics.entries(_decode_token(page_token), TOPICS_PAGE_MAX)
    token = None if after is None else _encode_token(after)
    return TopicList(list(starmap(TopicEntry, entries)), token)


def list_granted_topics(engine: Engine, principal: Principal | None) -> list[TopicEntry] | None:
    """Return the topics under the caller's ``visible_prefixes``, or None if they may be many."""
    if "" in (prefixes := visible_prefixes(principal, "")):
        return None
    page, after = engine.topics.page(prefixes, None, TOPICS_PAGE_MAX)
    if after is not None:
        return None
    names = (one["name"] for one in page if not is_redrive_topic(one["name"]))
    return [TopicEntry(*entry) for name in names if (entry := engine.topics.entry(name))]


def topics_page(
    engine: Engine,
    prefix: str,
    limit: int,
    page_token: str,
    *,
    deleted: bool = False,
    search: str = "",
    principal: Principal | None = None,
) -> tuple[list[TopicSummary], str | None]:
    """Return up to ``limit`` topics after ``page_token`` (empty at first), and the next token.

    ``principal`` only narrows the scan. The caller must still check its rights.
    """
    page, after = engine.topics.page(
        visible_prefixes(principal, prefix),
        _decode_token(page_token),
        limit,
        deleted=deleted,
        search=search,
    )
    if not prefix.startswith("~"):
        page = [topic for topic in page if not is_redrive_topic(topic["name"])]
    return page, None if after is None else _encode_token(after)


def visible_topics_page(
    engine: Engine,
    principal: Principal | None,
    prefix: str,
    limit: int,
    page_token: str,
    *,
    deleted: bool = False,
    search: str = "",
) -> tuple[list[TopicSummary], str | None]:
    """Like ``topics_page``, but omit the topics that the caller may not see.

    The scan is bounded, so a page can be short or empty even though another follows.
    """
    if rights.is_admin(principal):
        return topics_page(engine, prefix, limit, page_token, deleted=deleted, search=search)
    found: list[TopicSummary] = []
    for _ in range(_PAGES_SCANNED_MAX):
        page, token = topics_page(
            engine,
            prefix,
            TOPICS_PAGE_MAX,
            page_token,
            deleted=deleted,
            search=search,
            principal=principal,
        )
        found += (topic for topic in page if rights.may_describe(principal, topic["name"]))
        if len(found) > limit:
            last = found[limit - 1]
            topic_id = topic_id_parse(last["topic_id"])
            assert topic_id is not None, "the engine formats valid ids"
            return found[:limit], _encode_token((last["created_ns"], topic_id))
        if token is None:
            break
        page_token = token
    return found, token


def visible_prefixes(principal: Principal | None, prefix: str) -> tuple[str, ...]:
    """Narrow ``prefix`` to the prefixes under which the caller's rights may cover a topic."""
    if principal is None or principal.admin:
        return (prefix,)
    granted = set(map(literal_prefix, principal.topic_patterns))
    granted.update(*(one.topic_prefixes for one in principal.acls))
    if prefix.startswith(tuple(granted)):
        return (prefix,)
    return tuple(one for one in granted if one.startswith(prefix))


def all_topics(engine: Engine, prefix: str | tuple[str, ...] = "") -> Iterator[TopicSummary]:
    """Yield every topic whose name starts with ``prefix``, fetching one page at a time."""
    after: tuple[int, int] | None = None
    while True:
        page, after = engine.topics.page(prefix, after, TOPICS_PAGE_MAX)
        yield from page
        if after is None:
            return


def listed_topics(engine: Engine) -> tuple[int, list[str]]:
    """Return the number of topics and up to ``TOPIC_NAMES_LISTED_MAX`` of their names."""
    names = [topic["name"] for topic in islice(all_topics(engine), TOPIC_NAMES_LISTED_MAX)]
    public = [name for name in names if not is_redrive_topic(name)]
    return gauge(engine.stats(), "topics") - (len(names) - len(public)), public


def _encode_token(after: tuple[int, int]) -> str:
    raw = _PAGE_TOKEN_FORMAT.pack(*after)
    return urlsafe_b64encode(raw).rstrip(b"=").decode("ascii")


def _decode_token(token: str) -> tuple[int, int] | None:
    if not token:
        return None
    try:
        raw = urlsafe_b64decode(token + "=" * (-len(token) % 4))
    except (Base64Error, ValueError) as error:
        raise _bad_token() from error
    if len(raw) != _PAGE_TOKEN_FORMAT.size:
        raise _bad_token()
    created_ns, topic_id = _PAGE_TOKEN_FORMAT.unpack(raw)
    return created_ns, topic_id


def _bad_token() -> InvalidRequest:
    return InvalidRequest(
        "invalid page_token; use next_page_token from the previous page", code="invalid_parameter"
    )


async def topics_in_slots(engine: Engine, slots: Collection[int]) -> list[str]:
    """Return the sorted topic names, yielding to the event loop after each page."""
    names: list[str] = []
    after = None
    while slots:
        topics, after = engine.topics.page("", after, TOPICS_PAGE_DEFAULT)
        names += [
            topic["name"]
            for topic in topics
            if any(slot_of(topic["name"], at) in slots for at in range(topic["partitions"]))
        ]
        if after is None:
            break
        await asyncio.sleep(0)
    return sorted(names)
