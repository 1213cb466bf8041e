"""Run a mirror: the record pipeline, and the periodic copies of everything else."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from email.utils import parsedate_to_datetime
from typing import Final

from sprawl.errors import InvalidRequest, SprawlError
from sprawl.limits import MIB
from sprawl.mirror.acl_sync import AclSync
from sprawl.mirror.group_sync import GroupSync
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.pipeline import Pipeline
from sprawl.mirror.problems import Problems
from sprawl.mirror.selection import Selection
from sprawl.mirror.target import Target
from sprawl.mirror.topic_sync import TopicSync

_CODECS: Final = {"none": 0, "lz4": 3, "zstd": 4}
# Configs and ACLs change rarely, and comparing configs costs a request per topic.
_SLOW_INTERVALS: Final = 6
_CLOCK_SKEW_S_MAX: Final = 3600


class Copier:
    """Copies the selected topics. It stores nothing, and resumes at the target's end offsets."""

    def __init__(
        self,
        source: KafkaCluster,
        target: Target,
        selection: Selection,
        log: Callable[[str], None],
        *,
        interval_s: float = 5,
        compression: str = "lz4",
        skips_expired: bool = False,
    ) -> None:
        self._source, self._target, self._interval_s = source, target, interval_s
        self.problems: Final = Problems(log)
        self.pipeline: Final = Pipeline(source, target, _CODECS[compression])
        self.groups: Final = GroupSync(target, self.problems)
        self.topics: Final = TopicSync(
            source=source,
            target=target,
            pipeline=self.pipeline,
            selection=selection,
            problems=self.problems,
            configs_interval_s=interval_s * _SLOW_INTERVALS,
            skips_expired=skips_expired,
        )

    async def run(
        self, show_progress: Callable[[str], None], acl_target: KafkaCluster | None
    ) -> None:
        """Copy until cancelled. Raise SprawlError only if the start fails."""
        await check_clock(self._target)
        await self.topics.load_earlier_contacts()
        await self.topics.sync()
        if not self.topics.topics:
            self.problems.warn("no source topic matches yet; check --topics and the user's rights")
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.pipeline.run())
            tasks.create_task(self._repeat("topics", self.topics.sync))
            tasks.create_task(self._repeat("status", self.topics.report))
            tasks.create_task(self._show_progress(show_progress))
            if self.topics.selection.shard == 0:
                tasks.create_task(self._repeat("groups", self._sync_groups))
                if acl_target:
                    acls = AclSync(self._source, acl_target, self.problems)
                    tasks.create_task(self._repeat("ACLs", acls.sync, _SLOW_INTERVALS))

    async def _repeat(
        self, subject: str, step: Callable[[], Awaitable[None]], intervals: int = 1
    ) -> None:
        while True:
            try:
                await step()
            except SprawlError as error:
                self.problems.update(subject, error.detail)
            else:
                self.problems.update(subject, None)
            await asyncio.sleep(self._interval_s * intervals)

    async def _sync_groups(self) -> None:
        topics = self.topics.copied_topics
        await self.groups.sync(await self._source.list_groups(topics), topics)

    async def _show_progress(self, show: Callable[[str], None]) -> None:
        shown = ""
        while True:
            started_s, earlier_bytes = time.monotonic(), self.pipeline.bytes_count
            await asyncio.sleep(self._interval_s)
            rate = (self.pipeline.bytes_count - earlier_bytes) / (time.monotonic() - started_s)
            partitions, errors = self.topics.partitions, self.problems.errors
            lag = "unknown" if "topics" in errors else f"{sum(one.lag for one in partitions):,}"
            text = (
                f"partitions {len(partitions):,}  copied {self.pipeline.records_count:,}  "
                f"lag {lag}  errors {len(errors):,}"
            )
            if text != shown:
                show(f"{text}  {rate / MIB:.1f} MiB/s")
                shown = text


async def check_clock(target: Target) -> None:
    """Raise InvalidRequest if the target's clock is far ahead."""
    date = await target.read_date()
    if date and parsedate_to_datetime(date).timestamp() > time.time() + _CLOCK_SKEW_S_MAX:
        raise InvalidRequest(
            f"the target's clock ({date}) is over an hour ahead of this machine's, so it would "
            "expire the copied records early; correct the clocks"
        )
