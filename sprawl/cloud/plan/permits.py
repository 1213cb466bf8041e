"""The coordinator's table of upload permits. No I/O, no clock.

- A slot belongs to at most one permit.
- A permit is revoked when the epoch of one of its slots changes, unless its build is verified. A
  verified build is committed even if its node fails.
- Permit numbers are unique across coordinators.

The high bits of a permit number are the coordinator epoch. Object names include the number, so a
deposed leader cannot overwrite a later build. Permits are not stored: a new coordinator completes
the open builds from their manifests, and discards all other unfinished uploads.
"""

from collections.abc import Callable, Mapping
from typing import Final

from msgspec import Struct

from sprawl.cloud.store.layout import object_name
from sprawl.errors import InvalidRequest

Epochs = Mapping[int, int]
"""Maps slots to epochs."""

Sequences = Mapping[int, int]
"""Maps slots to sequence numbers."""

# A permit number has the coordinator epoch in its high bits and a counter in its low bits.
_COUNT_BITS: Final = 32
_PERMIT_NUMBER_MODULUS: Final = 1 << 63


class Permit(Struct):
    """Permission for one node to upload and commit slots up to the sequences in ``lasts``.

    ``number`` makes the object names unique. ``keys`` are the announced objects, of one or more
    builds in log order.
    """

    number: int
    node_id: str
    epochs: Epochs
    lasts: Sequences
    keys: tuple[str, ...] = ()
    is_verified: bool = False
    is_committing: bool = False
    """Whether the log may already name this build as being committed."""


class Permits:
    """The coordinator's table of active upload permits, at most one per node.

    ``led`` returns the slots that a node leads now, with their epochs.
    """

    def __init__(self, led: Callable[[str], Epochs]) -> None:
        self._slots_led_by: Final = led
        self._issued_count = 0
        self._active: dict[str, Permit] = {}
        # Each node's last revoked permit. The node may keep uploading and try to commit it later.
        self._revoked: dict[str, Permit] = {}
        self.orphaned_keys: Final[set[str]] = set()
        """Objects that may exist but will never be committed. The caller removes deleted keys."""

    @property
    def is_busy(self) -> bool:
        """Whether the bucket may have objects that are neither committed nor removed."""
        return bool(self.orphaned_keys) or any(
            one.keys or one.is_verified for one in self._active.values()
        )

    @property
    def verified(self) -> list[Permit]:
        """The upload permits whose objects were uploaded and verified, and await their commit."""
        return [permit for permit in self._active.values() if permit.is_verified]

    @property
    def names(self) -> set[str]:
        """The object names announced under active permits, which cleanup must keep."""
        return {
            name
            for permit in self._active.values()
            for key in permit.keys
            if (name := object_name(key))
        }

    def clear(self) -> None:
        """Forget all permits on a coordinator change. The next coordinator scans the bucket."""
        self._active.clear()
        self._revoked.clear()
        self.orphaned_keys.clear()

    def revoke_stale(self) -> None:
        """Revoke the permits of nodes that no longer lead all of their slots in the same epoch."""
        for permit in list(self._active.values()):
            if not self._leads_all_slots(permit.node_id, permit.epochs):
                self.revoke(permit.node_id)

    def revoke(self, node_id: str) -> None:
        """Revoke a node's upload permit and queue its objects for cleanup.

        A permit whose objects are already verified stays active, and will be committed.
        """
        permit = self._active.get(node_id)
        if permit is not None and not permit.is_verified:
            self._revoked[node_id] = self._active.pop(node_id)
            self.orphaned_keys.update(permit.keys)

    def issue(self, node_id: str, epochs: Epochs, lasts: Sequences, epoch: int) -> Permit | None:
        """Issue an upload permit to a node, or return None if that is not possible yet.

        ``epochs`` has each slot's leader epoch, and ``lasts`` the last sequence to upload.
        ``epoch`` is the coordinator's own, and makes the permit number unique. The node must lead
        the slots and hold no permit, and no commit or cleanup may be pending.
        """
        self.revoke_stale()
        if self.orphaned_keys or self.verified or node_id in self._active:
            return None
        if not self._leads_all_slots(node_id, epochs):
            return None
        self._issued_count += 1
        number = ((epoch << _COUNT_BITS) + self._issued_count) % _PERMIT_NUMBER_MODULUS
        permit = self._active[node_id] = Permit(number, node_id, epochs, lasts)
        return permit

    def announce(self, node_id: str, number: int, keys: tuple[str, ...]) -> bool:
        """Record the objects that a node will upload under permit ``number``.

        Return False if that permit is not active. Raises InvalidRequest for a key that is not that
        of a segment, manifest or topics object.
        """
        for key in keys:
            if not object_name(key):
                raise InvalidRequest(f"{key[:128]!r} is not the key of a build object")
        permit = self._active_permit(node_id, number)
        if permit is not None and not permit.is_verified:
            permit.keys = keys
        return permit is not None

    def verify(self, node_id: str, number: int) -> bool:
        """Record that a node has uploaded and verified all objects of permit ``number``.

        Return False if that permit is not active.
        """
        if (permit := self._active_permit(node_id, number)) is not None:
            permit.is_verified = True
            return True
        if (ended := self._revoked.get(node_id)) is not None and ended.number == number:
            # Some objects may have been uploaded after the first cleanup.
            self.orphaned_keys.update(ended.keys)
        return False

    def invalidate(self, permit: Permit) -> None:
        """Revoke a verified permit whose objects are corrupt, unless its commit has begun."""
        if self._active.get(permit.node_id) is permit and not permit.is_committing:
            permit.is_verified = False
            self.revoke(permit.node_id)

    def end(self, permit: Permit) -> None:
        """Remove an upload permit once its objects are committed to the log."""
        if self._active.get(permit.node_id) is permit:
            del self._active[permit.node_id]

    def _active_permit(self, node_id: str, number: int) -> Permit | None:
        self.revoke_stale()
        permit = self._active.get(node_id)
        return permit if permit is not None and permit.number == number else None

    def _leads_all_slots(self, node_id: str, epochs: Epochs) -> bool:
        return epochs.items() <= self._slots_led_by(node_id).items()
