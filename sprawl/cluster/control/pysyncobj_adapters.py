"""Replacements for PySyncObj's transport, serializer and poller, and overrides of its methods.

Only this module and ``engine`` depend on the library's internals.
"""

import importlib.util
import logging
import sys
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Protocol

from sprawl.cluster.control.journal import Entry
from sprawl.cluster.control.snapshot import (
    Snapshot,
    decode_snapshot,
    encode_snapshot,
    store_snapshot,
)
from sprawl.cluster.control.wire import Frame, from_engine
from sprawl.errors import DiskFull
from sprawl.limits import CONTROL_CHUNK_BYTES, CONTROL_SNAPSHOT_BYTES_MAX

# On every platform, this module would replace `socket.inet_ntop` with a Windows implementation.
_WINDOWS_PATCH_MODULE: Final = "pysyncobj.win_inet_pton"
sys.modules.setdefault(_WINDOWS_PATCH_MODULE, ModuleType(_WINDOWS_PATCH_MODULE))

_log: Final = logging.getLogger("sprawl.cluster")
# PySyncObj's serializer states.
_IDLE, _STORED, _NOT_STORED = 0, 2, 3


class EngineHooks(Protocol):
    """The part of ``Engine`` that the adapters call."""

    @property
    def node_id(self) -> str:
        """The id of the local node."""

    @property
    def term(self) -> int:
        """The current Raft term."""

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""

    def send(self, node_id: str, frame: Frame) -> None:
        """Queue a frame, to be sent after the next journal sync."""

    def may_campaign(self) -> bool:
        """Run the pre-vote phase, and return True once a majority has granted it."""

    def start_append_round(self) -> AbstractSet[str]:
        """Return the quiesced followers to leave out of a round of AppendEntries requests."""

    def election_timeout_s(self) -> float:
        """Draw the next election timeout."""

    def apply_entry(self, command: bytes) -> None:
        """Apply a committed entry."""

    def truncatable_entries(self, found: list[Entry]) -> list[Entry]:
        """Keep PySyncObj from truncating the Raft log on a duplicate AppendEntries request.

        ``found`` is the local log from the request's previous index on. PySyncObj truncates if it
        gets more than one entry back, so only the first is returned for a duplicate.
        """

    def update_own_voter_status(self, kind: str, *, is_undone: bool) -> None:
        """Track whether this node is a voter after a configuration entry that names it.

        ``kind`` is ``add`` or ``rem``. ``is_undone`` means that the entry is being rolled back.
        """

    def invalidate_voters(self) -> None:
        """Clear the cached set of voters after a configuration change."""

    def capture(self, last: Entry, previous: Entry) -> Snapshot:
        """Build a snapshot that ends at ``last``, the last applied entry.

        ``previous`` is the entry before it. The compacted journal starts with these two.
        """

    def check(self, snapshot: Snapshot) -> None:
        """Raise ValueError if the snapshot's state is invalid."""

    def install(self) -> None:
        """Replace the log and state with the snapshot last received from the leader."""


class Guards:
    """Overrides private methods of ``SyncObj``, under their mangled names."""

    engine: EngineHooks
    _SyncObj__connectedNodes: set[str]

    def __dir__(self) -> list[str]:
        # The library repeatedly scans all attributes for replicated methods, and we have none.
        return []

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        return self.engine.may_campaign()

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        return self.engine.election_timeout_s()

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        connected = self._SyncObj__connectedNodes
        self._SyncObj__connectedNodes = connected - self.engine.start_append_round()
        super()._SyncObj__sendAppendEntries()  # type: ignore[misc]
        self._SyncObj__connectedNodes = connected

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:  # noqa: N802
        self.engine.apply_entry(command)

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        assert clearJournal, "Engine loads the snapshot at startup"
        self.engine.install()

    def _SyncObj__getEntries(  # noqa: N802
        self, first: int, *bounds: int | None
    ) -> list[Entry]:
        found: list[Entry] = super()._SyncObj__getEntries(first, *bounds)  # type: ignore[misc]
        return found if bounds else self.engine.truncatable_entries(found)

    def _SyncObj__doChangeCluster(  # noqa: N802
        self, request: tuple[str, str], reverse: bool = False
    ) -> bool:
        if request[1] == self.engine.node_id:
            self.engine.update_own_voter_status(request[0], is_undone=reverse)
        is_changed = bool(super()._SyncObj__doChangeCluster(request, reverse))  # type: ignore[misc]
        self.engine.invalidate_voters()
        return is_changed


