"""Read the groups of a cluster, of every type, with their offsets.

A broker lists the groups that it coordinates, so each listing also finds the current coordinators.

A listing is complete only if every broker responds, and no partition of ``__consumer_offsets`` is
offline or moves meanwhile.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from sprawl.errors import NotAllowed, NotAvailable, SprawlError, Unavailable
from sprawl.kafka.errors import ErrorCode
from sprawl.mirror.admin_client import apis
from sprawl.mirror.admin_client.connection import Address
from sprawl.mirror.kafka_cluster import OFFSETS_TOPIC, KafkaCluster, split
from sprawl.mirror.selection import Partition, Selection
from sprawl.security.acls import AclOperation
from sprawl.util.concurrency import map_concurrently

_GROUPS_PER_REQUEST: Final = 100


class Commit(NamedTuple):
    """A committed offset."""

    offset: int
    metadata: str = ""
    leader_epoch: int = -1


@dataclass
class Group:
    """A group's offsets, or the error that prevents reading them.

    ``kind`` is Kafka's group type. The offsets of a share group are its start offsets.
    """

    name: str
    coordinator: Address
    kind: str = "classic"
    is_empty: bool = False
    offsets: dict[Partition, Commit] = field(default_factory=dict)
    error: SprawlError | None = None

    @property
    def obstacle(self) -> str | None:
        """Why the offsets cannot be copied, if so."""
        if self.error:
            return f"cannot read its offsets: {self.error.detail}"
        if self.kind == "share" and self.offsets:
            return "it is a share group, which Sprawl does not support"
        return None

    @property
    def warning(self) -> str | None:
        if self.kind == "streams" and self.offsets:
            return "Sprawl lacks the streams protocol; move the application with group.protocol=classic"
        return None


@dataclass
class GroupListing:
    """Groups in name order. ``error`` says why some may be missing."""

    groups: list[Group] = field(default_factory=list)
    error: str | None = None
    warnings: list[str] = field(default_factory=list)

    @property
    def is_final(self) -> bool:
        """Whether no error is temporary."""
        return not (self.error or any(one.error and one.error.retryable for one in self.groups))

    def require_complete(self) -> list[Group]:
        """Return the groups. Raise Unavailable if some may be missing."""
        if self.error:
            raise Unavailable(self.error)
        return self.groups


@dataclass
class GroupReader:
    """Reads the selected groups' offsets in ``topics``.

    With ``is_stable``, an offset in an open transaction is an error.
    """

    cluster: KafkaCluster
    selection: Selection
    topics: Collection[str]
    is_stable: bool = False

    async def read(self, expected: Collection[str] = ()) -> GroupListing:
        """List all groups, and look up the ``expected`` ones that no broker lists.

        Raises SprawlError if no broker is reachable.
        """
        return await self.cluster.repeat(lambda: self._read(expected), lambda it: it.is_final)

    async def _read(self, expected: Collection[str]) -> GroupListing:
        listing, groups = GroupListing(), dict[str, Group]()
        listed_by = defaultdict[str, list[Group]](list)
        coordinators = await self._find_coordinators()

        async def read_broker(address: Address) -> None:
            try:
                response = await self.cluster.client.ask(address, apis.LIST_GROUPS, {})
                listed = [_to_group(one, address) for one in apis.checked(response).groups]
            except SprawlError as error:
                listing.error = error.detail
                return
            selected = [one for one in listed if self.selection.has_group(one.name)]
            await self._fetch_offsets(selected)
            for group in selected:
                listed_by[group.name].append(group)

        async def read_unlisted(name: str) -> None:
            try:
                groups[name] = Group(
                    name, await find_coordinator(self.cluster, name), is_empty=True
                )
            except NotAllowed as error:
                listing.warnings.append(f"group {name} cannot be compared: {error.detail}")
            except SprawlError as error:
                listing.error = f"group {name} has no coordinator: {error.detail}"
            else:
                await self._fetch_offsets([groups[name]])

        await asyncio.gather(*map(read_broker, list(self.cluster.client.brokers.values())))
        groups |= {name: _select_current(found) for name, found in listed_by.items()}
        if not listing.error:
            unlisted = filter(self.selection.has_group, set(expected) - groups.keys())
            await map_concurrently(read_unlisted, sorted(unlisted))
        if None in coordinators or coordinators != await self._find_coordinators():
            listing.error = listing.error or "a group coordinator is offline or has just moved"
        if listing.error:
            listing.error = f"cannot list all groups of {self.cluster.description}: {listing.error}"
        listing.groups = [groups[name] for name in sorted(groups)]
        return listing

    async def _find_coordinators(self) -> list[object]:
        """Return a value that changes when groups move. It has None if some have no coordinator."""
        names = [OFFSETS_TOPIC] if self.cluster.has_offsets_topic else []
        metadata = await self.cluster.fetch_metadata(names)
        brokers = self.cluster.client.brokers
        leaders = sorted(
            (one.partition_index, one.leader_id, getattr(one, "leader_epoch", -1))
            for topic in metadata.topics
            for one in topic.partitions
        )
        return [sorted(brokers), *(one if one[1] in brokers else None for one in leaders)]

    async def _fetch_offsets(self, groups: list[Group]) -> None:
        """Fill in the offsets of groups that have the same coordinator."""
        shares = [one for one in groups if one.kind == "share"]
        others = [one for one in groups if one.kind != "share"]
        failure = None
        for part in (*split(others, _GROUPS_PER_REQUEST), *split(shares, _GROUPS_PER_REQUEST)):
            results = {}
            try:
                # Further requests to an unreachable broker would each wait for a timeout.
                results = {} if failure else await self._read_latest_offsets(part)
            except SprawlError as error:
                failure = error
            for group in part:
                if group.name in results:
                    self._store_offsets(group, results[group.name])
                else:
                    group.error = failure or Unavailable("the response omits the group")

    async def _read_latest_offsets(self, groups: Sequence[Group]) -> dict[str, Any]:
        # After a failover, Kafka returns earlier offsets until its high watermark has recovered.
        # Only a request for stable offsets waits for that.
        results = await self._request_offsets(groups, is_stable=True)
        unstable = [one for one in groups if _is_unstable(results.get(one.name))]
        if unstable and not self.is_stable:
            results |= await self._request_offsets(unstable, is_stable=False)
        return results

    async def _request_offsets(self, groups: Sequence[Group], *, is_stable: bool) -> dict[str, Any]:
        client, address = self.cluster.client, groups[0].coordinator
        wanted = [{"group_id": one.name, "topics": None} for one in groups]
        options = {"require_stable": is_stable}
        if groups[0].kind == "share":
            response = await client.ask(
                address, apis.DESCRIBE_SHARE_GROUP_OFFSETS, {"groups": wanted}
            )
            return {one.group_id: one for one in response.groups}
        try:
            response = await client.ask(
                address, apis.BATCHED_OFFSET_FETCH, {"groups": wanted, **options}
            )
        except NotAvailable:
            results = await map_concurrently(
                lambda one: client.ask(address, apis.OFFSET_FETCH, {**one, **options}), wanted
            )
            return {group.name: one for group, one in zip(groups, results, strict=True)}
        return {one.group_id: one for one in response.groups}

    def _store_offsets(self, group: Group, result: Any) -> None:
        # The group was deleted after it was listed.
        if result.error_code == ErrorCode.group_id_not_found and group.is_empty:
            return
        group.error = apis.error_of(result)
        for topic in result.topics:
            name = topic.topic_name if group.kind == "share" else topic.name
            for one in topic.partitions if name in self.topics else ():
                if group.kind == "share":
                    commit = Commit(one.start_offset)
                else:
                    epoch = getattr(one, "committed_leader_epoch", -1)
                    commit = Commit(one.committed_offset, one.metadata or "", epoch)
                if one.error_code:
                    group.error = apis.error_of(one)
                elif commit.offset >= 0:
                    group.offsets[Partition(name, one.partition_index)] = commit


async def find_coordinator(cluster: KafkaCluster, group: str) -> Address:
    """Ask for a group's current coordinator. Raise SprawlError."""
    found = apis.checked(await cluster.client.ask_any(apis.FIND_COORDINATOR, {"key": group}))
    return Address(found.host, found.port)


