"""What the receiver of slot snapshots stores, and the I/O steps that it asks its driver to run."""

from typing import Final, NamedTuple

from msgspec import Struct

from sprawl.log.snapshot.messages import Mode, Page, Request

UNKNOWN_POSITION: Final = ((1 << 32) - 1, 0)
"""The former position of a lost log, which is ahead of every real one."""

ACCEPTED_POSITION: Final = (UNKNOWN_POSITION[0], 1)
"""Like ``UNKNOWN_POSITION``, after an operator has accepted the loss of the log's entries."""


class Transfer(Struct, eq=False):
    """A snapshot of some slots from one source. ``cursor`` is empty before the first page."""

    source: str
    slots: set[int]
    mode: Mode
    cursor: bytes = b""
    done_bytes: int = 0
    total_bytes: int = 0


class InstallState(Struct):
    """The receiver's durable state.

    Attributes:
        witnessed: The former (last epoch, log end) of each slot whose entries were discarded, until
            the slot has caught up with a leader.
        installing: The slots that may hold a partial snapshot. All of them are witnessed.
        transfers: The transfers that can be resumed.
    """

    witnessed: dict[int, tuple[int, int]] = {}
    installing: set[int] = set()
    transfers: list[Transfer] = []


class Progress(NamedTuple):
    """The slots that await a snapshot, and the bytes of the transfers that have begun."""

    slots: int
    done_bytes: int
    total_bytes: int


class Fetch(NamedTuple):
    """Request a page from a peer."""

    source: str
    request: Request


class Save(NamedTuple):
    """Durably store an encoded ``InstallState``."""

    state: bytes


class Drop(NamedTuple):
    """Durably discard the local data of slots."""

    slots: list[int]


class Install(NamedTuple):
    """Durably apply a page."""

    page: Page


Step = Fetch | Save | Drop | Install
