"""Reject a subscription's start cursor if the log was restored after the cursor was issued.

A seek cannot wait for I/O, so it only checks messages in memory. This module runs the check of a
topic read, which also covers the disk and cloud tiers, on the leader of each partition.
"""

from collections.abc import Sequence

import orjson

from sprawl._native import Engine, Reader, cursor_decode, cursor_encode
from sprawl.broker.disk_waits import DiskWaits
from sprawl.delivery.rpc.messages import CursorEntry
from sprawl.delivery.subscriptions.positions import PositionResolver, cursor_entries
from sprawl.errors import Expired, SprawlError


async def reject_diverged_cursor(
    engine: Engine, disk: DiskWaits, positions: PositionResolver, start: str, now_ns: int
) -> None:
    """Raise Expired (``cursor_diverged``) if cursor ``start`` is past messages lost in a restore.

    The error carries a cursor to resume from. Raises Unavailable if a tier cannot be read. Other
    invalid positions are left to the seek.
    """
    if not (entries := cursor_entries(start)):
        return
    if positions.is_local:
        found = await rewind_cursor(engine, disk, entries, now_ns)
    else:
        found = await positions.check_cursor(_with_topic_names(engine, entries))
    if rewound := {entry[:2]: entry for entry in sorted(found)}:
        _, partition, _, offset = next(iter(rewound.values()))
        cursor = cursor_encode([rewound.get(entry[:2], entry) for entry in entries])
        raise Expired(
            "the log was restored or lost replicas after this cursor was issued: messages of "
            f"partition {partition} from offset {offset} on were lost and their ids are reused; "
            f"resume with from=cursor:{cursor}",
            code="cursor_diverged",
            members={"cursor": cursor},
        )


async def rewind_cursor(
    engine: Engine, disk: DiskWaits, entries: Sequence[CursorEntry], now_ns: int
) -> list[CursorEntry]:
    """Return the diverged entries of local partitions, rewound to their first unseen message."""
    rewound = []
    for topic, entry in _with_topic_names(engine, entries):
        reader = _open_reader(engine, topic, entry, now_ns)
        if (
            reader is not None
            and (offset := await _rewind_offset(reader, disk, now_ns)) is not None
        ):
            rewound.append((*entry[:3], offset))
    return rewound


def _with_topic_names(
    engine: Engine, entries: Sequence[CursorEntry]
) -> list[tuple[str, CursorEntry]]:
    """Pair each entry with its topic's name, omitting unknown topics."""
    topics = engine.topics.for_segment(sorted({entry[0] for entry in entries}))
    names = {topic_id: name for topic_id, name, _ in topics if name is not None}
    return [(names[entry[0]], entry) for entry in entries if entry[0] in names]


def _open_reader(engine: Engine, topic: str, entry: CursorEntry, now_ns: int) -> Reader | None:
    """Open a reader at a cursor's position in one partition. Return None if that does not exist."""

    def open_at(start: str) -> Reader:
        query = f"partition={entry[1]}&from={start}"
        return engine.reader(topic, query.encode(), "ndjson", None, now_ns)

    try:
        return open_at(f"cursor:{cursor_encode([entry])}")
    except SprawlError as error:
        if error.code != "offset_out_of_range":
            return None
    # The log can end before the cursor. Check the messages that it has.
    ((*_, end),) = cursor_decode(open_at("latest").cursor)
    return open_at(f"cursor:{cursor_encode([(*entry[:3], end)])}")


async def _rewind_offset(reader: Reader, disk: DiskWaits, now_ns: int) -> int | None:
    """Return the offset that ``reader`` rewinds to because the log was restored, or None."""
    # The check looks up a time. Any other request only loads messages.
    if (want := reader.want) is not None and want.since_ns:
        reader.feed(await disk.page(want))
    for line in (reader.pull(1, 0, now_ns) or b"").splitlines():
        match orjson.loads(line):
            case {"gap": {"reason": "restored", "to": int(offset)}}:
                return offset
    return None
