"""The relay's connections to PostgreSQL."""

import asyncio
import logging
import re
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from functools import cache
from typing import Any, Final

import psycopg
from psycopg.adapt import Buffer, Loader

from sprawl.outbox._database import (
    NO_TABLE,
    PING_INTERVAL_S,
    SESSION_TIMEOUT_S,
    Database,
    DatabaseError,
    SetupError,
    decode_text,
)
from sprawl.outbox._schema import (
    IS_OUTDATED,
    RELAY_LOCK_CLASS,
    UPGRADE,
    WAKE_LOCK_CLASS,
    Dialect,
    schema_statements,
)

_APPLICATION_NAME: Final = "sprawl-outbox"
_CONNECTION_DEFAULTS: Final = {
    "application_name": _APPLICATION_NAME,
    "connect_timeout": "10",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "tcp_user_timeout": "30000",
}
_SESSION_SETUP: Final = f"""
    SET idle_session_timeout = '{SESSION_TIMEOUT_S}s';
    -- A session is not idle while it waits to write to a full socket.
    SET tcp_user_timeout = '{SESSION_TIMEOUT_S}s';
    -- Serializable reads could make the application's serializable transactions fail.
    SET default_transaction_isolation = 'read committed';
    -- The statistics usually describe an empty table, for which any plan seems good.
    SET enable_seqscan = off; SET enable_bitmapscan = off; SET enable_sort = off; SET jit = off;
    -- A crash must not undo the record of an attempt whose publish has succeeded.
    SELECT set_config('synchronous_commit', 'on', false)
    WHERE current_setting('synchronous_commit') = 'off'"""
# No timeout ends a session that waits to write to a full Unix socket, whose port is -1.
_END_BLOCKED_SESSIONS: Final = f"""SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE application_name = '{_APPLICATION_NAME}' AND usename = current_user
    AND datname = current_database() AND client_port = -1 AND wait_event = 'ClientWrite'
    AND state_change < now() - interval '{SESSION_TIMEOUT_S}s'"""  # noqa: S608 - only constants
_TABLE_KEY: Final = "'sprawl_outbox'::regclass::oid::int"

# A commit sends no notification if it began while the relay was busy, or during another commit's.
# The relay therefore also polls, at intervals that double after each sign of activity.
_POLL_S_MIN: Final = 0.005
_POLL_S_MAX: Final = 1.0
# A transaction that may be prepared sends none at all.
_POLL_S_MAX_WITH_TWO_PHASE: Final = 0.05
_UPGRADE_TIMEOUT_S: Final = 60
_UPGRADE_RETRY_S: Final = 0.5
_POOL_PROBES_COUNT: Final = 8

_log: Final = logging.getLogger("sprawl.outbox")


@asynccontextmanager
async def connect_postgresql(address: str) -> AsyncIterator[Database]:
    """Connect to the part of a URL after its scheme. Raises SetupError or DatabaseError."""
    conninfo = _parse_address(address)
    try:
        async with AsyncExitStack() as resources:
            connection = await resources.enter_async_context(_open_connection(conninfo))
            yield _PostgreSql(connection, conninfo, resources)
    except psycopg.errors.UndefinedTable:
        raise SetupError(NO_TABLE) from None
    except psycopg.Error as error:
        if "MULE_INTERNAL" in str(error):
            raise SetupError(
                "the outbox cannot read the encoding MULE_INTERNAL; use a database in UTF8"
            ) from None
        # The other fields of a server's error can quote a row.
        raise DatabaseError(" ".join((error.diag.message_primary or str(error)).split())) from None


def _parse_address(address: str) -> str:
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
    return psycopg.conninfo.make_conninfo("", **_CONNECTION_DEFAULTS | options)


class _LenientTextLoader(Loader):
    def load(self, data: Buffer) -> str:
        return decode_text(bytes(data))


@asynccontextmanager
async def _open_connection(conninfo: str) -> AsyncIterator[psycopg.AsyncConnection]:
    # A prepared statement would keep the plan that it got while the table was empty.
    connection = await psycopg.AsyncConnection.connect(
        conninfo, autocommit=True, prepare_threshold=None, client_encoding="UTF8"
    )
    try:
        if connection.info.parameter_status("server_encoding") == "SQL_ASCII":
            # The server would fail a whole query for one value that is not UTF-8. PgBouncer keeps
            # this setting for each client.
            await connection.execute("SET client_encoding = 'SQL_ASCII'")
            connection.adapters.register_loader("text", _LenientTextLoader)
        await connection.set_isolation_level(psycopg.IsolationLevel.READ_COMMITTED)
        yield connection
    finally:
        await connection.close()


async def _get_backend_pid(connection: psycopg.AsyncConnection) -> int:
    ((pid,),) = await (await connection.execute("SELECT pg_backend_pid()")).fetchall()
    return int(pid)


