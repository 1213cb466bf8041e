"""The relay's loop: take the lock, publish batches, and wait for commits."""

import asyncio
import logging
import time
from typing import Final, NamedTuple

from sprawl.outbox._database import PING_INTERVAL_S, Database, DatabaseError
from sprawl.outbox._database_url import connect
from sprawl.outbox._round import Round
from sprawl.outbox._sender import Sender
from sprawl.outbox._table import NEVER_S, Table, is_full

# Also finds the rows that are due again, or that an operator has changed.
_IDLE_S: Final = 5.0
# A batch has a fixed cost of some hundred rows, so the relay lets the next one fill. A single row
# causes no wait, and a backlog none either.
_LINGER_S_PER_ROW: Final = 0.001
_LINGER_S_MAX: Final = 0.05
_LOCK_POLL_S: Final = 1.0
_RECONNECT_S: Final = 1.0
_PAUSE_S_MIN: Final = 0.25
_PAUSE_S_MAX: Final = 5.0
_REMINDER_S: Final = 60.0
_ACTIVE: Final = "This relay is active"

_log: Final = logging.getLogger("sprawl.outbox")


class _Pause(NamedTuple):
    """The backoff of a topic that has failed. Times are monotonic."""

    length_s: float
    until_s: float
    logged_s: float


class Relay:
    """Publishes the rows of one database. Only the relay that has its lock is active."""

    def __init__(self, url: str, sender: Sender) -> None:
        self._url: Final = url
        self._sender: Final = sender
        self._pauses: Final[dict[str, _Pause]] = {}
        self._round: asyncio.Task[None] | None = None
        self._is_stopping = False
        self._reminder_s = 0.0
        self._role = ""
        self._last_error = ""
        self._error_logged_s = 0.0

    def stop(self, task: asyncio.Task[None]) -> None:
        """End ``task``, which runs ``run``, after the current batch. A second call ends it now."""
        if self._round is None or self._is_stopping:
            task.cancel()
        self._is_stopping = True

    async def run(self) -> None:
        """Run until stopped, through outages of the database and the broker. Raises SetupError."""
        while not self._is_stopping:
            try:
                async with connect(self._url) as database:
                    await self._take_lock(database)
                    await self._publish_rows(database)
            except DatabaseError as error:
                self._log_error(str(error))
                await asyncio.sleep(_RECONNECT_S)

    def _log_error(self, error: str) -> None:
        """Log a database error, but the same one only once a minute."""
        if error != self._last_error or time.monotonic() - self._error_logged_s > _REMINDER_S:
            _log.warning("The database failed; reconnecting every second: %s", error)
            self._last_error, self._error_logged_s, self._role = error, time.monotonic(), ""

    def _log_role(self, role: str) -> None:
        if role != self._role:
            self._role = role
            _log.info(role)

    async def _take_lock(self, database: Database) -> None:
        while not await database.try_lock():
            self._log_role("Another relay is active; standing by")
            await asyncio.sleep(_LOCK_POLL_S)
        if not self._last_error:  # Otherwise the first batch may fail in the same way.
            self._log_role(_ACTIVE)

    async def _publish_rows(self, database: Database) -> None:
        table = Table(database)
        while not self._is_stopping:
            # This discards the notifications of the commits that the query will see.
            await database.wait_for_commit(0)
            clock_s = time.monotonic()
            paused = {t: one.until_s for t, one in self._pauses.items() if one.until_s > clock_s}
            rows, now_s = await table.fetch_batch(paused)
            if rows:
                batch = Round(table, self._sender, rows, now_s)
                await self._run_round(database, batch)
                self._report(batch, {row.topic for row in rows})
                await database.mark_busy()
                if not is_full(rows):
                    await asyncio.sleep(min(_LINGER_S_PER_ROW * (len(rows) - 1), _LINGER_S_MAX))
            await table.narrow_scan()
            await self._remind(table)
            if rows or not paused:
                self._last_error = ""
                self._log_role(_ACTIVE)
            if not rows:
                await database.wait_for_commit(min([clock_s + _IDLE_S, *paused.values()]) - clock_s)

    async def _run_round(self, database: Database, batch: Round) -> None:
        """Keep the session alive during a slow round, and end the round if the lock is lost."""
        task = self._round = asyncio.create_task(batch.run())
        try:
            while not (await asyncio.wait([task], timeout=PING_INTERVAL_S))[0]:
                await database.query("SELECT 1")
            task.result()
        finally:
            self._round = None
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _report(self, batch: Round, topics: set[str]) -> None:
        """Log a round's failures, and pause the topics that have failed."""
        for one in batch.failures:
            _log.error(
                "Row %d (job %r, topic %r) and later rows with its key are held %s: %s",
                one.row_id, one.job_id, one.topic,
                "until you retry or discard it" if one.retry_s == NEVER_S else "for a minute",
                one.error,
            )  # fmt: skip
        clock_s = time.monotonic()
        for topic in topics:
            last = self._pauses.pop(topic, None)
            if (error := batch.topic_errors.get(topic)) is None:
                if last is not None:
                    _log.info("Publishing to %r works again", topic)
                continue
            logged_s = clock_s if last is None else last.logged_s
            if last is None or clock_s - logged_s > _REMINDER_S:
                _log.warning("Cannot publish to %r; retrying: %s", topic, error.detail)
                logged_s = clock_s
            length_s = _PAUSE_S_MIN if last is None else min(2 * last.length_s, _PAUSE_S_MAX)
            self._pauses[topic] = _Pause(length_s, clock_s + length_s, logged_s)

    async def _remind(self, table: Table) -> None:
        """Log the rows that wait for an operator, who may have missed the first message."""
        if time.monotonic() < self._reminder_s:
            return
        self._reminder_s = time.monotonic() + _REMINDER_S
        if count := await table.count_unknown():
            _log.error("%d rows wait for you; see `python -m sprawl.outbox status`", count)
