"""The uploader's side of the permit protocol: grant, announce, upload, commit."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from msgspec import Struct

from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.connection.fencing_driver import Fencing
from sprawl.cloud.connection.peer_requests import (
    AnnounceObjects,
    CommitObjects,
    GrantedPermit,
    RequestPermit,
)
from sprawl.cloud.plan.interfaces import Peers
from sprawl.cloud.plan.permits import Epochs, Sequences
from sprawl.cloud.plan.window_queries import ALL_SLOTS
from sprawl.errors import SprawlError, Unavailable
from sprawl.log.catalogue.manifest_records import SlotSequence
from sprawl.rpc.request import PeerRequest


class CoordinatorUnavailable(Unavailable):
    """A request to the coordinator failed, possibly only because of a leader change."""


class PermitRevoked(CoordinatorUnavailable):
    """An upload must restart, because a slot's epoch, the coordinator or the prefix changed."""


class Assignment(Struct, frozen=True):
    """The slots that this node uploads, and the node id and epoch of the coordinator."""

    slots: Epochs
    coordinator: tuple[str | None, int] = (None, 0)

    def includes(self, other: Assignment) -> bool:
        """Return whether an upload started under ``other`` is still valid under this assignment."""
        return self.coordinator == other.coordinator and other.slots.items() <= self.slots.items()


class HeldPermit(Struct, frozen=True):
    """The coordinator's permission for this node to upload the slots in ``assignment``.

    ``number`` identifies the permit. ``covered`` has each slot's last uploaded sequence.
    """

    number: int
    assignment: Assignment
    covered: list[SlotSequence]


class CoordinatorClient:
    """Tracks the slots this node must upload, and calls the local or remote coordinator.

    A failed request raises CoordinatorUnavailable.
    """

    def __init__(
        self, recorder: Recorder, fencing: Fencing, peers: Callable[[], Peers | None]
    ) -> None:
        self._recorder: Final = recorder
        self._fencing: Final = fencing
        self._peers: Final = peers
        self.assignment: Assignment | None = None
        """None on a standalone node, which uploads whole windows without permits."""

    def refresh_assignment(self) -> bool:
        """Reload the slots that this node must upload into ``assignment``.

        Return True if it gained slots, or if a slot's epoch or the coordinator changed.
        """
        before, self.assignment = self.assignment, self._current_assignment()
        if before is None:
            return True
        return before.slots is not self.assignment.slots and not before.includes(self.assignment)

    def require_valid(self, permit: HeldPermit | None) -> None:
        """Raise PermitRevoked if leadership has changed since an upload permit was granted."""
        if permit is not None and not self._current_assignment().includes(permit.assignment):
            raise leader_changed()

    async def request_permit(self, epochs: Epochs, lasts: Sequences) -> tuple[int, Sequences]:
        """Ask the coordinator for permission to upload slots that this node leads.

        ``epochs`` has each slot's leader epoch, and ``lasts`` the last sequence to upload. Return
        the permit number and the last sequence already uploaded for each slot that has one.
        """
        request = RequestPermit([(slot, epoch, lasts[slot]) for slot, epoch in epochs.items()])
        permit = await self._call(request, lambda me: grant_permit(self._recorder, me, request))
        return permit.number, permit.watermarks

    async def announce(self, number: int, keys: Sequence[str]) -> bool:
        """Tell the coordinator which objects will be uploaded under upload permit ``number``.

        Return False if the permit was revoked.
        """
        request = AnnounceObjects(number, list(keys))
        return await self._call(request, lambda me: self._recorder.announce(me, number, keys))

    async def commit(self, number: int) -> bool:
        """Commit the objects of upload permit ``number``. Return False if it is not active."""
        return await self._call(CommitObjects(number), lambda me: self._recorder.commit(me, number))

    async def sync_prefix(self) -> None:
        """Adopt the coordinator's bucket prefix, which ``tier fork`` may have changed."""
        with _coordinator_errors():
            await self._fencing.sync()

    def _current_assignment(self) -> Assignment:
        try:
            peers = self._peers()
            if peers is None:
                return Assignment({} if self._recorder.epoch is None else ALL_SLOTS)
            return Assignment(peers.uploads(peers.node_id), peers.coordinator())
        except Unavailable:
            # A node without a cluster leads no slots.
            return Assignment({})

    async def _call[T](self, request: PeerRequest[T], serve: Callable[[str], Awaitable[T]]) -> T:
        with _coordinator_errors():
            peers = self._peers()
            if peers is None or not peers.is_remote(0):
                return await serve("" if peers is None else peers.node_id)
            return await peers.call_coordinator(request)


async def grant_permit(recorder: Recorder, node_id: str, request: RequestPermit) -> GrantedPermit:
    """On the coordinator, serve a node's request for a permit."""
    epochs = {slot: epoch for slot, epoch, _ in request.slots}
    lasts = {slot: last for slot, _, last in request.slots}
    number, watermarks = await recorder.grant_permit(node_id, epochs, lasts)
    return GrantedPermit(number, dict(watermarks))


@contextmanager
def _coordinator_errors() -> Iterator[None]:
    try:
        yield
    except SprawlError as error:
        raise CoordinatorUnavailable(error.detail, retry_after_s=1) from error


def leader_changed() -> PermitRevoked:
    """Return the error for an upload that must restart because a slot's leader changed."""
    return PermitRevoked("a slot's leader changed during the upload", retry_after_s=1)
