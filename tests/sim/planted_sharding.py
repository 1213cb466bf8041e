"""Sharding bugs that a scripted scenario must detect. Each changes the process permanently."""

from typing import Final

from sprawl.cluster.control.state_machine import Machine
from sprawl.cluster.replication.isolation import SlotIsolation
from sprawl.cluster.replication.messages import LogPosition
from sprawl.cluster.replication.snapshot_receiver import SnapshotReceiver
from sprawl.cluster.slot_copies import SlotCopies
from tests.sim.planted import LogProxy, wrap_logs


def _acks_coupled() -> None:
    """Slots without a quorum are not isolated."""
    SlotIsolation.tick = lambda _: None


def _budget_shared() -> None:
    """The uncommitted bytes of isolated slots count against the other slots."""

    class BuggyLog(LogProxy):
        def isolate(self, slots):
            self._log.isolate(slots)
            self._log.isolate([])

    wrap_logs(BuggyLog)


def _placement_unfenced() -> None:
    """A placement change starts no new epoch, so earlier acks still justify a promotion."""

    def keep_epochs(self):
        self.state.table_epoch += 1
        return 0

    Machine._advance_epochs = keep_epochs


def _newcomer_behind() -> None:
    """A node becomes a replica without catching up."""

    class BuggyLog(LogProxy):
        def is_peer_behind(self, *_) -> bool:
            return False

        def caught_up(self, _peer: int, slots: list[int], _entries_max: int) -> list[int]:
            return slots

    wrap_logs(BuggyLog)


def _drop_unconfirmed() -> None:
    """One replica's confirmation is enough to drop a surplus copy."""
    SlotCopies.replication_factor = 1


def _installing_votes() -> None:
    """A replica that dropped a slot for a snapshot reports its empty log in elections."""
    LogPosition.as_witness = lambda self, _: self


def _install_forgotten() -> None:
    """A restarted replica forgets that it was installing a snapshot."""
    SnapshotReceiver.restore = lambda *_, **__: None


def _stale_metadata_trusted() -> None:
    """Broadcast metadata still counts as current after its leader has disconnected."""

    class BuggyLog(LogProxy):
        def lose_metadata_peer(self, peer):
            pass

    wrap_logs(BuggyLog)


# Maps each bug to its patch, its scenario and a pattern for the expected failure.
SCRIPTED_BUGS: Final = {
    "acks-coupled": (_acks_coupled, "slot_without_quorum", "healthy slot is blocked"),
    "budget-shared": (_budget_shared, "slot_without_quorum", "healthy slot is blocked"),
    "placement-unfenced": (_placement_unfenced, "late_promotion", "acks from before it dropped"),
    "newcomer-behind": (_newcomer_behind, "lagging_replica", "have its committed entries"),
    "drop-unconfirmed": (_drop_unconfirmed, "lagging_replica", "leaves 2 copies"),
    "installing-votes": (_installing_votes, "election_during_snapshot", "committed entries"),
    "install-forgotten": (_install_forgotten, "election_during_snapshot", "committed entries"),
    "stale-metadata-trusted": (_stale_metadata_trusted, "stale_metadata", "trusts stale metadata"),
}
