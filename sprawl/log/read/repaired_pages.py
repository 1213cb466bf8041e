"""Complete a reader's page that has corrupt batches, so that it gets a gap only for lost ones."""

from functools import partial

from sprawl.errors import Unavailable
from sprawl.log.read.pages import ColdWant, FindCold, Parts, Want
from sprawl.log.repair.batches import BatchRepair
from sprawl.log.store.read_pool import Run


async def repair_page(
    repair: BatchRepair, run: Run, find_cold: FindCold | None, want: Want, parts: Parts
) -> Parts | ColdWant:
    """Replace the corrupt batches of ``parts``, and end it before one that may yet be repaired.

    If that is its first batch, return the batch's location in the cloud or raise Unavailable.
    """
    topic_id, partition, *_ = want
    repairs = await repair.repair(topic_id, partition, parts.located)
    located, data = [], []
    for batch, part in zip(parts.located, parts.data, strict=True):
        if batch.lsn not in repairs.pending:
            located.append(batch)
            data.append(repairs.found.get(batch.lsn, part))
        elif located:
            return Parts(batch.base, located, data, parts.gaps)
        else:
            if find_cold is not None:
                cold = await run(partial(find_cold, topic_id, partition, batch.base, 0))
                if cold is not None and cold.first <= batch.base:
                    return ColdWant(want, cold, min(cold.last + 1, want[4]))
            raise Unavailable(f"offset {batch.base} is corrupt: {repairs.why}", retry_after_s=1)
    return Parts(parts.end, located, data, parts.gaps)
