"""Bugs in uploads and in the cleanup of the bucket."""

import dataclasses
from typing import Final

from sprawl.cloud.cleanup.janitor import Janitor
from sprawl.cloud.cleanup.restorable_ends import RestorableEnds
from sprawl.cloud.commit.slot_leaders import SlotLeaders
from sprawl.cloud.commit.slot_requests import ListSegments
from sprawl.cloud.plan.permits import Permits
from sprawl.cloud.plan.planner import Listed, UploadPlanner
from sprawl.cloud.store.layout import object_name
from sprawl.cloud.upload.coordinator_client import CoordinatorClient
from sprawl.cloud.upload.worker import SegmentBuildHandlers
from sprawl.node import node
from sprawl.worker.work import Response
from tests.simulation.planted_bugs.bug import PlantedBug


def _moved_unverified() -> None:
    """Uploaded objects are not verified."""
    SegmentBuildHandlers.check = lambda *_: Response({"is_equal": True})


def _bucket_left() -> None:
    """A new coordinator does not delete orphaned objects."""
    cleared = Janitor.clean_up

    async def buggy(self: Janitor) -> Listed:
        return dataclasses.replace(await cleared(self), objects=())

    Janitor.clean_up = buggy


def _grant_outlives() -> None:
    """A deposed leader can still commit its upload, duplicating its successor's."""
    Permits._leads_all_slots = lambda *_: True
    CoordinatorClient.require_valid = lambda *_: None


def _windows_passed() -> None:
    """A leader that gains slots does not revisit the log segments it has already uploaded."""
    assign = UploadPlanner._restart_for_new_slots

    def going_on(self: UploadPlanner) -> None:
        moved_lsn = self._uploaded_lsn
        assign(self)
        self._uploaded_lsn = moved_lsn

    UploadPlanner._restart_for_new_slots = going_on


def _uploads_cleared() -> None:
    """The coordinator deletes the objects of uploads in progress."""
    Permits.names = property(lambda _: set())


def _unknown_objects_deleted() -> None:
    """The coordinator deletes the objects that none of its own slots references."""
    require = SlotLeaders.require

    async def ask_self(self, operation, epoch, *slots):
        if isinstance(operation, ListSegments):
            slots = (self._local_service.log.led_epochs(),)
        return await require(self, operation, epoch, *slots)

    async def unreferenced(_self, objects, named):
        return tuple(info for info in objects if object_name(info.key) not in {"", *named})

    SlotLeaders.require, Janitor._sweep_unreferenced = ask_self, unreferenced


def _compacted_past_recovery_point() -> None:
    """A transaction that a restore would hide replaces the earlier values of its keys."""

    async def unlimited(_self, partitions):
        return partitions

    RestorableEnds.limit = unlimited


def _rehearsal_accepts_peers() -> None:
    """A rehearsal keeps its cluster port open."""
    node.is_rehearsal = lambda _: False


# These match only within the list of each partition's copies, because a timeout has digits too.
_MISSING: Final = r"\[[^]]*0[^]]*\] copies"
_DUPLICATED: Final = r"\[[^]]*2[^]]*\] copies"

BUGS: Final = {
    "rehearsal-accepts-peers": PlantedBug(
        _rehearsal_accepts_peers, "rehearsal_at_a_members_address_stays_alone", "reached"
    ),
    "compacted-past-recovery-point": PlantedBug(
        _compacted_past_recovery_point, "hidden_transaction_loses_no_key", "a key is lost"
    ),
    "moved-unverified": PlantedBug(_moved_unverified, "truncated_upload", _MISSING),
    # An orphaned manifest counts as a second copy.
    "bucket-left": PlantedBug(
        _bucket_left, "crash_during_upload", f"orphaned objects|{_DUPLICATED}"
    ),
    "grant-outlives": PlantedBug(_grant_outlives, "two_leaders_upload", _DUPLICATED),
    "windows-passed": PlantedBug(_windows_passed, "transfer_during_upload", _MISSING),
    "uploads-cleared": PlantedBug(_uploads_cleared, "cleanup_during_upload", _MISSING),
    "unknown-objects-deleted": PlantedBug(
        _unknown_objects_deleted, "cleanup_during_upload", _MISSING
    ),
}