async def _require_own_session(connection: psycopg.AsyncConnection, conninfo: str) -> None:
    """Raise SetupError if a pool shares the connection's session. This changes no setting.

    A pool in transaction mode either gives a second client the same session, or gives the first client
    different ones.
    """
    pid = await _get_backend_pid(connection)
    if pid == connection.info.backend_pid:
        return  # A pool would have sent a process id of its own.
    async with _open_connection(conninfo) as other:
        for _ in range(_POOL_PROBES_COUNT):
            if await _get_backend_pid(connection) != pid or await _get_backend_pid(other) == pid:
                raise SetupError(
                    "the database URL leads to a pool in transaction or statement mode, which cannot "
                    "hold the relay's lock; give the relay the URL of PostgreSQL itself, or of a "
                    "pool with pool_mode=session"
                )


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


class _PostgreSql:
    """The session with the lock runs all statements, so a relay that has lost it changes nothing.

    Notifications have their own session. They would fill a frozen relay's socket, and PostgreSQL
    would then never find the session idle. Only ``try_lock`` leaves state in a session, so the
    other commands work through any pool.
    """

    dialect: Dialect = "postgresql"

    def __init__(
        self, connection: psycopg.AsyncConnection, conninfo: str, resources: AsyncExitStack
    ) -> None:
        self._connection: Final = connection
        self._conninfo: Final = conninfo
        self._resources: Final = resources
        self._has_session = False
        self._notified: Final = asyncio.Event()
        self._listener: asyncio.Task[None] | None = None
        self._poll_s = _POLL_S_MIN
        self._poll_s_max = _POLL_S_MAX
        self._is_busy = False
        # The key of the lock that keeps commits from notifying, while this session holds it.
        self._wake_lock_key: int | None = None

    async def query(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        # Without the session's settings, only an explicit transaction has the right isolation level.
        async with nullcontext() if self._has_session else self._connection.transaction():
            cursor = await self._connection.execute(statement.replace("?", "%s"), values or None)
            return await cursor.fetchall() if cursor.description else []

    async def write(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        return await self.query(statement, values)

    async def initialize(self) -> None:
        for statement in schema_statements("postgresql"):
            await self.write(statement)
        deadline_s = time.monotonic() + _UPGRADE_TIMEOUT_S
        if not await self._try_upgrade():
            _log.info("Waiting for the transactions that use sprawl_outbox, to upgrade it")
            while time.monotonic() < deadline_s:
                await asyncio.sleep(_UPGRADE_RETRY_S)
                if await self._try_upgrade():
                    return
            raise DatabaseError(
                f"sprawl_outbox was not upgraded, because it was in use for {_UPGRADE_TIMEOUT_S} s; "
                "it still works, so repeat `init` once long transactions and pg_dump have ended"
            )

    async def _try_upgrade(self) -> bool:
        try:
            await self.write(UPGRADE)
        except psycopg.errors.LockNotAvailable:
            return False
        return True

    async def try_lock(self) -> bool:
        if not self._has_session:
            await _require_own_session(self._connection, self._conninfo)
            await self._connection.execute(_SESSION_SETUP)
            self._has_session = True
        if await self.query("SHOW transaction_read_only") == [("on",)]:
            raise DatabaseError("the database is read-only; the relay needs a writable primary")
        await self.query(_END_BLOCKED_SESSIONS)
        lock = f"SELECT pg_try_advisory_lock({RELAY_LOCK_CLASS}, {_TABLE_KEY})"
        if await self.query(lock) != [(True,)]:
            return False
        ((is_outdated, has_two_phase),) = await self.query(
            f"SELECT {IS_OUTDATED}, current_setting('max_prepared_transactions') <> '0'"
        )
        if is_outdated:
            _log_outdated_table()
        if has_two_phase:
            self._poll_s_max = _POLL_S_MAX_WITH_TWO_PHASE
        connection = await self._resources.enter_async_context(_open_connection(self._conninfo))
        await connection.execute(f"{_SESSION_SETUP}; LISTEN sprawl_outbox")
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

    async def mark_busy(self) -> None:
        """From the second batch in a row, keep commits from sending notifications."""
        if self._is_busy and self._wake_lock_key is None:
            for (key,) in await self.query(
                f"SELECT {_TABLE_KEY} WHERE pg_try_advisory_lock({WAKE_LOCK_CLASS}, {_TABLE_KEY})"
            ):
                self._wake_lock_key = key
        self._is_busy, self._poll_s = True, _POLL_S_MIN

    async def wait_for_commit(self, timeout_s: float) -> None:
        if timeout_s:
            self._is_busy = False
            if (key := self._wake_lock_key) is not None:
                await self.query(f"SELECT pg_advisory_unlock({WAKE_LOCK_CLASS}, {key})")
                self._wake_lock_key = None
            with suppress(TimeoutError):
                async with asyncio.timeout(min(timeout_s, self._poll_s)):
                    await self._notified.wait()
            self._poll_s = min(2 * self._poll_s, self._poll_s_max)
        if self._notified.is_set():
            self._notified.clear()
            self._poll_s = _POLL_S_MIN
        if self._listener is not None and self._listener.done():
            self._listener.result()


@cache
def _log_outdated_table() -> None:
    """Log once for the process, not at each reconnection."""
    _log.warning(
        "The table's trigger is outdated, and makes commits wait for each other; "
        "run `python -m sprawl.outbox init`"
    )
