"""The disk tier's repair operations, gathered for replication."""

from collections.abc import Sequence
from typing import Final

from sprawl.log.open_log import OpenLog
from sprawl.log.repair.batches import BatchRepair
from sprawl.log.repair.entry_parser import header_of, scan_entries
from sprawl.log.repair.messages import Entries, Peers, Wanted
from sprawl.log.repair.quarantined_log import QuarantinedLog
from sprawl.log.repair.source import EntrySource


class DiskRepairs:
    """Repairs the local log and its ``quarantined`` predecessor, and serves their entries."""

    def __init__(self, log: OpenLog, batch_repair: BatchRepair) -> None:
        self._replicas: Final = log.engine.replicas
        self._log: Final = log
        self._batch_repair: Final = batch_repair
        self.quarantined: Final = QuarantinedLog(log)
        self.repair_batches: Final = batch_repair.round

    def connect(self, peers: Peers) -> None:
        """Set the nodes from which corrupt batches are fetched."""
        self._batch_repair.peers = peers

    async def read(self, wanted: Sequence[Wanted]) -> Entries:
        """Return the wanted entries for a peer, whether or not they are committed."""
        log = self._log
        if not log.replica.is_replica:
            return Entries()
        found = await self.quarantined.read(wanted)
        if found.intact or found.is_partial:
            # The peer asks again for what is still missing, which the new log may have.
            found.is_partial |= len(found.intact) < len(wanted) and not found.is_repairing
            return found
        ends = {one.slot: (one.end, one.committed) for one in self._replicas.positions()}
        stored = [one for one in wanted if one.first < ends.get(one.slot, (0, 0))[0]]
        if not stored:
            return found
        await log.committer.flush_journal()
        own = await log.index_repair.run(lambda: self._create_entry_source().read(stored))
        own.corrupt += found.corrupt
        present = {(one.slot, one.sequence) for one in map(header_of, own.intact)}
        own.removed = [
            (one.slot, one.first)
            for one in stored
            if one.first < ends[one.slot][1] and (one.slot, one.first) not in present
        ]
        return own

    def _create_entry_source(self) -> EntrySource:
        store, windows = self._log.store, self._log.windows.all
        sealed_lsn = windows[-1].end_lsn if windows else store.start_lsn()
        return EntrySource(
            store,
            windows,
            lambda: scan_entries(store.payloads, sealed_lsn, store.payloads.bounds()[1]),
        )
