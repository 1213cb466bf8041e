"""The RPC protocol that copies a node's whole on-disk log to another node.

The receiver begins the transfer, fetches the state records and seals the snapshot, which fixes its
end. It then fetches the index and the log, and the state records again to cover log segments that
were deleted meanwhile. An unknown request closes the connection.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, Literal, Protocol, TypeVar

import msgspec

from sprawl.errors import LinkBroken

Database = Literal["log", "index", "state"]
Entries = Sequence[tuple[bytes, bytes]]

T = TypeVar("T")

_BEGIN, _ENTRIES, _SEAL, _END = range(1, 5)
_AFTER_SEAL: Final[tuple[Database, ...]] = ("index", "log", "state")

Call = Callable[[bytes], Awaitable[bytes]]
"""Sends a request to the snapshot source and returns its response."""


class SnapshotSource(Protocol):
    """The log that is being copied. ``receiver`` is the id of the receiving node."""

    async def begin(self, receiver: str) -> int:
        """Start a snapshot for node ``receiver``, and keep the log from deletion while space allows.

        Return the log position up to which the subscription checkpoint is valid.
        """

    async def entries(self, receiver: str, database: Database, after: bytes) -> Entries:
        """Return the next key-value pairs of an LMDB database in the snapshot for node ``receiver``.

        They follow the key ``after``. An empty result marks the end.
        """

    async def seal(self, receiver: str, carry: Callable[[], bool]) -> int:
        """Fix and return the log position at which the snapshot for node ``receiver`` ends.

        ``carry`` appends the uncommitted entries again after it, or returns False if it cannot.
        """

    async def end(self, receiver: str) -> Mapping[bytes, bytes]:
        """Finish the snapshot for node ``receiver``, and return the records of the log's clock state."""


class SnapshotSink(Protocol):
    """A snapshot that is being written to disk. Every method blocks."""

    def put(self, database: Database, entries: Entries) -> None:
        """Write the next key-value pairs to one of the snapshot's LMDB databases."""

    def finish(self, settled_lsn: int, end_lsn: int, time: Mapping[bytes, bytes]) -> None:
        """Verify the snapshot and stage it to replace the log at the next startup.

        It ends at log position ``end_lsn``, and its subscription checkpoint is valid up to
        ``settled_lsn``. ``time`` has the source's clock state records.
        """

    def close(self) -> None:
        """Close the files. An unfinished snapshot is deleted by the next transfer or startup."""

    def remove(self) -> None:
        """Close the files, and delete the snapshot if it is unfinished."""


class _Request(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    kind: int
    database: Database = "state"
    after: bytes = b""


async def handle_request(
    source: SnapshotSource, receiver: str, body: bytes, carry: Callable[[], bool] = lambda: False
) -> bytes:
    """Serve one snapshot request from node ``receiver``. Raise LinkBroken if it is invalid.

    When the snapshot's end is fixed, ``carry`` appends the uncommitted entries again after it, or
    returns False if it cannot.
    """
    try:
        request = msgspec.msgpack.decode(body, type=_Request)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise LinkBroken(f"invalid snapshot request: {error}") from error
    if request.kind == _BEGIN:
        return msgspec.msgpack.encode(await source.begin(receiver))
    if request.kind == _ENTRIES:
        entries = await source.entries(receiver, request.database, request.after)
        return msgspec.msgpack.encode(entries)
    if request.kind == _SEAL:
        return msgspec.msgpack.encode(await source.seal(receiver, carry))
    if request.kind == _END:
        return msgspec.msgpack.encode(await source.end(receiver))
    raise LinkBroken(f"unknown snapshot request type {request.kind}")


async def download(
    copy: SnapshotSink,
    call: Call,
    run: Callable[[Callable[[], None]], Awaitable[None]],
    before_seal: Callable[[], None] = lambda: None,
) -> int:
    """Download a complete snapshot into ``copy`` and return its size in bytes.

    ``call`` sends a request to the source, and ``run`` executes a blocking call on a thread.
    ``before_seal`` runs just before the source fixes the snapshot's end, and must stop this node
    from acknowledging entries. Raises LinkBroken for an invalid response, and propagates other
    errors.
    """

    async def send(request: _Request) -> bytes:
        return await call(msgspec.msgpack.encode(request))

    async def number(kind: int) -> int:
        return _decoded(await send(_Request(kind)), int)

    async def entries(database: Database) -> int:
        after, size = b"", 0
        while body := await send(_Request(_ENTRIES, database, after)):
            found = _decoded(body, list[tuple[bytes, bytes]])
            if not found:
                break
            await run(lambda: copy.put(database, found))  # noqa: B023 # awaited in this iteration
            after, size = found[-1][0], size + len(body)
        return size

    settled_lsn = await number(_BEGIN)
    size = await entries("state")
    before_seal()
    end_lsn = await number(_SEAL)
    for database in _AFTER_SEAL:
        size += await entries(database)
    time = _decoded(await send(_Request(_END)), dict[bytes, bytes])
    await run(lambda: copy.finish(settled_lsn, end_lsn, time))
    return size


def _decoded(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except msgspec.MsgspecError as error:
        raise LinkBroken(f"invalid snapshot response: {error}") from error
