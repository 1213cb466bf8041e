"""What stands in PySyncObj where it has its own journal, files, sockets and pickles.

In: calls of the library, by its names. Out: the same as calls of the engine. Invariants: all that
is known of the library's inside is here and in ``engine.py``; its module is loaded as a copy for
each engine, so that nothing changes for others. Source: docs/adr/0022-pysyncobj-contained.md.
"""

import importlib.util
import logging
import sys
from collections.abc import Callable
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
from sprawl.limits import CONTROL_PIECE_BYTES, CONTROL_SNAPSHOT_BYTES_MAX

# On every system it puts the ``socket.inet_ntop`` of Windows into the process; nothing else asks for it.
_PATCH: Final = "pysyncobj.win_inet_pton"
sys.modules.setdefault(_PATCH, ModuleType(_PATCH))

_log: Final = logging.getLogger("sprawl.cluster")
# The library's numbers for how a snapshot stands.
_IDLE, _STORED, _NOT_STORED = 0, 2, 3


class Host(Protocol):
    """The engine, as the library's calls reach it."""

    @property
    def node_id(self) -> str:
        """This node."""

    @property
    def term(self) -> int:
        """The newest term that is known."""

    @property
    def applied_index(self) -> int:
        """The last entry that was applied."""

    def send(self, node_id: str, frame: Frame) -> None:
        """To a peer, once the journal is synced."""

    def may_campaign(self) -> bool:
        """Whether a majority would vote for this node."""

    def apply_entry(self, command: bytes) -> None:
        """An agreed entry."""

    def entries_kept(self, found: list[Entry]) -> list[Entry]:
        """What a follower may cut, behind the entry in front."""

    def note_own_vote(self, kind: str, *, is_undone: bool) -> None:
        """This node votes from now on, or no longer."""

    def forget_voters(self) -> None:
        """They are others now."""

    def capture(self, last: Entry, previous: Entry) -> Snapshot:
        """The state as of the newest applied entry."""

    def check(self, snapshot: Snapshot) -> None:
        """Raises ValueError for one whose state is none."""

    def install(self) -> None:
        """Becomes what the last snapshot of a leader says."""


class Guards:
    """Methods of the library's class that are replaced; their names are its own."""

    engine: Host

    def __dir__(self) -> list[str]:
        # The library looks at each of its attributes, several times, for methods that stand for commands: there are none.
        return []

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        return self.engine.may_campaign()

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:  # noqa: N802
        self.engine.apply_entry(command)

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        assert clearJournal, "the start of a node reads its snapshot itself"
        self.engine.install()

    def _SyncObj__getEntries(  # noqa: N802
        self, first: int, *bounds: int | None
    ) -> list[Entry]:
        found: list[Entry] = super()._SyncObj__getEntries(first, *bounds)  # type: ignore[misc]
        return found if bounds else self.engine.entries_kept(found)

    def _SyncObj__doChangeCluster(  # noqa: N802
        self, request: tuple[str, str], reverse: bool = False
    ) -> bool:
        if request[1] == self.engine.node_id:
            self.engine.note_own_vote(request[0], is_undone=reverse)
        is_other = bool(super()._SyncObj__doChangeCluster(request, reverse))  # type: ignore[misc]
        self.engine.forget_voters()
        return is_other


class Transport:
    """Where the library sends and hears; all peers count as connected, since links say nothing."""

    ready = True

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._heard: dict[str, Callable[..., None]] = {}

    def __getattr__(self, name: str) -> Callable[..., None]:
        """``setOn…Callback``: keeps the last argument under that name."""
        if not (name.startswith("setOn") and name.endswith("Callback")):
            raise AttributeError(name)
        return lambda *given: self._heard.__setitem__(name[3:-8], given[-1])

    def deliver(self, node: Any, message: dict[str, Any]) -> None:
        """Hands the library what a peer has sent."""
        self._heard["OnMessageReceived"](node, message)

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        """Whether the message is one for a peer."""
        frame = from_engine(message, self._engine.term)
        if frame is not None:
            self._engine.send(str(node.id), frame)
        return frame is not None

    def addNode(self, node: Any) -> None:  # noqa: N802
        """Somebody votes from now on."""
        self._heard["OnNodeConnected"](node)

    def dropNode(self, node: Any) -> None:  # noqa: N802
        """Somebody votes no longer."""
        self._heard["OnNodeDisconnected"](node)

    def destroy(self) -> None:
        """Nothing is held."""


class Snapshots:
    """Where the library has its serializer: makes, keeps, sends and takes snapshots."""

    def __init__(self, engine: Host, folder: Path, snapshot: Snapshot | None) -> None:
        self._engine = engine
        self._folder = folder
        self._data = b"" if snapshot is None else encode_snapshot(snapshot)
        self._state = _IDLE
        self._index = 0
        self._sent: dict[Any, int] = {}
        self._incoming: bytearray | None = None
        self._taken: Snapshot | None = None

    @property
    def is_there(self) -> bool:
        """Whether there is one to send."""
        return bool(self._data)

    @property
    def is_made(self) -> bool:
        """Whether the library has yet to hear how making one went."""
        return self._state != _IDLE

    def taken(self) -> Snapshot:
        """The one that came last from a leader."""
        snapshot, self._taken = self._taken, None
        assert snapshot is not None, "the library asks once it was told of one"
        return snapshot

    def serialize(self, data: tuple[Any, Entry, Entry, Any], index: int) -> None:
        """Makes a snapshot, durable on return."""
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
        self._sent.clear()

    def checkSerializing(self) -> tuple[int, int]:  # noqa: N802
        """How the last one went; told once."""
        state, self._state = self._state, _IDLE
        return state, self._index

    def getTransmissionData(self, node: Any) -> tuple[bytes, bool, bool]:  # noqa: N802
        """The next piece for a follower, and whether it is the first and the last."""
        start = self._sent.get(node, 0)
        end = start + CONTROL_PIECE_BYTES
        is_last = end >= len(self._data)
        if is_last:
            self._sent.pop(node, None)
        else:
            self._sent[node] = end
        return self._data[start:end], start == 0, is_last

    def setTransmissionData(self, piece: tuple[bytes, bool, bool]) -> bool:  # noqa: N802
        """Takes a piece; whether with it a newer state than ours is whole and durable."""
        data, is_first, is_last = piece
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
            _log.warning("a snapshot from the leader was not taken: %s", error)
            return False
        self._data, self._taken = whole, snapshot
        return True

    def cancelTransmisstion(self, node: Any) -> None:  # noqa: N802
        """Begins anew with that follower."""
        self._sent.pop(node, None)


class Poller:
    """The library polls its sockets here; it has none."""

    def poll(self, _: float) -> None:
        """Returns at once."""


def own_copy() -> Any:
    """The library's module with names of its own: what is put there holds for one engine."""
    spec = importlib.util.find_spec("pysyncobj.syncobj")
    assert spec is not None, "pysyncobj is installed with the node"
    assert spec.loader is not None, "it is a file"
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