async def commit_offsets(
    cluster: KafkaCluster, group: str, offsets: Mapping[Partition, Commit]
) -> None:
    """Store the offsets of a group that has no members. Raise SprawlError."""
    by_topic = defaultdict(list)
    for (topic, number), one in offsets.items():
        fields = {"committed_offset": one.offset, "committed_metadata": one.metadata}
        by_topic[topic].append({"partition_index": number, **fields})
    topics = [{"name": name, "partitions": items} for name, items in by_topic.items()]

    async def attempt() -> SprawlError | None:
        try:
            response = await cluster.client.ask(
                await find_coordinator(cluster, group),
                apis.OFFSET_COMMIT,
                {"group_id": group, "topics": topics},
            )
            results = [apis.checked(one) for topic in response.topics for one in topic.partitions]
        except SprawlError as error:
            return error
        return None if len(results) == len(offsets) else Unavailable("the response is incomplete")

    if error := await cluster.repeat(attempt, lambda it: it is None or not it.retryable):
        raise apis.in_context(error, f"cannot commit for group {group} in {cluster.description}")


async def check_visibility(cluster: KafkaCluster) -> str | None:
    """Return a warning if the cluster may hide groups from this user."""
    try:
        fields = {"include_cluster_authorized_operations": True}
        response = apis.checked(await cluster.client.ask_any(apis.DESCRIBE_CLUSTER, fields))
    except SprawlError as error:
        return f"cannot tell whether the source's user sees every group: {error.detail}"
    if response.cluster_authorized_operations & 1 << AclOperation.DESCRIBE:
        return None
    return "the source's user lacks Describe on the cluster, so it sees only the groups that it may describe"


def _is_unstable(result: Any) -> bool:
    return result is not None and any(
        one.error_code == ErrorCode.unstable_offset_commit
        for topic in result.topics
        for one in topic.partitions
    )


def _select_current(found: Sequence[Group]) -> Group:
    """Choose among the brokers that list a group. A former coordinator usually returns an error."""
    first, *others = [one for one in found if not one.error] or found[:1]
    if any(one.offsets != first.offsets for one in others):
        error = Unavailable("two brokers act as its coordinator, so one has stale metadata")
        return replace(first, offsets={}, error=error)
    return first


def _to_group(listed: Any, coordinator: Address) -> Group:
    kind = getattr(listed, "group_type", "").lower() or "classic"
    is_empty = getattr(listed, "group_state", "").lower() in {"empty", "dead"}
    return Group(listed.group_id, coordinator, kind, is_empty)
