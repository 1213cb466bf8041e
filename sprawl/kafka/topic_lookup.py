"""Find the topics that a Kafka client asks about, within its rights.

The local copy of a topic's record is used while it is current. Otherwise a leader is asked.
"""

import asyncio
from collections.abc import Iterable
from typing import Final, NamedTuple
from uuid import UUID

from sprawl.broker.operations.requests.topics import DescribeTopic, ListTopics
from sprawl.broker.pacing import paced
from sprawl.broker.topics.lookup import list_granted_topics, list_topics
from sprawl.broker.topics.names import check_topic_name
from sprawl.common.engine_types import TopicEntry
from sprawl.errors import NotFound, SprawlError
from sprawl.kafka.api import Call
from sprawl.kafka.errors import ErrorCode, error_code
from sprawl.kafka.internal_topics import INTERNAL_TOPICS
from sprawl.kafka.replication_factor import requested_factor
from sprawl.kafka.topic_client import TopicClient
from sprawl.kafka.topic_ids import topic_name_of, topic_uuid
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType

# Clients expect only these errors for a topic name, and LEADER_NOT_AVAILABLE, which they retry.
_DEFINITE_ERRORS: Final = {
    ErrorCode.invalid_topic_exception,
    ErrorCode.topic_authorization_failed,
    ErrorCode.unknown_topic_or_partition,
}


class FailedLookup(NamedTuple):
    """The error for a requested topic, with the name or UUID that the client gave."""

    error_code: ErrorCode
    name: str | None
    topic_id: UUID | None = None


Lookup = TopicEntry | FailedLookup


async def find_all(call: Call) -> list[TopicEntry]:
    """Return the topics that the caller may see."""
    node, principal, token = call.node, call.principal, ""
    if _knows_topics(call) and (granted := list_granted_topics(node.engine, principal)) is not None:
        return [one for one in granted if rights.may_describe(principal, one.name)]
    topics: list[TopicEntry] = []
    while True:
        if _knows_topics(call):
            page = list_topics(node.engine, token)
        else:
            page = await node.operations.run(ListTopics(token))
        topics += [one for one in page.topics if rights.may_describe(principal, one.name)]
        if page.next_page_token is None:
            return topics
        token = page.next_page_token
        await asyncio.sleep(0)


async def find_by_name(
    call: Call, names: Iterable[str], *, may_create: bool = False
) -> list[Lookup]:
    """Look up each distinct name. ``may_create`` creates a missing topic if a publish would."""
    results: list[Lookup] = []
    async for name in paced(dict.fromkeys(names)):
        try:
            results.append(await _find_topic(call, name, may_create=may_create))
        except SprawlError as error:
            results.append(FailedLookup(_code_of(error), name))
    return results


async def find_by_id(call: Call, uuids: Iterable[UUID]) -> list[Lookup]:
    """Look up each distinct UUID."""
    listed = [] if _knows_topics(call) else await find_all(call)
    names = {topic_uuid(topic.topic_id): topic.name async for topic in paced(listed)}
    results: list[Lookup] = []
    async for uuid in paced({one: None async for one in paced(uuids)}):
        result: Lookup = FailedLookup(ErrorCode.unknown_topic_id, None, uuid)
        try:
            if name := names.get(uuid) or topic_name_of(call.node.engine, uuid):
                topic = await _find_topic(call, name, may_create=False)
                if topic_uuid(topic.topic_id) == uuid:
                    result = topic
        except NotFound:
            pass
        except SprawlError as error:
            result = FailedLookup(_code_of(error), None, uuid)
        results.append(result)
    return results


async def _find_topic(call: Call, name: str, *, may_create: bool) -> TopicEntry:
    node = call.node
    if not rights.may_describe(call.principal, name):
        raise call.forbidden(f"describe {name[:256]!r}")
    check_topic_name(name)
    is_current = node.partitions is None or node.partitions.native.knows_topic(name)
    if is_current and (entry := node.engine.topics.entry(name)) is not None:
        return TopicEntry(*entry)
    try:
        return await _ask_leader(call, name)
    except NotFound:
        if not (may_create and _may_auto_create(call, name)):
            raise
    await TopicClient(call, name, is_authorized=True).auto_create()
    return await _ask_leader(call, name)


def _may_auto_create(call: Call, name: str) -> bool:
    """Return whether to create a missing topic. As in Kafka, ACLs that forbid it raise NotAllowed."""
    if not call.node.view.auto_create_topics or name in INTERNAL_TOPICS:
        return False
    if rights.may_auto_create(call.principal, name):
        return True
    if rights.acls_deny(call.principal, ResourceType.TOPIC, name, AclOperation.CREATE):
        raise call.forbidden(f"create {name!r}")
    return False


async def _ask_leader(call: Call, name: str) -> TopicEntry:
    topic = await call.node.operations.run(DescribeTopic(name))
    factor = requested_factor(topic.config)
    return TopicEntry(name, topic.topic_id, topic.created_ns, len(topic.partitions), factor)


def _knows_topics(call: Call) -> bool:
    partitions = call.node.partitions
    return partitions is None or partitions.native.knows_topics()


def _code_of(error: SprawlError) -> ErrorCode:
    code = error_code(error)
    return code if code in _DEFINITE_ERRORS else ErrorCode.leader_not_available
