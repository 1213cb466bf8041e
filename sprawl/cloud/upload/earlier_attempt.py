"""Remove what a standalone node's retry of an upload does not overwrite.

The retry reuses the build's name. If retention has changed since the earlier attempt, it can have
fewer segments, or have a slot's rows in other segments.
"""

import asyncio
from collections.abc import Sequence

from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.store.layout import object_name
from sprawl.limits import STATES_PUT_MAX
from sprawl.log.catalogue.manifest_records import MANIFEST_STATE, Record
from sprawl.log.store.state_store import decode_counter


async def discard_surplus_objects(recorder: Recorder, keys: Sequence[str]) -> None:
    """Trash the objects that belong to the same builds as ``keys``, but are not among them."""
    current, names = set(keys), set(map(object_name, keys))
    surplus = [
        info.key
        for info in await recorder.prefix.objects()
        if object_name(info.key).partition("-")[0] in names and info.key not in current
    ]
    await recorder.discard(surplus, ())


async def delete_surplus_parts(log: LocalLog, recorded: Sequence[tuple[int, list[Record]]]) -> bool:
    """Delete the manifest parts of an interrupted commit that ``recorded`` does not replace.

    Return whether there were any.
    """

    def find() -> list[bytes]:
        names = []
        for _, records in recorded:
            slot_key, watermark = records[-1]
            prefix = MANIFEST_STATE + slot_key + decode_counter(slot_key, watermark).to_bytes(8)
            current = {MANIFEST_STATE + key for key, _ in records}
            names += [name for name, _ in log.store.state.items(prefix) if name not in current]
        return names

    if not (names := await asyncio.to_thread(find)):
        return False
    for at in range(0, len(names), STATES_PUT_MAX):
        await log.disk.put_states({}, names[at : at + STATES_PUT_MAX])
    await asyncio.to_thread(log.catalogue.reload)
    return True
