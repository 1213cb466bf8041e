"""Who may upload which slots: what the home keeps of the moves that are under way.

In: what leaders ask for and say, and who leads which slots now. Out: grants, the builds that are to be recorded, the
objects that never will be. Invariants: no slot is in two grants; a grant ends with the epoch of any of its slots, unless
its build was verified by then: that one is recorded, whatever happens to its node; no two grants of any homes have one
number. No I/O, no clock. Source: docs/design/cloud.md, Several nodes.
"""

from collections.abc import Callable, Mapping
from typing import Final

from msgspec import Struct

from sprawl.errors import InvalidRequest
from sprawl.log.cloud.layout import object_name

Epochs = Mapping[int, int]
"""Slots, each with its epoch."""

Sequences = Mapping[int, int]
"""Slots, each with a slot sequence."""

# A number is the leadership of the home, then a count.
_COUNT_BITS: Final = 32
_NUMBERS: Final = 1 << 63


class Grant(Struct):
    """A node may build, put and have recorded what some slots hold up to ``lasts``.

    ``number`` goes into the names of its objects, ``keys`` are these.
    """

    number: int
    node_id: str
    epochs: Epochs
    lasts: Sequences
    keys: tuple[str, ...] = ()
    is_verified: bool = False
    is_named: bool = False
    """Whether the log may say that its build is being recorded."""


class Grants:
    """Those of one process; ``led`` tells which slots a node leads now."""

    def __init__(self, led: Callable[[str], Epochs]) -> None:
        self._led: Final = led
        self._count = 0
        self._given: dict[str, Grant] = {}
        # The last one of each node that ended unrecorded: the node may go on with it, and say so later.
        self._revoked: dict[str, Grant] = {}
        self.litter: Final[set[str]] = set()
        """Keys of objects that may be there and are never recorded; who has removed them takes them out."""

    @property
    def is_busy(self) -> bool:
        """Whether objects may be in the bucket that are neither recorded nor removed."""
        return bool(self.litter) or any(one.keys or one.is_verified for one in self._given.values())

    @property
    def verified(self) -> list[Grant]:
        """Those whose builds are to be recorded."""
        return [grant for grant in self._given.values() if grant.is_verified]

    @property
    def names(self) -> set[str]:
        """What is or may be in the bucket, and may still be recorded."""
        return {
            name
            for grant in self._given.values()
            for key in grant.keys
            if (name := object_name(key))
        }

    def clear(self) -> None:
        """The leadership has ended, or another begins: whoever leads next looks at the whole bucket."""
        self._given.clear()
        self._revoked.clear()
        self.litter.clear()

    def revoke_stale(self) -> None:
        """Ends the grants of nodes that do not lead all of their slots any more."""
        for grant in list(self._given.values()):
            if not self._leads(grant.node_id, grant.epochs):
                self.revoke(grant.node_id)

    def revoke(self, node_id: str) -> None:
        """Ends the grant of a node, unless its build was verified."""
        grant = self._given.get(node_id)
        if grant is not None and not grant.is_verified:
            self._revoked[node_id] = self._given.pop(node_id)
            self.litter.update(grant.keys)

    def give(self, node_id: str, epochs: Epochs, lasts: Sequences, leadership: int) -> Grant | None:
        """A new grant; None unless the node leads the slots, has no other one, and nothing waits to be recorded or removed."""
        self.revoke_stale()
        if self.litter or self.verified or node_id in self._given:
            return None
        if not self._leads(node_id, epochs):
            return None
        self._count += 1
        number = ((leadership << _COUNT_BITS) + self._count) % _NUMBERS
        grant = self._given[node_id] = Grant(number, node_id, epochs, lasts)
        return grant

    def announce(self, node_id: str, number: int, keys: tuple[str, ...]) -> bool:
        """Notes which objects a node is about to put; False when its grant has ended.

        Raises InvalidRequest for a key that no build has.
        """
        for key in keys:
            if not object_name(key):
                raise InvalidRequest(f"{key[:128]!r} is no object of a build")
        grant = self._holding(node_id, number)
        if grant is not None and not grant.is_verified:
            grant.keys = keys
        return grant is not None

    def verify(self, node_id: str, number: int) -> bool:
        """A node has read all of its objects back; False when its grant has ended."""
        if (grant := self._holding(node_id, number)) is not None:
            grant.is_verified = True
            return True
        if (ended := self._revoked.get(node_id)) is not None and ended.number == number:
            # Some of them were put after they had been removed.
            self.litter.update(ended.keys)
        return False

    def doubt(self, grant: Grant) -> None:
        """Its objects are not what was read back: it ends, unless some of its slots may name them."""
        if self._given.get(grant.node_id) is grant and not grant.is_named:
            grant.is_verified = False
            self.revoke(grant.node_id)

    def end(self, grant: Grant) -> None:
        """Its build is recorded."""
        if self._given.get(grant.node_id) is grant:
            del self._given[grant.node_id]

    def _holding(self, node_id: str, number: int) -> Grant | None:
        self.revoke_stale()
        grant = self._given.get(node_id)
        return grant if grant is not None and grant.number == number else None

    def _leads(self, node_id: str, epochs: Epochs) -> bool:
        return epochs.items() <= self._led(node_id).items()
