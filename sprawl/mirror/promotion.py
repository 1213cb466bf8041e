"""Finish the copy of topics that are no longer in use in the source."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Final

from sprawl.errors import InvalidRequest
from sprawl.mirror.acl_sync import AclDifferences, compare_acls
from sprawl.mirror.copier import Copier, check_clock
from sprawl.mirror.expiry import describe_expired, find_expired, find_lagging_groups
from sprawl.mirror.groups import Group, check_visibility
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.snapshot import Snapshot, reject_if
from sprawl.mirror.target import Target
from sprawl.mirror.topic_plan import plan_topics
from sprawl.util.concurrency import map_concurrently

_POLL_S: Final = 0.5
_reject_if: Final = partial(reject_if, "nothing was promoted")


@dataclass(kw_only=True)
class FinalCopy:
    """The last copy of the topics ``names``, which ``selection`` selects.

    ``open_listener`` blocks while it finds the target's Kafka listener. ``has_acls`` is None if only
    the source's denials are required. With ``skips_expired``, a group may lose unread records that
    exceed the retention.
    """

    source: KafkaCluster
    target: Target
    names: list[str]
    selection: Selection
    log: Callable[[str], None]
    open_listener: Callable[[], KafkaCluster]
    has_acls: bool | None
    skips_expired: bool

    async def run(self, quiet_s: float) -> None:
        """Copy the remaining records and group offsets. Raise Conflict if anything is left behind.

        A copier may run at the same time, because an import is conditional on the end offset.
        """
        await check_clock(self.target)
        copier = Copier(self.source, self.target, self.selection, self.log)
        # A group that was copied earlier must be found, even if no broker lists it.
        known_groups = await self.target.list_groups(set(self.names))
        first = await Snapshot.take(self.source, self.names, self.selection, known_groups)
        _reject_if(first.obstacles)
        for warning in filter(None, (*first.warnings, await check_visibility(self.source))):
            copier.problems.warn(warning)
        await self._copy_records(copier, first.ends, quiet_s)
        await copier.groups.copy(first.groups, copier.topics.copied_topics)
        _reject_if(
            [f"{subject} cannot be copied" for subject in copier.problems.errors]
            + [f"the target lacks a group's offset in {one}" for one in copier.groups.clamped]
        )
        if not self.skips_expired:
            await self._check_expiry(first.groups, copier.problems.warn)
        if self.has_acls is not False:
            await self._check_acls(copier.problems.warn)

        known_groups |= {one.name for one in first.groups}
        last = await Snapshot.take(self.source, self.names, self.selection, known_groups)
        _reject_if(last.obstacles + last.changes_since(first))
        stored = await self._read_end_offsets()
        _reject_if(
            [
                f"{at} was truncated in the source"
                for at, end in first.ends.items()
                if stored[at] > end
            ]
        )

    async def _copy_records(
        self, copier: Copier, ends: dict[Partition, int], quiet_s: float
    ) -> None:
        async with asyncio.TaskGroup() as tasks:
            pipeline = tasks.create_task(copier.pipeline.run())
            await asyncio.sleep(quiet_s)
            while True:
                await copier.topics.sync()
                _reject_if([f"{subject} cannot be copied" for subject in copier.problems.errors])
                if not copier.topics.copied_topics.keys() >= set(self.names):
                    _reject_if(["another command has promoted or deleted one of the topics"])
                stored = await self._read_end_offsets()
                has_reached = all(stored.get(at, -1) >= end for at, end in ends.items())
                # A transfer stops without an error when a running copier imports the same records.
                if has_reached and all(one.is_verified for one in copier.topics.partitions):
                    break
                await asyncio.sleep(_POLL_S)
            pipeline.cancel()

    async def _check_expiry(self, groups: list[Group], warn: Callable[[str], None]) -> None:
        """Raise Conflict if a group would miss records that it can still read in the source."""
        topics = await self.source.list_topics(self.selection)
        plans = await plan_topics(self.source, self.target, topics)
        expired = await find_expired(self.source, plans, await self.source.list_offsets(topics))
        for plan in plans:
            for warning in describe_expired(plan, expired):
                warn(f"topic {plan.topic.name}: {warning}")
        _reject_if(
            [
                f"group {name}: {reason}; let it catch up, or accept the loss with --skip-expired"
                for name, reason in (
                    await find_lagging_groups(self.source, groups, expired)
                ).items()
            ]
        )

    async def _check_acls(self, warn: Callable[[str], None]) -> None:
        """Raise Conflict if the target lacks a required ACL of the topics or their users."""
        try:
            listener = await asyncio.to_thread(self.open_listener)
        except InvalidRequest as error:
            if self.has_acls:
                raise
            differences = AclDifferences(warnings=[f"ACLs are not compared: {error.detail}"])
        else:
            with closing(listener):
                differences = await compare_acls(
                    self.source, listener, set(self.names), is_strict=bool(self.has_acls)
                )
        for warning in differences.warnings:
            warn(warning)
        remedy = "copy the ACLs with mirror run --acls, or promote with --no-acls"
        _reject_if([remedy, *differences.errors] if differences.errors else [])

    async def _read_end_offsets(self) -> dict[Partition, int]:
        return {
            Partition(topic.name, one.partition): one.high_offset
            for topic in await map_concurrently(self.target.find_topic, self.names)
            if topic
            for one in topic.partitions
        }
