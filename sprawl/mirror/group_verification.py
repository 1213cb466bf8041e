"""Compare the group offsets of two clusters while the source's consumers keep committing."""

import asyncio
import time
from collections.abc import Collection
from typing import Final

from sprawl.mirror.groups import Commit, GroupReader
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.selection import Partition, Selection

_POLL_S: Final = 1

_Offsets = dict[tuple[str, Partition], Commit]
Difference = tuple[Partition | None, str]


async def compare_groups(
    source: KafkaCluster,
    listener: KafkaCluster,
    selection: Selection,
    topics: Collection[str],
    catch_up_s: float,
) -> list[Difference]:
    """Return the offsets that do not reach the target within ``catch_up_s``. Raise SprawlError."""
    deadline_s = time.monotonic() + catch_up_s
    waiting, problems = await _read_offsets(source, selection, topics)
    while True:
        stored, target_problems = await _read_offsets(listener, selection, topics)
        latest, _ = await _read_offsets(source, selection, topics)
        waiting = {
            key: first
            for key, first in waiting.items()
            if not _is_copied(stored.get(key), first, latest.get(key, first))
        }
        if not waiting or time.monotonic() > deadline_s:
            break
        await asyncio.sleep(_POLL_S)
    for (group, partition), commit in waiting.items():
        found = stored.get((group, partition))
        state = "has no offset" if found is None else f"is at offset {found.offset}"
        problems.append((partition, f"group {group} {state} in the target, not {commit.offset}"))
    return problems + target_problems


def _is_copied(stored: Commit | None, first: Commit, latest: Commit) -> bool:
    if stored is None:
        return False
    low, high = sorted((first.offset, latest.offset))
    # A copied offset has no leader epoch, so a consumer that has already moved committed this one.
    return low <= stored.offset <= high or stored.leader_epoch >= 0


async def _read_offsets(
    cluster: KafkaCluster, selection: Selection, topics: Collection[str]
) -> tuple[_Offsets, list[Difference]]:
    listing = await GroupReader(cluster, selection, topics).read()
    offsets: _Offsets = {}
    problems: list[Difference] = [(None, listing.error)] if listing.error else []
    for group in listing.groups:
        if group.obstacle:
            problems.append(
                (None, f"group {group.name} of {cluster.description}: {group.obstacle}")
            )
        else:
            offsets |= {(group.name, at): commit for at, commit in group.offsets.items()}
    return offsets, problems
