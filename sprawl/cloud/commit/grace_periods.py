"""Grace periods before objects are deleted (docs/design/cloud.md, Deletion).

A released segment stays in place, where a copy of this cluster can still read it. An aborted upload
moves to the trash instead, because queries would see its messages twice after the retry. No period
counts downtime, so a clock jump deletes nothing.
"""

import asyncio
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import batched
from typing import Final

from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.store.layout import TRASH_PREFIX, receipts_expiry_ns, trash_key
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import ObjectArchived
from sprawl.limits import STATES_PUT_MAX
from sprawl.log.store.state_store import decode_counter, encode_counter
from sprawl.system.clock import SECOND_NS

RELEASED_GRACE_S: Final = 86_400
ABORTED_GRACE_S: Final = 86_400

# Followed by a segment key; the time at which this node first saw it without readable records.
_RELEASED_STATE: Final = b"released:"


async def segments_due_for_deletion(log: LocalLog, released: Collection[str]) -> list[str]:
    """Return the keys of the segments whose grace period before deletion has ended.

    ``released`` has the keys of all segments without readable records. A segment's period starts
    when it first appears there, and survives restarts.
    """
    store, disk, now_ns = log.store, log.disk, log.now_ns()

    def load() -> dict[bytes, int]:
        return {
            name: decode_counter(name, value) for name, value in store.state.items(_RELEASED_STATE)
        }

    since_ns = await asyncio.to_thread(load)
    keys = {_RELEASED_STATE + key.encode(): key for key in released}
    changed = sorted(keys.keys() ^ since_ns.keys())
    for names in batched(changed, STATES_PUT_MAX, strict=False):
        await disk.put_states(
            {name: encode_counter(now_ns) for name in names if name in keys},
            [name for name in names if name not in keys],
        )
    grace_ns = RELEASED_GRACE_S * SECOND_NS
    return [
        key for name, key in keys.items() if _has_passed(log, since_ns.get(name, now_ns), grace_ns)
    ]


async def move_to_trash(prefix: Prefix, key: str) -> None:
    """Move an object out of sight of queries and restores, if it exists.

    An archived object cannot be copied, so it is deleted at once.
    """
    with suppress(ObjectArchived):
        source, target = prefix.path + key, prefix.path + trash_key(key)
        if not await prefix.remote.copy(source, target, may_clone=True):
            return
    await prefix.delete(key)


def has_expired(log: LocalLog, aborted_ns: int) -> bool:
    """Return whether the grace period of an aborted upload has ended."""
    return _has_passed(log, aborted_ns, ABORTED_GRACE_S * SECOND_NS)


def expired_trash(log: LocalLog, objects: Iterable[ObjectInfo]) -> list[str]:
    """Return the keys in the trash whose grace period has ended."""
    return [
        info.key
        for info in objects
        if info.key.startswith(TRASH_PREFIX) and has_expired(log, info.modified_ns)
    ]


def expired_receipts(log: LocalLog, objects: Iterable[ObjectInfo]) -> list[str]:
    """Return the keys of the objects whose reservations and receipts have all expired."""
    return [
        info.key
        for info in objects
        if (expiry_ns := receipts_expiry_ns(info.key)) > 0
        and _has_passed(log, info.modified_ns, expiry_ns + 1 - info.modified_ns)
    ]


def _has_passed(log: LocalLog, since_ns: int, duration_ns: int) -> bool:
    return log.engine.clock.kept_until(since_ns, since_ns + duration_ns) <= log.now_ns()
