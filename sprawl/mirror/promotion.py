"""Finish the copy of topics that are no longer in use in the source."""

import asyncio
from collections.abc import Callable
from typing import Final

from sprawl.concurrency import map_concurrently
from sprawl.errors import Conflict
from sprawl.mirror.copier import Copier, check_clock
from sprawl.mirror.expiry import describe_expired, find_expired, find_lagging_groups
from sprawl.mirror.kafka_cluster import Group, KafkaCluster
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.target import Target
from sprawl.mirror.topic_plan import plan_topics

_POLL_S: Final = 0.5
_REASONS_SHOWN_MAX: Final = 20


async def finish_copy(
    source: KafkaCluster,
    target: Target,
    names: list[str],
    quiet_s: float,
    log: Callable[[str], None],
    *,
    skips_expired: bool,
) -> None:
    """Copy the remaining records and group offsets. Raise Conflict if the source is in use.

    A copier may run at the same time, because an import is conditional on the end offset.
    With ``skips_expired``, a group may lose unread records that exceed the retention.
    """
    await check_clock(target)
    ends, groups = await _inspect_source(source, names)
    copier = Copier(source, target, Selection.of_names(names), log)
    async with asyncio.TaskGroup() as tasks:
        pipeline = tasks.create_task(copier.pipeline.run())
        await asyncio.sleep(quiet_s)
        while True:
            await copier.topics.sync()
            _reject_if([f"{subject} cannot be copied" for subject in copier.problems.errors])
            if not copier.topics.copied_topics.keys() >= set(names):
                _reject_if(["another command has promoted or deleted one of the topics"])
            if await _has_reached(target, names, ends):
                break
            await asyncio.sleep(_POLL_S)
        pipeline.cancel()
    await copier.groups.sync(groups, copier.topics.copied_topics)
    _reject_if([f"{subject} cannot be copied" for subject in copier.problems.errors])
    if not skips_expired:
        await _check_expiry(source, target, names, groups, copier.problems.warn)

    final_ends, final_groups = await _inspect_source(source, names)
    written = sorted(one for one, end in final_ends.items() if end != ends.get(one))
    _reject_if(
        [f"{one} still receives records; stop its producers" for one in written]
        + [f"group {one.name} still commits; stop it" for one in final_groups if one not in groups]
    )
    stored = await _read_end_offsets(target, names)
    _reject_if([f"{one} was truncated in the source" for one in ends if stored[one] > ends[one]])


async def _check_expiry(
    source: KafkaCluster,
    target: Target,
    names: list[str],
    groups: list[Group],
    warn: Callable[[str], None],
) -> None:
    """Raise Conflict if a group would miss records that it can still read in the source."""
    topics = await source.list_topics(Selection.of_names(names))
    plans = await plan_topics(source, target, topics)
    expired = await find_expired(source, plans, await source.list_offsets(topics))
    for plan in plans:
        for warning in describe_expired(plan, expired):
            warn(f"topic {plan.topic.name}: {warning}")
    _reject_if(
        [
            f"group {name}: {reason}; let it catch up, or accept the loss with --skip-expired"
            for name, reason in (await find_lagging_groups(source, groups, expired)).items()
        ]
    )


async def _inspect_source(
    source: KafkaCluster, names: list[str]
) -> tuple[dict[Partition, int], list[Group]]:
    """Return the end offsets and the groups. Raise Conflict for a transaction or a consumer."""
    topics = await source.list_topics(Selection.of_names(names))
    missing = set(names) - {topic.name for topic in topics if not topic.error}
    reasons = [f"the source does not list topic {name}" for name in sorted(missing)]
    written = await source.list_offsets(topics, is_stable=False)
    ends = {}
    for partition, stable in (await source.list_offsets(topics)).items():
        everything = written[partition]
        if isinstance(stable, str) or isinstance(everything, str):
            reasons.append(f"{partition}: {stable if isinstance(stable, str) else everything}")
        elif stable.stop < everything.stop:
            reasons.append(f"{partition} has an open transaction; wait until it ends or times out")
        else:
            ends[partition] = stable.stop
    _reject_if(reasons)
    groups = await source.list_groups(set(names), is_stable=True)
    active = await source.find_active_groups(groups, set(names))
    _reject_if(
        [f"cannot read the offsets of group {one.name}: {one.error}" for one in groups if one.error]
        + [
            f"group {name} has members in the source; stop them, or wait for their session timeout"
            for name in active
        ]
    )
    return ends, [group for group in groups if group.offsets]


async def _has_reached(target: Target, names: list[str], ends: dict[Partition, int]) -> bool:
    stored = await _read_end_offsets(target, names)
    return all(stored.get(partition, -1) >= end for partition, end in ends.items())


async def _read_end_offsets(target: Target, names: list[str]) -> dict[Partition, int]:
    return {
        Partition(topic.name, one.partition): one.high_offset
        for topic in await map_concurrently(target.find_topic, names)
        if topic
        for one in topic.partitions
    }


def _reject_if(reasons: list[str]) -> None:
    if reasons:
        error = Conflict("nothing was promoted")
        for reason in reasons[:_REASONS_SHOWN_MAX]:
            error.add_note(reason)
        raise error