class Transport:
    """A PySyncObj transport that queues frames in the engine and treats all peers as connected."""

    ready = True

    def __init__(self, engine: EngineHooks) -> None:
        self._engine = engine
        self._callbacks: dict[str, Callable[..., None]] = {}

    def __getattr__(self, name: str) -> Callable[..., None]:
        """Implement each ``setOn…Callback`` method by storing its callback."""
        if not (name.startswith("setOn") and name.endswith("Callback")):
            raise AttributeError(name)
        return lambda *args: self._callbacks.__setitem__(name[3:-8], args[-1])

    def deliver(self, node: Any, message: dict[str, Any]) -> None:
        """Pass a Raft message from the peer ``node`` to PySyncObj."""
        self._callbacks["OnMessageReceived"](node, message)

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        """Queue a PySyncObj message as a frame. Return False if it is not meant to be sent."""
        frame = from_engine(message, self._engine.term)
        if frame is not None:
            self._engine.send(str(node.id), frame)
        return frame is not None

    def addNode(self, node: Any) -> None:  # noqa: N802
        """Report a new voter as connected."""
        self._callbacks["OnNodeConnected"](node)

    def dropNode(self, node: Any) -> None:  # noqa: N802
        """Report a removed voter as disconnected."""
        self._callbacks["OnNodeDisconnected"](node)

    def destroy(self) -> None:
        """Do nothing, because this transport has no resources."""


class Snapshots:
    """A PySyncObj serializer that creates, stores, sends and receives Raft snapshots."""

    def __init__(self, engine: EngineHooks, folder: Path, snapshot: Snapshot | None) -> None:
        self._engine = engine
        self._folder = folder
        self._data = b"" if snapshot is None else encode_snapshot(snapshot)
        self._state = _IDLE
        self._index = 0
        self._sent_bytes_by_node: dict[Any, int] = {}
        self._incoming: bytearray | None = None
        self._received: Snapshot | None = None

    @property
    def exists(self) -> bool:
        """Whether there is a snapshot to send to followers."""
        return bool(self._data)

    @property
    def has_result(self) -> bool:
        """Whether PySyncObj has yet to collect the result of the last ``serialize`` call."""
        return self._state != _IDLE

    def take_received(self) -> Snapshot:
        """Return the snapshot last received from the leader, and forget it."""
        snapshot, self._received = self._received, None
        assert snapshot is not None, "no snapshot has been received"
        return snapshot

    def serialize(self, data: tuple[Any, Entry, Entry, Any], index: int) -> None:
        """Write a snapshot to disk. ``checkSerializing`` reports whether that succeeded.

        Of PySyncObj's ``data``, only the last applied entry and the one before it are used.
        """
        _, last, previous, _ = data
        encoded = encode_snapshot(self._engine.capture(last, previous))
        self._index = index
        try:
            store_snapshot(self._folder, encoded)
        except DiskFull as error:
            _log.warning("%s", error.detail)
            self._state = _NOT_STORED
            return
        self._data, self._state = encoded, _STORED
        self._sent_bytes_by_node.clear()

    def checkSerializing(self) -> tuple[int, int]:  # noqa: N802
        """Return the status and index of the last ``serialize`` call, and reset the status."""
        state, self._state = self._state, _IDLE
        return state, self._index

    def getTransmissionData(self, node: Any) -> tuple[bytes, bool, bool]:  # noqa: N802
        """Return the next snapshot chunk for a follower, as (data, is_first, is_last)."""
        start = self._sent_bytes_by_node.get(node, 0)
        end = start + CONTROL_CHUNK_BYTES
        is_last = end >= len(self._data)
        if is_last:
            self._sent_bytes_by_node.pop(node, None)
        else:
            self._sent_bytes_by_node[node] = end
        return self._data[start:end], start == 0, is_last

    def setTransmissionData(self, chunk: tuple[bytes, bool, bool]) -> bool:  # noqa: N802
        """Receive a chunk. Return True once a newer snapshot is complete, valid and on disk.

        ``chunk`` is (data, is_first, is_last).
        """
        data, is_first, is_last = chunk
        if is_first:
            self._incoming = bytearray()
        if self._incoming is None:
            return False
        self._incoming += data
        if len(self._incoming) > CONTROL_SNAPSHOT_BYTES_MAX:
            self._incoming = None
        if self._incoming is None or not is_last:
            return False
        whole, self._incoming = bytes(self._incoming), None
        try:
            snapshot = decode_snapshot(whole)
            if snapshot.index <= self._engine.applied_index:
                return False
            self._engine.check(snapshot)
            store_snapshot(self._folder, whole)
        except (ValueError, DiskFull) as error:
            _log.warning("Rejected a Raft snapshot from the leader: %s", error)
            return False
        self._data, self._received = whole, snapshot
        return True

    def cancelTransmisstion(self, node: Any) -> None:  # noqa: N802
        """Restart the snapshot transfer to a follower from the first chunk."""
        self._sent_bytes_by_node.pop(node, None)


class Poller:
    """A no-op replacement for PySyncObj's socket poller."""

    def poll(self, _: float) -> None:
        """Return immediately."""


def own_copy() -> Any:
    """Load a private copy of the ``syncobj`` module, so that patches affect only one engine."""
    spec = importlib.util.find_spec("pysyncobj.syncobj")
    assert spec is not None, "pysyncobj is installed with the node"
    assert spec.loader is not None, "pysyncobj.syncobj has no loader"
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
