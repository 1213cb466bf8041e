"""Reject writes to a new cluster until it has its expected nodes.

A marker file keeps their number across restarts. It is removed once the cluster has formed, so the
number has no effect on a cluster that later loses or removes nodes.
"""

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

from sprawl.cluster.control import ClusterState
from sprawl.errors import StartError
from sprawl.limits import REPLICAS_WANTED_COUNT
from sprawl.log.store.filesystem import sync_folder
from sprawl.system.atomic_files import write_atomically

_log: Final = logging.getLogger("sprawl.cluster")

_MARKER_NAME: Final = "forming"


class Formation:
    """Tracks whether this node's cluster still waits for its ``expected_count`` first nodes.

    ``configured_count`` is ``-bootstrapExpect``. If it is set, it overrides any other number.
    """

    def __init__(self, directory: Path, configured_count: int | None) -> None:
        self._marker: Final = directory / _MARKER_NAME
        self._configured_count: Final = configured_count
        self.is_pending = self._marker.exists()
        stored = self._marker.read_bytes() if self.is_pending else b""
        self._default_count = int(stored) if stored.isdigit() else 1

    @property
    def expected_count(self) -> int:
        """The number of storage nodes that the cluster needs in order to form."""
        return self._default_count if self._configured_count is None else self._configured_count

    def record(self, default_count: int, *, is_pending: bool) -> None:
        """Store the state of the cluster that this node creates or joins. Blocks."""
        self._default_count = default_count
        is_pending = is_pending and self.expected_count > 1
        if not (is_pending or self.is_pending):
            return
        try:
            if is_pending:
                write_atomically(self._marker, b"%d" % self.expected_count, mode=0o600)
            else:
                self._marker.unlink(missing_ok=True)
            sync_folder(self._marker.parent)
        except OSError as error:
            detail = f"cannot update {self._marker}: {error.strerror}"
            raise StartError(detail, code="directory_unreadable") from error
        self.is_pending = is_pending

    def update(self, state: ClusterState) -> str | None:
        """Return why writes must be rejected, or None once the cluster has formed."""
        if not self.is_pending:
            return None
        if missing := self._describe_missing(state):
            return f"the cluster is forming with -bootstrapExpect={self.expected_count}: {missing}"
        self.is_pending = False
        # The next boot removes a marker that remains.
        with suppress(OSError):
            self._marker.unlink()
        _log.info("The cluster has formed and accepts writes")
        return None

    def _describe_missing(self, state: ClusterState) -> str:
        expected = self.expected_count
        if expected <= 1:
            return ""
        count = len({node.process_group or node.node_id for node in state.placement})
        if count < expected:
            return f"it has {max(count, 1)} of {expected} storage nodes; start the others"
        copies = min(expected, REPLICAS_WANTED_COUNT)
        if min(state.slot_index.by_replica_count) < copies or len(state.voters) < copies:
            return f"its data is being replicated to {copies} nodes"
        return ""
