"""How a node gets the log of another one as it lies on disk: four questions, and their answers.

In: a log that is lent, or a copy that is to be filled. Out: the messages drawn in
docs/design/replication.md, as msgpack. Invariants: states come before the end of what is copied is known,
everything else after it, and last what tells of windows that went meanwhile; a question that no version knows ends the link.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, Literal, Protocol, TypeVar

import msgspec

from sprawl.errors import LinkBroken

Database = Literal["log", "index", "state"]
Entries = Sequence[tuple[bytes, bytes]]

T = TypeVar("T")

_BEGIN, _ENTRIES, _SEAL, _END = range(1, 5)
_BEHIND_SEAL: Final[tuple[Database, ...]] = ("index", "log", "state")

Ask = Callable[[bytes], Awaitable[bytes]]
"""Asks who leads all slots."""


class Lent(Protocol):
    """The log of who leads all slots."""

    async def begin(self, who: str) -> int:
        """Nothing of it goes from now on while there is room; up to where states tell all of subscriptions."""

    async def entries(self, who: str, database: Database, after: bytes) -> Entries:
        """The next ones behind a key; none at the end."""

    async def seal(self, who: str, carry: Callable[[], bool]) -> int:
        """Where the copy ends. ``carry`` appends again, behind that, what is not committed; False where it cannot."""

    async def end(self, who: str) -> Mapping[bytes, bytes]:
        """All was copied; the state of the time by now."""


class Copy(Protocol):
    """What becomes the log of a node; each call blocks."""

    def put(self, database: Database, entries: Entries) -> None:
        """Takes the next entries."""

    def finish(self, settled_lsn: int, end_lsn: int, time: Mapping[bytes, bytes]) -> None:
        """All of it is there."""

    def close(self) -> None:
        """Ends it; what is not finished is removed when another one begins, or at a start."""

    def remove(self) -> None:
        """Ends it, and gives back the room of what is not finished."""


class _Question(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    kind: int
    database: Database = "state"
    after: bytes = b""


async def answer(
    lent: Lent, who: str, body: bytes, carry: Callable[[], bool] = lambda: False
) -> bytes:
    """What a node is told that makes a copy; ``carry`` is that of ``Lent.seal``. Raises LinkBroken for what is no question."""
    try:
        question = msgspec.msgpack.decode(body, type=_Question)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise LinkBroken(f"a question about a log: {error}") from error
    if question.kind == _BEGIN:
        return msgspec.msgpack.encode(await lent.begin(who))
    if question.kind == _ENTRIES:
        entries = await lent.entries(who, question.database, question.after)
        return msgspec.msgpack.encode(entries)
    if question.kind == _SEAL:
        return msgspec.msgpack.encode(await lent.seal(who, carry))
    if question.kind == _END:
        return msgspec.msgpack.encode(await lent.end(who))
    raise LinkBroken(f"a question about a log of kind {question.kind}, which no version knows")


async def fill(
    copy: Copy,
    ask: Ask,
    run: Callable[[Callable[[], None]], Awaitable[None]],
    before_seal: Callable[[], None] = lambda: None,
) -> int:
    """Copies the whole log; gives how many bytes. ``run`` does on a thread what blocks.

    After ``before_seal`` whoever copies says nothing any more of what it has.

    Raises what asking and putting raise, LinkBroken for an answer that is none.
    """

    async def told(question: _Question) -> bytes:
        return await ask(msgspec.msgpack.encode(question))

    async def number(kind: int) -> int:
        return _decoded(await told(_Question(kind)), int)

    async def entries(database: Database) -> int:
        after, size = b"", 0
        while body := await told(_Question(_ENTRIES, database, after)):
            found = _decoded(body, list[tuple[bytes, bytes]])
            if not found:
                break
            await run(lambda: copy.put(database, found))  # noqa: B023 # it has run before the next
            after, size = found[-1][0], size + len(body)
        return size

    settled_lsn = await number(_BEGIN)
    size = await entries("state")
    before_seal()
    end_lsn = await number(_SEAL)
    for database in _BEHIND_SEAL:
        size += await entries(database)
    time = _decoded(await told(_Question(_END)), dict[bytes, bytes])
    await run(lambda: copy.finish(settled_lsn, end_lsn, time))
    return size


def _decoded(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except msgspec.MsgspecError as error:
        raise LinkBroken(f"an answer about a log: {error}") from error
