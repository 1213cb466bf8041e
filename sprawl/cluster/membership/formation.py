"""Reject writes to a new cluster until it has the nodes of ``-bootstrapExpect``.

A marker file keeps this state across restarts. It is removed once the cluster has formed, so the
setting has no effect on a cluster that later loses or removes nodes.
"""

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

from sprawl.cluster.control import ClusterState
from sprawl.errors import StartError
from sprawl.limits import REPLICAS_WANTED_COUNT
from sprawl.log.store.filesystem import sync_folder

_log: Final = logging.getLogger("sprawl.cluster")

_MARKER_NAME: Final = "forming"


class Formation:
    """Tracks whether this node's cluster still waits for its ``expected_count`` first nodes."""

    def __init__(self, directory: Path, expected_count: int) -> None:
        self._marker: Final = directory / _MARKER_NAME
        self._expected_count: Final = expected_count
        self.is_pending = self._marker.exists()

    def record(self, *, is_pending: bool) -> None:
        """Store the state of the cluster that this node creates or joins. Blocks."""
        is_pending = is_pending and self._expected_count > 1
        if is_pending == self.is_pending:
            return
        try:
            if is_pending:
                self._marker.touch(0o600)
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
            return f"the cluster is forming with -bootstrapExpect={self._expected_count}: {missing}"
        self.is_pending = False
        # The next boot removes a marker that remains.
        with suppress(OSError):
            self._marker.unlink()
        _log.info("The cluster has formed and accepts writes")
        return None

    def _describe_missing(self, state: ClusterState) -> str:
        expected = self._expected_count
        if expected <= 1:
            return ""
        count = len({node.process_group or node.node_id for node in state.placement})
        if count < expected:
            return f"it has {max(count, 1)} of {expected} storage nodes; start the others"
        copies = min(expected, REPLICAS_WANTED_COUNT)
        if min(state.slot_index.by_replica_count) < copies or len(state.voters) < copies:
            return f"its data is being replicated to {copies} nodes"
        return ""
