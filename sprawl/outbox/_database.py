"""The relay's own connections to PostgreSQL or SQLite. No error from here contains a password."""

import asyncio
import fcntl
import os
import re
import sqlite3
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from sprawl.outbox._schema import Dialect
from sprawl.outbox._sqlite_writer import SqliteWriter

if TYPE_CHECKING:
    import psycopg

SESSION_TIMEOUT_S: Final = 30
"""PostgreSQL ends a session that is silent for this long, which frees a frozen relay's lock."""
PING_INTERVAL_S: Final = SESSION_TIMEOUT_S / 6

# SQLAlchemy's URLs name their driver after a plus sign.
_URL: Final = re.compile(r"(postgres(?:ql)?|sqlite)(?:\+\w+)?://(.*)", re.DOTALL)
_CONNECTION_DEFAULTS: Final = {
    "application_name": "sprawl-outbox",
    "connect_timeout": "10",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "tcp_user_timeout": "30000",
}
_SESSION_SETUP: Final = (
    f"SET idle_session_timeout = '{SESSION_TIMEOUT_S}s'",
    # A session is not idle while it waits to write to a full socket.
    f"SET tcp_user_timeout = '{SESSION_TIMEOUT_S}s'",
    # A crash must not undo the record of an attempt whose publish has succeeded.
    (
        "SELECT set_config('synchronous_commit', 'on', false)"
        " WHERE current_setting('synchronous_commit') = 'off'"
    ),
)
# The first key is "sprw". The second separates the outboxes of different schemas.
_LOCK: Final = "SELECT pg_try_advisory_lock(1936749175, 'sprawl_outbox'::regclass::oid::int)"
_SQLITE_POLL_S: Final = 0.05
_NO_TABLE: Final = "the table sprawl_outbox does not exist; run `python -m sprawl.outbox init`"


class DatabaseError(Exception):
    """A connection or a statement failed."""


class SetupError(Exception):
    """The URL, the driver or the table is wrong or missing, so a retry cannot succeed."""


