"""Collect the interests in a partition, on its leader.

The leader has the progress of every subscription in the partition. A group's offsets are on its
coordinator, so the leader asks every node that serves slots, once for a whole list of partitions.
Anything that is unknown keeps the partition's messages.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from sprawl._native import Engine, Subscription, slot_of
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.interests.blocked import BlockedPartitions, Cause
from sprawl.broker.interests.counts import Backlog, Messages
from sprawl.broker.interests.excess import Excess
from sprawl.broker.interests.groups import GroupOffsets, slowest_groups
from sprawl.broker.interests.locator import UnsettledLocator
from sprawl.broker.interests.model import Interest, PartitionInterests, Range, intersect_ranges
from sprawl.broker.interests.release import may_hold_failures, releases_messages
from sprawl.broker.messages.lookup import topic_name
from sprawl.broker.operations.requests.previews import Move
from sprawl.broker.pacing import paced
from sprawl.broker.topics.subscribers import subscribers_by_id
from sprawl.common.model import ALL_SLOTS, Slots, slots_of
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.rpc.messages import FindGroupOffsets, FindInterests
from sprawl.delivery.rpc.router import at_all_leaders, query_leader
from sprawl.delivery.state.records import Partition
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import SHARD_LEADER_WAIT_S
from sprawl.security.authenticator import RuleAuthenticator

LISTED_GROUPS_MAX: Final = 100
"""The groups per partition and coordinator that a report lists."""
# The unmatched ranges that ``of_topic`` counts in a partition.
_COUNTED_MESSAGES_MAX: Final = 1_000
# A report waits this many times, for this long, until subscriptions have loaded their progress.
_LOAD_POLLS_MAX: Final = 10
_LOAD_POLL_S: Final = 0.05


class Interests:
    """The interests in partitions. Only ``of_topic`` works for those that another node leads."""

    def __init__(
        self,
        engine: Engine,
        delivery: Subscriptions,
        groups: Groups,
        disk: DiskWaits,
        rules: RuleAuthenticator | None,
    ) -> None:
        self.excess: Final = Excess(engine)
        self.locator: Final = UnsettledLocator(disk)
        self.blocked: Final = BlockedPartitions()
        self._engine: Final = engine
        self._delivery: Final = delivery
        self._groups: Final = groups
        self._disk_waits: Final = disk
        self._rules: Final = rules
        delivery.scheduler.failure_holds = self

    def local(self, partition: Partition, moves: Sequence[Move] = ()) -> PartitionInterests:
        """Return all interests in a led partition except those of groups, as they are after ``moves``."""
        topic = topic_name(self._engine, partition[0])
        if topic is None or (bounds := self._engine.partitions.bounds(partition)) is None:
            return PartitionInterests(partition, 0, 0, [])
        (start, stable_offset, end), table, interests = bounds, self._delivery.table, []
        workers, moved = [], {one.name: one for one in moves if one.kind == "subscription"}
        for number, one in subscribers_by_id(self._delivery, topic).items():
            live, release_start, move = table.find(number), None, moved.get(one.name)
            if move is not None and move.action == "leave":
                continue
            if live is None or (offset := live.native.kept_from(partition)) is None:
                table.request_shard(number)
                offset = None
            elif self.releases(one, topic):
                release_start = live.native.start_position(partition)
                workers.append(live.native)
            interest = Interest(
                "subscription", one.name, offset, 0, release_start, one.config.hold_retention
            )
            interests.append(
                interest
                if move is None or live is None
                else _moved(interest, move, live, partition)
            )
        if stable_offset < end:
            interests.append(Interest("transaction", "", stable_offset, holds_retention=True))
        found = PartitionInterests(partition, start, end, interests)
        if (offset := _first_unmatched(found, workers)) is not None:
            interests.append(Interest("unmatched", "", offset))
        held = self._engine.holds.first_delay_from(partition, found.settled_end)
        if held is not None and held < end:
            interests.append(Interest("delay", "", held, holds_retention=True))
        if (held := self._engine.holds.failure_hold(partition)) is not None and (
            offset := self._first_failure(partition, topic, moved)
        ) is not None:
            interests.append(Interest("failure", "", max(held, offset), holds_retention=True))
        return found

    async def load(self, partitions: Iterable[Partition]) -> None:
        """Wait briefly until the subscriptions of led partitions have loaded their progress."""
        pending, invalid = list(partitions), self._delivery.table.invalid
        for _ in range(_LOAD_POLLS_MAX):
            pending = [
                one
                async for one in paced(pending)
                if any(
                    it.offset is None and not invalid.find(it.name)
                    for it in self.local(one).interests
                )
            ]
            if not pending:
                return
            await asyncio.sleep(_LOAD_POLL_S)

    async def load_subscription(self, number: int, partition: Partition) -> LiveSubscription:
        """Return a subscription with its progress in a led partition. Raises Unavailable."""
        for _ in range(_LOAD_POLLS_MAX):
            if (live := self._delivery.table.find(number)) and live.native.serves(partition):
                return live
            self._delivery.table.request_shard(number)
            await asyncio.sleep(_LOAD_POLL_S)
        raise Unavailable("the subscription's progress is not loaded yet", retry_after_s=1)

    def _first_failure(
        self, partition: Partition, topic: str, moved: Mapping[str, Move]
    ) -> int | None:
        """Return a lower bound for the messages that limits must keep for a retry or a dead letter."""
        offsets = []
        # Rights decide only whether a hold is stored. A later change of them must not release it.
        for number, one in subscribers_by_id(self._delivery, topic).items():
            live = self._delivery.table.find(number)
            if live is None or not live.native.serves(partition):
                return 0
            offset = live.native.first_failure(partition)
            if offset is not None and not _may_end_failure(moved.get(one.name), offset):
                offsets.append(offset)
        return min(offsets, default=None)

    def hold_failures(self, live: LiveSubscription) -> None:
        """Keep the limits from removing a subscription's new retries and its dead messages."""
        for partition, offset, due_ns in live.native.take_failures(live.now_ns()):
            topic = topic_name(self._engine, partition[0])
            if topic is not None and self.holds_failures(live, topic):
                self._engine.holds.hold_failed(partition, offset, due_ns)

    def hold_stored_failures(self, partition: Partition) -> bool:
        """Hold the failed messages that the progress in a led partition lists.

        Returns False if some progress is not loaded yet.
        """
        if (topic := topic_name(self._engine, partition[0])) is None:
            return False
        table, is_complete = self._delivery.table, True
        for number, one in subscribers_by_id(self._delivery, topic).items():
            if not self.holds_failures(one, topic):
                continue
            if (live := table.find(number)) is None or not live.native.serves(partition):
                table.request_shard(number)
                is_complete = False
            elif (offset := live.native.first_failure(partition)) is not None:
                due_ns = live.native.last_retry_ns(partition, live.now_ns())
                self._engine.holds.hold_failed(partition, offset, due_ns)
        return is_complete

    def holds_failures(self, subscription: SubscriptionInfo | LiveSubscription, topic: str) -> bool:
        """Return True if a topic's limits wait for a subscription's new retries and dead letters."""
        return may_hold_failures(subscription.name, subscription.creator, topic, self._rules)

    def releases(self, subscription: SubscriptionInfo, topic: str) -> bool:
        """Return True if a subscription's acknowledgements can cause a removal from a topic."""
        return releases_messages(subscription, topic, self._rules)

    def end_unlimited_retries(self, found: PartitionInterests, end: int) -> None:
        """Make the next failure the last one below ``end``, where a partition exceeds its limits.

        This affects only subscriptions without ``max_attempts``, whose holds would never end.
        """
        end = min(end, found.held_from(includes_temporary=False))
        topic = topic_name(self._engine, found.partition[0])
        for live in filter(None, self.loaded_subscriptions(found.partition).values()):
            if topic and not live.config.max_attempts and self.holds_failures(live, topic):
                live.native.set_over_limit(found.partition, end, live.now_ns())

    def has_subscriptions(self, topic: str) -> bool:
        """Return True if a subscription may read the topic. Any node knows this."""
        return bool(subscribers_by_id(self._delivery, topic))

    def waits_for_groups(self, topic: str) -> bool:
        """Return True if a group's offset in the topic can keep messages from being removed."""
        return self._engine.settled.has_acknowledged_topic(topic) and self.has_subscriptions(topic)

    async def with_groups(
        self, found: Sequence[PartitionInterests], groups_max: int = 1
    ) -> list[PartitionInterests]:
        """Add the interests of each coordinator's ``groups_max`` slowest groups to results of ``local``."""
        if not found:
            return []
        numbers: defaultdict[int, list[int]] = defaultdict(list)
        for one in found:
            numbers[one.partition[0]].append(one.partition[1])
        query = FindGroupOffsets(dict(numbers), groups_max)
        try:
            responses = await self._ask_leaders(
                ALL_SLOTS, lambda _: query, self._serve_group_offsets, dict[int, GroupOffsets], 0
            )
        except SprawlError:
            return list(found)

        def add_groups(one: PartitionInterests) -> PartitionInterests:
            topic_id, number = one.partition
            offsets = (each for it in responses for each in it.get(topic_id, {}).get(number, ()))
            groups = [Interest("group", name, offset) for offset, name in sorted(offsets)]
            return replace(one, interests=[*one.interests, *groups], has_all_groups=True)

        return [add_groups(one) async for one in paced(found)]

    def locate_unsettled(self, partition: Partition) -> Cause | None:
        """Have the log read where only it shows what is settled, and return why that is unfinished."""
        loaded = self.loaded_subscriptions(partition).values()
        return self.locator.request(partition, filter(None, loaded))

    def removable_ranges(
        self, found: PartitionInterests, first: int
    ) -> tuple[list[Range], int | None]:
        """Return the unrecorded, released ranges at or above ``first`` that no interest needs, in order.

        ``found`` is a result of ``with_groups``. The search has a bounded cost, and also returns the
        offset at which to continue, if any. It omits what the log start offset can pass.
        """
        loaded = self.loaded_subscriptions(found.partition)
        if (release_start := found.release_start) is None or None in loaded.values():
            return [], None
        names = {one.name for one in found.interests if one.release_start is not None}
        natives = {name: live.native for name, live in loaded.items() if live is not None}
        return Subscription.unrecorded_ranges(
            [native for name, native in natives.items() if name in names],
            [native for name, native in natives.items() if name not in names],
            found.partition,
            max(first, found.removable_end, release_start),
            found.needed_from("group", "transaction"),
        )

    def settled_ranges(
        self, partition: Partition, first: int, end: int, count_max: int
    ) -> tuple[list[Range], int | None]:
        """Return the ranges from ``first`` up to ``end`` that all subscriptions have settled.

        After about ``count_max`` unsettled messages, it also returns the offset at which to continue.
        """
        subscriptions = self.loaded_subscriptions(partition)
        if first >= end or not subscriptions or None in subscriptions.values():
            return [], None
        ranges, next_offset = [(first, end)], end
        for live in filter(None, subscriptions.values()):
            settled, more = live.native.settled_ranges(partition, first, count_max)
            ranges = intersect_ranges(ranges, settled)
            next_offset = next_offset if more is None else min(next_offset, more)
        return ranges, next_offset if next_offset < end else None

    async def persist(self, found: Iterable[PartitionInterests]) -> None:
        """Make the current progress of the partitions' subscriptions durable. Raises Timeout."""
        writes = set()
        async for one in paced(found):
            for live in filter(None, self.loaded_subscriptions(one.partition).values()):
                live.native.mark_dirty(one.partition)
                writes.add(live.write_soon())
        for written in writes:
            await asyncio.shield(written)
        await self._disk_waits.synced(self._engine.mark())

    async def of_topic(self, name: str) -> list[PartitionInterests]:
        """Return the interests in each partition of a topic, with their counts. Raises Unavailable."""
        if (known := self._engine.topic_id_and_partitions(name)) is None:
            return []
        topic_id, slots = known[0], {number: slot_of(name, number) for number in range(known[1])}

        def query(led: Slots) -> FindInterests:
            numbers = (number for number, slot in slots.items() if led >> slot & 1)
            return FindInterests(topic_id, dict.fromkeys(numbers))

        responses = await self._ask_leaders(
            slots_of(slots.values()),
            query,
            self._serve_interests,
            list[PartitionInterests],
            SHARD_LEADER_WAIT_S,
        )
        return sorted((one for some in responses for one in some), key=lambda one: one.partition)

    async def serve(self, query: FindInterests | FindGroupOffsets) -> object:
        """Handle a peer's query. Raises Unavailable or Timeout."""
        if isinstance(query, FindInterests):
            return await self._serve_interests(query)
        return await self._serve_group_offsets(query)

    async def _ask_leaders[Query: (FindInterests, FindGroupOffsets), T](
        self,
        slots: Slots,
        query: Callable[[Slots], Query],
        serve_locally: Callable[[Query], Awaitable[T]],
        kind: type[T],
        wait_s: float,
    ) -> list[T]:
        """Return the response of each leader of ``slots``. Raises Unavailable or Timeout."""
        router = self._delivery.positions.router
        if router is None:
            # A cluster node that has just started has no links yet.
            if self._delivery.table.served != ALL_SLOTS:
                raise not_leader_error()
            return [await serve_locally(query(slots))]
        return await at_all_leaders(
            router,
            slots,
            lambda node, led: query_leader(router, node, led, query(led), kind),
            wait_s,
        )

    async def _serve_group_offsets(self, query: FindGroupOffsets) -> dict[int, GroupOffsets]:
        found, served = {}, self._delivery.table.served
        async for topic_id, numbers in paced(query.partitions.items()):
            if (topic := topic_name(self._engine, topic_id)) is not None:
                found[topic_id] = await slowest_groups(
                    self._groups, self._delivery, topic, numbers, query.groups_max
                )
        if any(found.values()):
            # A failover would undo a commit that is not durable yet.
            await self._disk_waits.synced(self._engine.mark())
        if served & ~self._delivery.table.served:
            raise not_leader_error()
        return found

    async def _serve_interests(self, query: FindInterests) -> list[PartitionInterests]:
        partitions = [(query.topic_id, number) for number in query.count_below]
        await self.load(partitions)
        found = [self.local(one) async for one in paced(partitions)]
        found = await self.with_groups(found, LISTED_GROUPS_MAX)
        return [
            self._with_counts(one, query.count_below[one.partition[1]])
            async for one in paced(found)
        ]

    def _with_counts(self, found: PartitionInterests, below: int | None) -> PartitionInterests:
        end = found.end if below is None else min(below, found.end)
        subscriptions = self.loaded_subscriptions(found.partition)
        messages = Messages(self._engine, found.partition)
        stable = found.start, found.needed_from("transaction")

        def with_count(interest: Interest) -> Interest:
            first = max(interest.offset or 0, found.start)
            if interest.kind == "unmatched" and first < end:
                ranges, _ = Subscription.unmatched_ranges(
                    self._workers(found), found.partition, first, end, _COUNTED_MESSAGES_MAX
                )
                return replace(interest, count=sum(stop - start for start, stop in ranges))
            live = subscriptions.get(interest.name) if interest.kind == "subscription" else None
            if live is None:
                count = messages.count((first, end))
            else:
                count = Backlog.of_subscription(messages, live, stable).count(first, end)
            return replace(interest, count=count.most)

        return replace(found, interests=[with_count(one) for one in found.interests])

    def _workers(self, found: PartitionInterests) -> list[Subscription]:
        """Return the loaded subscriptions whose interests can cause a removal."""
        names = {one.name for one in found.interests if one.release_start is not None}
        loaded = self.loaded_subscriptions(found.partition)
        return [live.native for name in names if (live := loaded.get(name)) is not None]

    def loaded_subscriptions(self, partition: Partition) -> dict[str, LiveSubscription | None]:
        """Return a partition's subscriptions by name, with None for one whose progress is not here."""
        topic, found = topic_name(self._engine, partition[0]), {}
        for number, one in subscribers_by_id(self._delivery, topic).items() if topic else ():
            live = self._delivery.table.find(number)
            is_loaded = live is not None and live.native.serves(partition)
            # A subscription that was deleted and created again briefly has two ids.
            found[one.name] = live if is_loaded and one.name not in found else None
        return found


def _moved(
    interest: Interest, move: Move, live: LiveSubscription, partition: Partition
) -> Interest:
    """Return a subscription's interest after a move, or one that keeps less."""
    interest = replace(interest, holds_retention=interest.holds_retention and not move.ends_hold)
    if interest.offset is None or move.action == "stay":
        return interest
    if move.action == "cancel":
        return replace(interest, offset=live.native.kept_from_without(partition, move.offset))
    release_start = (
        None if interest.release_start is None else min(interest.release_start, move.offset)
    )
    return replace(interest, offset=move.offset, release_start=release_start)


def _may_end_failure(move: Move | None, offset: int) -> bool:
    """Return whether a move can end the retries of the failed message at ``offset``."""
    if move is None or move.action == "stay":
        return False
    return move.action != "cancel" or move.offset == offset


def _first_unmatched(found: PartitionInterests, workers: list[Subscription]) -> int | None:
    """Return a lower bound for the settled messages that no worker's filter has matched, if any."""
    first, end = max(found.start, found.release_start or 0), found.needed_from("subscription")
    if not workers or first >= end:
        return None
    ranges, more = Subscription.unmatched_ranges(workers, found.partition, first, end, 1)
    return ranges[0][0] if ranges else more
