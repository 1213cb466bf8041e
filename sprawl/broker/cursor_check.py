"""Reject a subscription's start cursor if the log was restored after the cursor was issued.

A seek cannot wait for I/O, so it only checks messages in memory. This module runs the check of a
topic read, which also covers the disk and cloud tiers.
"""

import orjson

from sprawl._native import cursor_decode, cursor_encode
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine, Reader
from sprawl.errors import Expired, InvalidRequest, SprawlError

_Entry = tuple[int, int, int, int]
"""A cursor entry: topic id, partition, stamp and next offset."""


async def reject_diverged_cursor(engine: Engine, disk: DiskWaits, start: str, now_ns: int) -> None:
    """Raise Expired (``cursor_diverged``) if cursor ``start`` is past messages lost in a restore.

    The error carries a cursor to resume from. Raises Unavailable if a tier cannot be read. Other
    invalid positions are left to the seek.
    """
    if not start.startswith("cursor:"):
        return
    try:
        entries = cursor_decode(start.removeprefix("cursor:"))
    except InvalidRequest:
        return
    topics = engine.topics_for_segment(sorted({entry[0] for entry in entries}))
    names = {topic_id: name for topic_id, name, _ in topics}
    rewound: dict[_Entry, _Entry] = {}
    for entry in entries:
        topic = names.get(entry[0])
        reader = None if topic is None else _open_reader(engine, topic, entry, now_ns)
        if reader is not None and (offset := await _first_unseen(reader, disk, now_ns)) is not None:
            rewound[entry] = (*entry[:3], offset)
    if rewound:
        _, partition, _, offset = next(iter(rewound.values()))
        cursor = cursor_encode([rewound.get(entry, entry) for entry in entries])
        raise Expired(
            "the log was restored to an earlier state after this cursor was issued: messages of "
            f"partition {partition} from offset {offset} on were lost and their ids are reused; "
            f"resume with from=cursor:{cursor}",
            code="cursor_diverged",
            members={"cursor": cursor},
        )


def _open_reader(engine: Engine, topic: str, entry: _Entry, now_ns: int) -> Reader | None:
    """Open a reader at a cursor's position in one partition. Return None if that does not exist."""

    def open_at(start: str) -> Reader:
        query = f"partition={entry[1]}&from={start}"
        return engine.reader(topic, query.encode(), "ndjson", None, now_ns)

    try:
        return open_at(f"cursor:{cursor_encode([entry])}")
    except SprawlError as error:
        if error.code != "offset_out_of_range":
            return None
    # A follower's log can end before the cursor. Check the messages that it has.
    ((*_, end),) = cursor_decode(open_at("latest").cursor)
    return open_at(f"cursor:{cursor_encode([(*entry[:3], end)])}")


async def _first_unseen(reader: Reader, disk: DiskWaits, now_ns: int) -> int | None:
    """Return the offset that ``reader`` rewinds to because the log was restored, or None."""
    if (want := reader.want) is not None:
        _, _, _, since_ns, *_ = want
        if since_ns:  # The check looks up a time. Any other request only loads messages.
            reader.feed(await disk.page(want))
    for line in (reader.pull(1, 0, now_ns) or b"").splitlines():
        match orjson.loads(line):
            case {"gap": {"reason": "restored", "to": int(offset)}}:
                return offset
    return None
