"""The state records with which a standalone node repeats a cloud build after a restart.

A build of one window with normal compression needs no record.
"""

from typing import Final

from msgspec import Struct, msgpack

from sprawl.log.index.windows import Window
from sprawl.log.store.state_store import StateStore
from sprawl.util.decoding import prepared

# Followed by the build's first LSN.
_BUILD_STATE: Final = b"started-build:"


class BuildRecord(Struct, array_like=True, frozen=True):
    """The log range and the options of a build. Field order is a stored format."""

    first_lsn: int
    end_lsn: int
    newest_ns: int
    is_combined: bool
    compresses_lightly: bool
    is_committed: bool
    """Maintained only for a build of several windows."""

    @property
    def key(self) -> bytes:
        """The key of the state record."""
        return _BUILD_STATE + self.first_lsn.to_bytes(8)

    def includes(self, window: Window) -> bool:
        """Return whether the build was made from ``window``."""
        is_in_range = self.first_lsn <= window.first_lsn < self.end_lsn
        return is_in_range and window.newest_ns <= self.newest_ns


def load_build_records(state: StateStore) -> list[BuildRecord]:
    """Return the stored records. Some may be of deleted windows."""
    values = (value for _, value in state.items(_BUILD_STATE))
    return [msgpack.decode(value, type=prepared(BuildRecord)) for value in values]


def load_unfinished_combined(state: StateStore) -> list[BuildRecord]:
    """Return the builds of several windows that may have to be repeated."""
    return [one for one in load_build_records(state) if one.is_combined and not one.is_committed]