class Database(Protocol):
    """A connection that commits each call. Parameters are written as ``?``."""

    dialect: Dialect

    async def query(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        """Run a statement that only reads, and return its rows."""

    async def write(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        """Run a statement that changes the database, and return its rows."""

    async def try_lock(self) -> bool:
        """Become the active relay until the connection closes, unless another one is."""

    async def wait_for_commit(self, timeout_s: float) -> None:
        """Wait until rows may have been added since the previous call."""


def connect(url: str, *, creates_file: bool = False) -> AbstractAsyncContextManager[Database]:
    """Open a connection. Raises SetupError or DatabaseError."""
    match = _URL.fullmatch(url)
    if match is None or (match[1] == "sqlite" and not re.match(r"/.", match[2])):
        raise SetupError(
            "the database URL must have the form postgresql://USER@HOST/NAME or sqlite:///PATH"
        )
    if match[1] == "sqlite":
        return _connect_sqlite(Path(match[2][1:]).resolve(), creates_file)
    return _connect_postgresql(match[2])


@asynccontextmanager
async def _connect_postgresql(address: str) -> AsyncIterator[Database]:
    try:
        import psycopg
    except ImportError:
        raise SetupError("PostgreSQL needs psycopg: pip install 'psycopg[binary]'") from None
    # libpq would take part of such a password for the host, port or name, which errors quote.
    if re.search(r"[@/?].*@", address, re.DOTALL):
        raise SetupError('the database URL is ambiguous; percent-encode "@", "/" and "?" in values')
    try:
        options = psycopg.conninfo.conninfo_to_dict(f"postgresql://{address}")
    except psycopg.Error, UnicodeError:
        # The driver's message quotes the URL.
        raise SetupError("the database URL is invalid; percent-encode special characters") from None
    if not re.fullmatch(r"[\d,]*", str(options.get("port", ""))):
        raise SetupError("the port in the database URL is not a number")
    conninfo = psycopg.conninfo.make_conninfo("", **_CONNECTION_DEFAULTS | options)
    try:
        async with AsyncExitStack() as resources:
            yield _PostgreSql(await _open_session(conninfo, resources), conninfo, resources)
    except psycopg.errors.UndefinedTable:
        raise SetupError(_NO_TABLE) from None
    except psycopg.Error as error:
        # The other fields of a server's error can quote a row.
        raise DatabaseError(" ".join((error.diag.message_primary or str(error)).split())) from None


async def _open_session(conninfo: str, resources: AsyncExitStack) -> psycopg.AsyncConnection:
    import psycopg

    connection = await psycopg.AsyncConnection.connect(conninfo, autocommit=True)
    resources.push_async_callback(connection.close)
    for statement in _SESSION_SETUP:
        await connection.execute(statement)
    return connection


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


class _PostgreSql:
    """The session with the lock runs all statements, so a relay that has lost it changes nothing.

    Notifications have their own session. They would fill a frozen relay's socket, and PostgreSQL
    would then never find the session idle.
    """

    dialect: Dialect = "postgresql"

    def __init__(
        self, connection: psycopg.AsyncConnection, conninfo: str, resources: AsyncExitStack
    ) -> None:
        self._connection: Final = connection
        self._conninfo: Final = conninfo
        self._resources: Final = resources
        self._notified: Final = asyncio.Event()
        self._listener: asyncio.Task[None] | None = None

    async def query(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        # A prepared statement would keep the plan that it got while the table was empty.
        cursor = await self._connection.execute(statement.replace("?", "%s"), values, prepare=False)
        return await cursor.fetchall() if cursor.description else []

    async def write(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        return await self.query(statement, values)

    async def try_lock(self) -> bool:
        if await self.query(_LOCK) != [(True,)]:
            return False
        connection = await _open_session(self._conninfo, self._resources)
        await connection.execute("LISTEN sprawl_outbox")
        listener = self._listener = asyncio.create_task(self._listen(connection))
        listener.add_done_callback(lambda _: self._notified.set())
        self._resources.push_async_callback(_cancel, listener)
        return True

    async def _listen(self, connection: psycopg.AsyncConnection) -> None:
        """Read notifications also during a batch, and keep their session alive."""
        while True:
            # psycopg also yields the notifications that arrived during the ping.
            async for _ in connection.notifies(timeout=PING_INTERVAL_S):
                self._notified.set()
            await connection.execute("SELECT 1")

    async def wait_for_commit(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._notified.wait()
        self._notified.clear()
        if self._listener is not None and self._listener.done():
            self._listener.result()


@asynccontextmanager
async def _connect_sqlite(path: Path, creates_file: bool) -> AsyncIterator[Database]:
    if not creates_file and not await asyncio.to_thread(path.exists):
        raise SetupError(f"the database file {path} does not exist")
    with (
        _sqlite_errors(),
        ExitStack() as resources,
        closing(sqlite3.connect(path, autocommit=True)) as connection,
    ):
        connection.execute("PRAGMA synchronous = FULL")
        yield _Sqlite(connection, path, resources)


@contextmanager
def _sqlite_errors() -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, OSError) as error:
        if str(error).startswith("no such table"):
            raise SetupError(_NO_TABLE) from None
        raise DatabaseError(str(error)) from None


class _Sqlite:
    """Blocks the event loop, which has no other work during a statement."""

    dialect: Dialect = "sqlite"

    def __init__(self, connection: sqlite3.Connection, path: Path, resources: ExitStack) -> None:
        self._connection: Final = connection
        self._lock_path: Final = f"{path}-outbox.lock"
        self._resources: Final = resources
        self._writer: Final = SqliteWriter(connection, path, resources)
        self._version: list[Any] = []

    async def query(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        return self._connection.execute(statement, values).fetchall()

    async def write(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        return await self._writer.write(statement, values)

    async def try_lock(self) -> bool:
        descriptor = os.open(self._lock_path, os.O_RDONLY | os.O_CREAT, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return False
        self._resources.callback(os.close, descriptor)
        return True

    async def wait_for_commit(self, timeout_s: float) -> None:
        for _ in range(max(1, round(timeout_s / _SQLITE_POLL_S)) if timeout_s else 0):
            if (version := await self.query("PRAGMA data_version")) != self._version:
                self._version = version
                return
            await asyncio.sleep(_SQLITE_POLL_S)
