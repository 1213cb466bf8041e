"""Change a topic on the leader of its first partition, and wait until the change is in effect.

Every change is durable, and has reached the other nodes, when its method returns.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from sprawl._native import Engine, slot_of, topic_id_text
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.mirrors import RememberPromotion
from sprawl.broker.operations.requests.topics import PartitionDescription, PutMode, PutTopic
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.peers import Peers
from sprawl.broker.topics.config import (
    check_put_topic,
    check_remote_ttls,
    put_topic,
    requests_compaction,
)
from sprawl.broker.topics.lookup import find_topic, reject_deleted_queue
from sprawl.broker.topics.names import check_topic_name
from sprawl.broker.topics.quotas import TopicQuotas
from sprawl.broker.topics.stats import leader_offsets
from sprawl.cluster.reads.partitions import Partitions
from sprawl.common.engine_types import TopicInfo
from sprawl.delivery.state.redrive_topics import reject_redrive_topic
from sprawl.errors import (
    Conflict,
    InvalidRequest,
    NotFound,
    PreconditionFailed,
    SprawlError,
    Unavailable,
)
from sprawl.limits import PARTITIONS_MAX, PUBLISH_TIMEOUT_S

if TYPE_CHECKING:
    from sprawl.log.tier import DiskTier

_DELETED_BY_ADMIN: Final = "$deleted_by_admin"
_REMOVAL_WAIT_S: Final = 10
_REMOVAL_POLL_S: Final = 0.1
_MARKER_POLLS: Final = 10
_METADATA_POLL_S: Final = 0.01


class PurgePlan(NamedTuple):
    """The offsets below which a purge removes messages, one per partition."""

    offsets: list[int]
    blocked_count: int
    """The number of partitions in which an open transaction stops the purge early."""


class TopicAdmin:
    """Creates, updates, deletes, undeletes and purges topics.

    ``wait_propagated()`` returns once the changes so far are durable and known to the other nodes.
    """

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        router: OperationRouter,
        wait_propagated: Callable[[], Awaitable[None]],
        partitions: Partitions | None,
        disk: DiskTier | None,
        peers: Peers | None,
    ) -> None:
        self._engine: Final = engine
        self._node_view: Final = view
        self._router: Final = router
        self._wait_propagated: Final = wait_propagated
        self._remote_partitions: Final = partitions
        self._disk_tier: Final = disk
        self._peers: Final = peers
        self.quotas: Final = TopicQuotas(engine, view, router)

    async def check_put(self, name: str, config: Mapping[str, object], mode: PutMode) -> None:
        """Validate the mode, the settings and the partition count of a ``put``, and change nothing."""
        if requests_compaction(config) and mode != "create":
            await check_remote_ttls(self._engine, self._remote_partitions, name)
        self._check_mode(name, mode)
        check_put_topic(self._engine, name, config)
        if isinstance(count := config.get("partitions"), int):
            _, current = self._engine.topic_id_and_partitions(name) or (0, 0)
            if count < current:
                detail = f"topic has {current} partitions and cannot shrink to {count}"
                raise Conflict(detail, code="topic_conflict", location="/partitions")
            if count > current:
                self.quotas.check_partitions(name, count)

    def _check_mode(self, name: str, mode: PutMode) -> None:
        if mode == "update":
            find_topic(self._engine, name)
        elif mode == "create" and self._engine.topics.get(name) is not None:
            raise PreconditionFailed(f"topic {name!r} already exists")

    async def put(
        self, name: str, config: Mapping[str, object], mode: PutMode
    ) -> tuple[TopicInfo, bool]:
        """Create or update a topic. Return it, and whether it was created.

        Raises like ``put_topic``, and NotFound or PreconditionFailed if ``mode`` does not apply.
        """
        async with self.quotas.reserve_partitions(name, config.get("partitions", 1)):
            return await self._put(name, config, mode)

    async def _put(
        self, name: str, config: Mapping[str, object], mode: PutMode
    ) -> tuple[TopicInfo, bool]:
        await self._spread_new_partitions(name, config.get("partitions"), mode)
        if requests_compaction(config) and mode != "create":
            await check_remote_ttls(self._engine, self._remote_partitions, name)
        self._check_mode(name, mode)
        is_created = put_topic(self._engine, name, config) == "created"
        topic = find_topic(self._engine, name)
        await self._wait_propagated()
        if not is_created and self._disk_tier is not None:
            # After a crash, the new settings may not remove what the old ones did.
            await self._disk_tier.save_start_offsets()
        return topic, is_created

    def check_delete(self, name: str, topic_id: str | None) -> str:
        """Return the id of the topic that ``delete`` would delete, or raise as it does."""
        reject_redrive_topic(check_topic_name(name))
        current_id = find_topic(self._engine, name)["topic_id"]
        if topic_id not in (None, current_id):
            raise NotFound(_id_mismatch_message(name, topic_id), code="topic_not_found")
        return current_id

    async def delete(
        self,
        name: str,
        topic_id: str | None = None,
        *,
        credential: str = "",
        needs_admin_to_restore: bool = False,
    ) -> str:
        """Delete a topic and return its id. It keeps its messages until the grace period ends.

        Raises NotFound if it does not exist or, given ``topic_id``, has another id. Raises
        InvalidRequest if it is private. A promoted topic also needs the coordinator.
        """
        current_id = self.check_delete(name, topic_id)
        await self._remember_promotion(name, credential)
        self.check_delete(name, current_id)
        if needs_admin_to_restore:
            self._engine.topics.put(name, {"tagged": {_DELETED_BY_ADMIN: True}})
        if not self._engine.topics.delete(name, self._node_view.now_ns()):
            raise NotFound(f"topic {name!r} does not exist", code="topic_not_found")
        await self._wait_propagated()
        return current_id

    async def _remember_promotion(self, name: str, credential: str) -> None:
        """Keep a copier from creating a promoted topic again once it is purged."""
        mirror = find_topic(self._engine, name)["config"].get("mirror")
        if not isinstance(mirror, dict) or not mirror["promoted"]:
            return
        source = mirror["cluster_id"], mirror["topic_id"]
        await self._router.run(RememberPromotion(name, *source, credential))

    def needs_admin_to_restore(self, name: str, topic_id: str | None) -> bool:
        """Return True if an admin deleted ``topic_id`` or, without one, any topic called ``name``."""
        ids = self._engine.topics.deleted_with(name, _DELETED_BY_ADMIN)
        return any(topic_id in (None, topic_id_text(one)) for one in ids)

    async def undelete(self, name: str, topic_id: str | None, *, rename: bool) -> TopicInfo:
        """Restore the topic ``topic_id``, or the last one deleted under ``name``, and return it.

        Raises NotFound after the grace period, and Conflict if the name is in use and ``rename`` is
        off.
        """
        planned = self._engine.topics.plan_undelete(check_topic_name(name), topic_id, rename=rename)
        async with self.quotas.reserve_partitions(*planned):
            was_deleted_by_admin = self.needs_admin_to_restore(name, topic_id)
            restored = self._engine.topics.undelete(name, topic_id, rename=rename)
            if was_deleted_by_admin:
                self._engine.topics.put(restored, {"tagged": {_DELETED_BY_ADMIN: None}})
            topic = find_topic(self._engine, restored)
            await self._wait_propagated()
        return topic

    async def plan_purge(
        self, name: str, below: Sequence[int] | None, topic_id: str | None
    ) -> PurgePlan:
        """Plan a purge of each partition up to its offset in ``below``, or to its end.

        It stops at the last stable offset, so that no transaction commits without its first records.
        Raises Conflict if the topic's id is not ``topic_id``, and InvalidRequest for an unknown
        offset or partition.
        """
        known_id = find_topic(self._engine, name)["topic_id"]
        reject_redrive_topic(name)
        topic_id = topic_id or known_id
        partitions = await self._leader_partitions(name, topic_id)
        ends = [one.end_offset for one in partitions]
        wanted = ends if below is None else below
        _check_purge_offsets(name, wanted, ends)
        # The markers of a transaction are written after its commit has returned.
        for _ in range(_MARKER_POLLS):
            if not _count_blocked(partitions, wanted):
                break
            await asyncio.sleep(_REMOVAL_POLL_S)
            partitions = await self._leader_partitions(name, topic_id)
        offsets = [one.stable_end for one in partitions]
        if below is not None:
            offsets = list(map(min, offsets, below, strict=False))
        return PurgePlan(offsets, _count_blocked(partitions, wanted))

    async def purge(self, name: str, offsets: Sequence[int]) -> bool:
        """Purge below the ``offsets`` that ``plan_purge`` has just returned.

        Returns False if the partition leaders are still applying the purge.
        """
        self._engine.topics.purge(name, offsets)
        await self._wait_propagated()
        with suppress(TimeoutError, SprawlError):
            async with asyncio.timeout(_REMOVAL_WAIT_S):
                while not await self._is_purged(name, offsets):  # noqa: ASYNC110 # polls peers
                    await asyncio.sleep(_REMOVAL_POLL_S)
                return True
        return False

    async def purge_deleted(self, name: str, topic_id: str | None) -> TopicInfo:
        """Purge the deleted topics called ``name``, or only ``topic_id``, and return the newest.

        They can no longer be undeleted. Raises NotFound if there is none.
        """
        topic = self._engine.topics.purge_deleted(check_topic_name(name), topic_id)
        await self._wait_propagated()
        return topic

    async def _spread_new_partitions(self, name: str, count: object, mode: PutMode) -> None:
        """Choose leaders before a topic gets ``count`` partitions, so that no client sees a move."""
        if self._peers is None or not self._node_view.cluster.placement:
            return
        topic = self._engine.topics.get(check_topic_name(name))
        if mode == ("update" if topic is None else "create"):
            return
        current = 1 if topic is None else len(topic["partitions"])
        if isinstance(count, int) and current < count <= PARTITIONS_MAX:
            slots = [slot_of(name, number) for number in range(count)]
            await self._peers.spread_leaders(slots, self._engine.unused_slots(slots))

    async def _leader_partitions(self, name: str, topic_id: str) -> list[PartitionDescription]:
        current = await leader_offsets(self._router, name)
        if {current.topic_id, find_topic(self._engine, name)["topic_id"]} != {topic_id}:
            raise Conflict(_id_mismatch_message(name, topic_id))
        return current.partitions

    async def _is_purged(self, name: str, below: Sequence[int]) -> bool:
        """Return True if this node and the partition leaders have applied a purge."""
        leaders = (await leader_offsets(self._router, name)).partitions
        local = find_topic(self._engine, name)["partitions"]
        # An empty partition's start offset can stay below offsets that expired or were skipped.
        return all(
            (leader.start_offset >= offset or leader.is_empty)
            and (
                self._node_view.node_id not in leader.replicas
                or own["low_offset"] >= offset
                or (own["high_offset"] >= offset and not own["records"])
            )
            for offset, leader, own in zip(below, leaders, local, strict=False)
        )


async def ensure_topic(
    engine: Engine, router: OperationRouter, name: str, config: Mapping[str, object] | None = None
) -> None:
    """Create a missing topic on any leader, and wait until it is known here.

    Raises NotFound for a deleted SQS queue, and Unavailable on failure or timeout.
    """
    reject_deleted_queue(engine, name)
    try:
        # The topic may exist elsewhere, with settings that were edited.
        await router.run(PutTopic(name, dict(config or {}), "create" if config else "any"))
    except SprawlError as error:
        if not (config and isinstance(error, PreconditionFailed)):
            detail = f"cannot create topic {name}: {error.detail}"
            raise Unavailable(detail, retry_after_s=1) from error
    if not await await_metadata(engine, name, lambda topic: topic is not None, PUBLISH_TIMEOUT_S):
        raise Unavailable(f"topic {name} has not been replicated to this node yet", retry_after_s=1)


async def await_metadata(
    engine: Engine, name: str, is_current: Callable[[TopicInfo | None], bool], timeout_s: float
) -> bool:
    """Wait until this node's copy of a topic satisfies ``is_current``. Return False on timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not is_current(engine.topics.get(name)):  # noqa: ASYNC110 # the engine has no event
                await asyncio.sleep(_METADATA_POLL_S)
            return True
    return False


def _count_blocked(partitions: Sequence[PartitionDescription], below: Sequence[int]) -> int:
    """Count the partitions in which an open transaction starts below the offset in ``below``."""
    return sum(one.stable_end < offset for one, offset in zip(partitions, below, strict=False))


def _check_purge_offsets(name: str, offsets: Sequence[int], ends: Sequence[int]) -> None:
    if len(offsets) > len(ends):
        detail = f"below has {len(offsets)} offsets, but topic {name} has {len(ends)} partitions"
        raise InvalidRequest(detail, code="invalid_member", location="/below")
    for partition, (offset, end) in enumerate(zip(offsets, ends, strict=False)):
        if offset > end:
            detail = f"offset {offset} of partition {partition} is above its end {end}"
            raise InvalidRequest(detail, code="offset_out_of_range", location=f"/below/{partition}")


def _id_mismatch_message(name: str, topic_id: str | None) -> str:
    return f"the id of topic {name} is not {topic_id!r}; it may have been recreated"
