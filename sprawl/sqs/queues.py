"""The actions that create, find, configure, purge and delete queues.

A queue is a topic and a subscription of the same name. The subscription is created last and deleted
first, so a queue exists exactly while its subscription does.

The topic has the setting ``sqs_queue``, so a retry can tell the remains of an interrupted request
from another application's topic.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Annotated, Any, Final

from msgspec import Meta, field

from sprawl.broker.operations.requests import subscriptions, topics
from sprawl.broker.operations.requests.sqs_queues import CreateQueueTopic
from sprawl.broker.subscriptions.listing import subscriptions_page
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.errors import Conflict, NotFound, PreconditionFailed, Unavailable
from sprawl.limits import SQS_TAGS_MAX, SUBSCRIPTION_LEASES_MAX, SUBSCRIPTIONS_PAGE_MAX
from sprawl.security import rights
from sprawl.security.acls import AclOperation
from sprawl.sqs import attributes, redrive_policies
from sprawl.sqs.call import (
    Call,
    Fields,
    Queue,
    Result,
    SqsError,
    invalid,
    is_fifo,
    is_queue_name,
    name_in_url,
    no_queue,
    strip_arn_prefixes,
)
from sprawl.system.clock import SECOND_NS

_PAGE_MAX: Final = 1_000
_TAG_KEY_LENGTH_MAX: Final = 128
_TAG_VALUE_LENGTH_MAX: Final = 256
_CONCURRENT_CHANGES_MAX: Final = 10


class OfQueue(Fields):
    """A request that names a queue by its URL."""

    queue_url: str

    @property
    def name(self) -> str:
        """The name of the queue."""
        return name_in_url(self.queue_url)


class CreateQueue(Fields):
    """The request of CreateQueue and of GetQueueUrl."""

    queue_name: str
    attributes: dict[str, str] = {}  # noqa: RUF012 # msgspec copies it
    tags: dict[str, str] = field(default_factory=dict, name="tags")


class ListQueues(Fields):
    """The request of ListQueues and, with ``queue_url``, of ListDeadLetterSourceQueues."""

    queue_url: str = ""
    queue_name_prefix: str = ""
    next_token: str = ""
    max_results: Annotated[int, Meta(ge=1, le=_PAGE_MAX)] | None = None


class GetQueueAttributes(OfQueue):
    """The request of GetQueueAttributes."""

    attribute_names: list[str] = []  # noqa: RUF012 # msgspec copies it


class SetQueueAttributes(OfQueue):
    """The request of SetQueueAttributes."""

    attributes: dict[str, str]


class TagQueue(OfQueue):
    """The request of TagQueue."""

    tags: dict[str, str]


class UntagQueue(OfQueue):
    """The request of UntagQueue."""

    tag_keys: list[str]


def _check_tags(tags: Mapping[str, str]) -> None:
    if len(tags) > SQS_TAGS_MAX:
        raise invalid(f"the queue would have {len(tags)} tags, but the limit is {SQS_TAGS_MAX}")
    for key, value in tags.items():
        if not 0 < len(key) <= _TAG_KEY_LENGTH_MAX or len(value) > _TAG_VALUE_LENGTH_MAX:
            raise invalid(
                f"tag {key[:100]!r} needs a key of 1 to {_TAG_KEY_LENGTH_MAX} characters, and a "
                f"value of at most {_TAG_VALUE_LENGTH_MAX}"
            )


async def _check_dead_letter_queue(call: Call, name: str, wanted: Mapping[str, str]) -> None:
    if (policy := redrive_policies.parse_redrive_policy(wanted.get("RedrivePolicy", ""))) is None:
        return
    if policy.target == name or is_fifo(policy.target) != is_fifo(name):
        raise invalid("the dead-letter queue must be another queue of the same type")
    rights.require_publish(call.caller.principal, policy.target)
    if (target := await call.find_queue(policy.target)) is None:
        raise invalid(f"the dead-letter queue {policy.target[:100]!r} does not exist")
    if (sources := redrive_policies.read_allow_policy(target.config)) and not sources.allows(name):
        raise invalid(f"the RedriveAllowPolicy of queue {target.name} does not allow queue {name}")


def _contended(name: str) -> Unavailable:
    return Unavailable(f"other requests keep changing queue {name}", retry_after_s=1)


async def _create(call: Call, name: str, wanted: dict[str, str], tags: dict[str, str]) -> None:
    await _check_dead_letter_queue(call, name, wanted)
    is_new = await call.run(CreateQueueTopic(name, attributes.retention_s(wanted)))
    fields = {
        "topics": [name],
        # The topic of an interrupted deletion still has the messages of the deleted queue.
        "from": "earliest" if is_new else "latest",
        "order": "key" if is_fifo(name) else "none",
        "fair": not is_fifo(name),
        "max_attempts": 0,
        "max_in_flight": SUBSCRIPTION_LEASES_MAX,
        "sqs": {"attributes": {}, "tags": tags},
    }
    attributes.apply(fields, name, wanted)
    await call.run(subscriptions.PutSubscription(name, fields))


async def create_queue(call: Call, request: CreateQueue) -> Result:
    """Create a queue, or find the one that has the given attributes."""
    name = request.queue_name
    if not is_queue_name(name):
        raise invalid(
            f"queue name {name[:100]!r} must have 1 to 80 letters, digits, - and _, and .fifo as "
            "the suffix of a FIFO queue"
        )
    wanted = attributes.validate(call, name, request.attributes)
    _check_tags(request.tags)
    for _ in range(_CONCURRENT_CHANGES_MAX):
        if (queue := await call.find_queue(name)) is not None:
            current = attributes.describe(call, queue)
            for attribute, value in wanted.items():
                if strip_arn_prefixes(value) != strip_arn_prefixes(current.get(attribute, "")):
                    message = f"queue {name} already exists with another {attribute}"
                    raise SqsError("QueueNameExists", message)
            return {"QueueUrl": call.url(name)}
        if is_fifo(name) and "FifoQueue" not in request.attributes:
            raise invalid("a queue whose name ends with .fifo needs the attribute FifoQueue")
        try:
            await _create(call, name, wanted, request.tags)
        except (Conflict, PreconditionFailed) as error:
            # Any other conflict means that a concurrent request has created a part of the queue.
            if error.code == "topic_conflict":
                raise SqsError("QueueNameExists", error.detail) from None
        else:
            return {"QueueUrl": call.url(name)}
    raise _contended(name)


async def get_queue_url(call: Call, request: CreateQueue) -> Result:
    """Return the URL of a queue."""
    return {"QueueUrl": call.url((await call.queue(request.queue_name)).name)}


async def delete_queue(call: Call, request: OfQueue) -> Result:
    """Delete a queue, or what an interrupted request has left of it."""
    name = request.name
    if (found := await call.describe(name)) is None:
        raise no_queue(name)
    if found.topic_id is not None:
        rights.require_topic_change(call.caller.principal, name, AclOperation.DELETE)
    if found.config is not None:
        with suppress(NotFound):
            await call.run(subscriptions.DeleteSubscription(name))
    if found.topic_id is not None:
        with suppress(NotFound):
            await call.run(topics.DeleteTopic(name, found.topic_id))
    return {}


async def purge_queue(call: Call, request: OfQueue) -> Result:
    """Skip all messages, including leased and delayed ones. Retention then removes them."""
    queue = await call.queue(request.name)
    await call.run(subscriptions.SeekSubscription(queue.name, "latest"))
    return {}


async def visible_queues(
    call: Call, prefix: str = "", after: str = ""
) -> AsyncIterator[SubscriptionInfo]:
    """Yield the queues that the caller may see, in name order."""
    token: str | None = after
    while token is not None:
        page, token = await subscriptions_page(
            call.broker.delivery,
            # A producer may see a queue, although it may not see its subscription.
            None,
            prefix=prefix,
            topic=None,
            limit=SUBSCRIPTIONS_PAGE_MAX,
            token=token,
        )
        for one in page:
            if one.config.sqs is not None and rights.may_describe(call.caller.principal, one.name):
                yield one


def has_dead_letter_queue(source: SubscriptionInfo, name: str) -> bool:
    """Return whether the redrive policy of ``source`` names a queue."""
    return source.config.max_attempts > 0 and source.config.dead_letter == name


async def _list(
    call: Call, request: ListQueues, member: str, matches: Callable[[SubscriptionInfo], bool]
) -> Result:
    names: list[str] = []
    page: Result = {}
    async for one in visible_queues(call, request.queue_name_prefix, request.next_token):
        if not matches(one):
            continue
        if len(names) == (request.max_results or _PAGE_MAX):
            page |= {"NextToken": names[-1]} if request.max_results else {}
            break
        names.append(one.name)
    return page | {member: [call.url(name) for name in names]}


async def list_queues(call: Call, request: ListQueues) -> Result:
    """Return one page of queue URLs. SQS omits an empty list."""
    page = await _list(call, request, "QueueUrls", lambda _: True)
    return page if page["QueueUrls"] else {}


async def list_dead_letter_source_queues(call: Call, request: ListQueues) -> Result:
    """Return one page of the queues whose redrive policy names a queue."""
    name = (await call.queue(name_in_url(request.queue_url))).name
    return await _list(call, request, "queueUrls", lambda one: has_dead_letter_queue(one, name))


async def get_queue_attributes(call: Call, request: GetQueueAttributes) -> Result:
    """Return the requested attributes that a queue has."""
    attributes.check_names(request.attribute_names)
    names = set(request.attribute_names)
    with_counts = not names.isdisjoint(("All", *attributes.COUNTS))
    values = attributes.describe(call, await call.queue(request.name, with_counts=with_counts))
    selected = {name: value for name, value in values.items() if name in names or "All" in names}
    return {"Attributes": selected} if selected else {}


async def _edit(call: Call, queue: Queue, change: Callable[[dict[str, Any]], None]) -> None:
    """Apply ``change`` to the JSON settings of a queue, without undoing a concurrent edit."""
    for _ in range(_CONCURRENT_CHANGES_MAX):
        base = queue.config.document()
        change(fields := deepcopy(base))
        if not (changes := {name: fields[name] for name in fields if fields[name] != base[name]}):
            return
        try:
            await call.run(subscriptions.PatchSubscription(queue.name, changes, base, fields))
        except Conflict:
            queue = await call.queue(queue.name)
            if queue.config.document() == base:
                raise
        else:
            return
    raise _contended(queue.name)


async def set_queue_attributes(call: Call, request: SetQueueAttributes) -> Result:
    """Change the attributes of a queue. A request that changes nothing needs no further right."""
    queue = await call.queue(request.name)
    current, wanted = (
        attributes.describe(call, queue),
        attributes.validate(call, queue.name, request.attributes),
    )
    if not (changed := {k: v for k, v in wanted.items() if v != current.get(k, "")}):
        return {}
    await _check_dead_letter_queue(call, queue.name, changed)
    if "MessageRetentionPeriod" in changed:
        config = {"retention": {"age_s": attributes.retention_s(changed)}}
        await call.run(topics.PutTopic(queue.name, config, "update"))
    changed["LastModifiedTimestamp"] = str(call.broker.view.now_ns() // SECOND_NS)
    await _edit(call, queue, lambda fields: attributes.apply(fields, queue.name, changed))
    return {}


async def tag_queue(call: Call, request: TagQueue) -> Result:
    """Add or replace tags."""

    def add(fields: dict[str, Any]) -> None:
        fields["sqs"]["tags"] |= request.tags
        _check_tags(fields["sqs"]["tags"])

    if not request.tags:
        raise SqsError("MissingRequiredParameterException", "the parameter Tags is required")
    await _edit(call, await call.queue(request.name), add)
    return {}


async def untag_queue(call: Call, request: UntagQueue) -> Result:
    """Remove tags."""

    def remove(fields: dict[str, Any]) -> None:
        for key in request.tag_keys:
            fields["sqs"]["tags"].pop(key, None)

    if not request.tag_keys:
        raise invalid("TagKeys must have at least one key")
    await _edit(call, await call.queue(request.name), remove)
    return {}


async def list_queue_tags(call: Call, request: OfQueue) -> Result:
    """Return the tags of a queue."""
    stored = (await call.queue(request.name)).config.sqs
    return {"Tags": dict(stored.tags)} if stored is not None and stored.tags else {}
