"""Remove what a standalone node's retry of an upload does not overwrite.

The retry reuses the build's name. If retention has changed since the earlier attempt, it can have
fewer segments, or have a slot's rows in other segments.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.store.layout import object_name
from sprawl.log.catalogue.manifest_records import Record
from sprawl.log.store.state_store import decode_counter


async def discard_surplus_objects(recorder: Recorder, keys: Sequence[str]) -> None:
    """Trash the objects that belong to the same builds as ``keys``, but are not among them."""
    current, names = set(keys), set(map(object_name, keys))
    surplus = [
        info.key
        for info in await recorder.prefix.build_objects(recorder.ownership.unfinished_days())
        if object_name(info.key).partition("-")[0] in names and info.key not in current
    ]
    await recorder.discard(surplus, ())


async def delete_surplus_parts(log: LocalLog, recorded: Sequence[tuple[int, list[Record]]]) -> bool:
    """Delete the manifest parts of an interrupted commit that ``recorded`` does not replace.

    Return whether there were any.
    """

    def find() -> list[bytes]:
        keys: list[bytes] = []
        with log.catalogue.reading() as reader:
            for _, records in recorded:
                slot_key, watermark = records[-1]
                prefix = slot_key + decode_counter(slot_key, watermark).to_bytes(8)
                keys += {row.key for row in reader.parts_with_prefix(prefix)} - dict(records).keys()
        return keys

    if keys := await asyncio.to_thread(find):
        await log.disk.run_transaction(partial(log.catalogue.remove_parts, keys))
    return bool(keys)
