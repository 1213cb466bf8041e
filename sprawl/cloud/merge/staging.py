"""Write the outputs of a merge to the trash, from where its commit copies them.

Queries and restores do not see them there, and an interrupted merge needs no cleanup.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from sprawl._native import SegmentManifest, state_entries, state_pack
from sprawl.cloud.commit.covers import join_covers
from sprawl.cloud.commit.slot_requests import SlotParts
from sprawl.cloud.commit.subscriptions_object import pack_states
from sprawl.cloud.merge.messages import PlanRequest, WriteRequest
from sprawl.cloud.merge.selection import Build, first_output_part
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.store.layout import (
    new_merged_build_name,
    pack_values,
    topics_key,
    trash_key,
    unpack_values,
)
from sprawl.cloud.store.prefix import Prefix
from sprawl.cloud.store.transaction_index import (
    INDEX_LIFETIME_NS,
    BuildTransactions,
    decode_index,
    encode_index,
)
from sprawl.errors import LogDamaged, ObjectDamaged, Unavailable
from sprawl.limits import CLOUD_BUILD_TIMEOUT_S, CLOUD_OBJECT_BYTES_PER_S, MIB
from sprawl.util.concurrency import map_concurrently

SEGMENT_BYTES: Final = 64 * MIB
_INDEX_COMMITS_MAX: Final = 100_000


class MergePostponed(Unavailable):
    """Builds cannot be merged until a restore no longer needs their transaction indexes."""


async def stage_merge(
    log: LocalLog,
    prefix: Prefix,
    builds: Sequence[Build],
    recovery_point_ns: int,
    require_writable: Callable[[], None],
) -> list[SegmentManifest]:
    """Stage the build that replaces ``builds``, and return its manifests.

    There are none if all topics are purged. ``require_writable`` raises unless this node may write
    to the bucket and knows all topics. Raises LogDamaged or ObjectNotFound for a corrupt input.
    """
    index = await _join_transaction_indexes(prefix, builds, recovery_point_ns)
    require_writable()
    manifests = [one for build in builds for one in build.manifests]
    request, topic_records = await asyncio.to_thread(
        _plan_request, log, prefix, manifests, first_output_part(builds)
    )
    request.covers = await asyncio.to_thread(
        join_covers, (cover for build in builds for cover in build.covers.values())
    )
    return await _stage(log, prefix, manifests, request, topic_records + index, require_writable)


async def stage_trimmed(
    log: LocalLog,
    source: Prefix,
    manifests: Sequence[SegmentManifest],
    lagging: Mapping[int, SlotParts],
    *,
    target: Prefix,
    first_part: int,
    require_writable: Callable[[], None],
) -> list[SegmentManifest]:
    """Like ``stage_merge``, but copy one build, up to where the ``lagging`` slots' parts end.

    The copy has no transaction index, which could name offsets that are assigned again.
    """
    require_writable()
    request, topic_records = await asyncio.to_thread(
        _plan_request, log, source, manifests, first_part
    )
    request.ends_by_slot = {slot: parts.ends for slot, parts in lagging.items()}
    for slot, epoch, first, last in manifests[0].covers:
        if (parts := lagging.get(slot)) is None:
            request.covers.append((slot, epoch, first, last))
        elif parts.keys:
            request.covers.append((slot, parts.epoch, first, parts.last_sequence))
    return await _stage(log, target, manifests, request, topic_records, require_writable)


async def _stage(
    log: LocalLog,
    prefix: Prefix,
    inputs: Sequence[SegmentManifest],
    request: PlanRequest,
    topics_object: bytes,
    require_writable: Callable[[], None],
) -> list[SegmentManifest]:
    require_writable()
    body = await asyncio.to_thread(msgspec.msgpack.encode, request)
    plan = await prefix.remote.call("merge.plan", {}, body, timeout_s=CLOUD_BUILD_TIMEOUT_S)
    size_bytes = min(SEGMENT_BYTES, sum(one.size for one in inputs))
    timeout_s = 2 * CLOUD_BUILD_TIMEOUT_S + 8 * size_bytes / CLOUD_OBJECT_BYTES_PER_S
    outputs = []
    for output in range(msgspec.convert(plan.members["outputs_count"], int)):
        require_writable()
        fields = msgspec.structs.asdict(WriteRequest(prefix.path, request.build, output))
        response = await prefix.remote.call("merge.write", fields, timeout_s=timeout_s)
        outputs.append(SegmentManifest(bytes(response.body)))
    if outputs:
        await prefix.put_verified(trash_key(topics_key(outputs[0].key)), topics_object)
    # A restart must not bring back a purged topic, whose rows are omitted.
    await log.disk.save_start_offsets()
    return outputs


def _plan_request(
    log: LocalLog, source: Prefix, manifests: Sequence[SegmentManifest], first_part: int
) -> tuple[PlanRequest, bytes]:
    """Return the worker's request without its covers, and the packed records of its topics."""
    engine = log.engine
    ids = sorted({span.topic_id for one in manifests for span in one.partitions})
    records = pack_states([state for one in ids for state in engine.topics.states([one])])
    request = PlanRequest(
        prefix=source.path,
        manifests=[one.encode() for one in manifests],
        topics=[topic for one in ids for topic in engine.topics.for_segment([one])],
        classes={one: found[0] for one in ids if (found := engine.topics.segment_retention(one))},
        build=new_merged_build_name(first_part),
        first_part=first_part,
        covers=[],
        segment_bytes=SEGMENT_BYTES,
    )
    return request, records


async def _join_transaction_indexes(
    prefix: Prefix, builds: Sequence[Build], recovery_point_ns: int
) -> bytes:
    """Concatenate and pack the indexes that a restore would still read. Raises MergePostponed."""
    joined = BuildTransactions()

    async def add(build: Build) -> bool:
        if max(one.newest_ns for one in build.manifests) < recovery_point_ns - INDEX_LIFETIME_NS:
            return True
        data = await prefix.get(topics_key(build.manifests[0].key))
        if (index := await asyncio.to_thread(_decode_index, data)) is not None:
            joined.commits += index.commits
        if len(joined.commits) > _INDEX_COMMITS_MAX:
            raise MergePostponed(f"the builds have over {_INDEX_COMMITS_MAX} recent commits")
        return index is not None

    if not all(await map_concurrently(add, builds)):
        if joined.commits:
            raise MergePostponed("only some of the builds have a transaction index")
        return b""
    keys = await asyncio.to_thread(encode_index, joined if joined.commits else None)
    return pack_values(map(bytes, state_pack([(key, None) for key in keys])))


def _decode_index(data: bytes | None) -> BuildTransactions | None:
    if data is None:
        # It is under an earlier day if the build's first segment has been deleted.
        raise MergePostponed("the transaction index of a build was not found")
    try:
        return decode_index(key for value in unpack_values(data) for key, _ in state_entries(value))
    except LogDamaged, ObjectDamaged:
        return None
