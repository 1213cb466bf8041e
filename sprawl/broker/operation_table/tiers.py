"""The administration of the storage tiers."""

from typing import Any, Final

from sprawl.broker.operation_table.row import Row
from sprawl.broker.storage.compaction import FindCompaction
from sprawl.broker.storage.compaction_worker import PhaseRequest

ROWS: Final[tuple[Row[Any], ...]] = (
    Row(PhaseRequest, None, lambda it, op: it.broker.storage.compactions.worker.advance(op)),
    Row(
        FindCompaction,
        None,
        lambda it, op: it.broker.storage.compactions.find_local(op.compaction_id),
    ),
)
