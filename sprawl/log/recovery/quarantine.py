"""Decide at startup whether to replace a corrupt log, and when to delete the replaced one.

``staged_log`` moves the files, and ``sprawl.log.repair.quarantined_log`` repairs them.
"""

import logging
from contextlib import suppress
from typing import Final

from sprawl.common.model import start_of
from sprawl.errors import LogDamaged
from sprawl.log.catalogue.bucket_identity import BINDING_STATE, CLUSTER_STATE, HISTORY_STATE
from sprawl.log.index.builder import PRUNED_STATE
from sprawl.log.recovery.replica_status import (
    LOST_REPLICA,
    REPAIRABLE,
    REPAIRING_STATE,
    SHARED_REPLICA,
)
from sprawl.log.recovery.scan import UnindexedCorruption
from sprawl.log.recovery.staged_log import (
    delete_quarantined_log,
    has_quarantined_log,
    keep_quarantined_log,
    quarantine_log,
)
from sprawl.log.recovery.tail import open_journal
from sprawl.log.store.boot_records import BootHistory
from sprawl.log.store.log_store import REPLICA_STATE, LogStore
from sprawl.system.clock import Clock

_log: Final = logging.getLogger("sprawl.log")


def quarantine_corrupt_log(
    store: LogStore, boots: BootHistory, clock: Clock, error: LogDamaged
) -> None:
    """Close a corrupt log and replace it with an empty one. Raise ``error`` if it has no peers."""
    directory = store.path.parent
    with store:
        if store.state.get(REPLICA_STATE) not in {LOST_REPLICA, SHARED_REPLICA}:
            raise error
        # The failed recovery was rolled back, and the repair needs the journal's commits.
        with suppress(LogDamaged):
            open_journal(store, boots)
        # The replacement keeps the bucket identity.
        names = (CLUSTER_STATE, HISTORY_STATE, BINDING_STATE)
        kept = {name: value for name in names if (value := store.state.get(name)) is not None}
    _log.error("%s: this node will repair its log from other replicas", error.detail)
    # An earlier quarantined log stays, and lacks what this one has acknowledged since.
    if not has_quarantined_log(directory):
        kept[REPAIRING_STATE] = REPAIRABLE if isinstance(error, UnindexedCorruption) else b"other"
    quarantine_log(directory, boots.last_log_boot, clock, kept)


def dispose_of_quarantined_log(store: LogStore, boot_number: int) -> None:
    """Delete the quarantined corrupt log once ``store`` has replaced its data.

    If ``store`` lacks batches that its source had pruned, keep the old log: it may hold the last
    copy of some messages.
    """
    directory = store.path.parent
    if store.state.get(REPLICA_STATE) == LOST_REPLICA or not has_quarantined_log(directory):
        return
    if next(store.state.items(PRUNED_STATE), None) is None:
        delete_quarantined_log(directory)
        return
    _log.warning(
        "The corrupt log is in %s: remove it once /v1/tiers shows lacking_slots 0 and no corruption",
        keep_quarantined_log(directory, start_of(boot_number)),
    )
