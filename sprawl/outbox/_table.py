# ruff: noqa: S608 - only constants and parameter markers are interpolated
"""The relay's queries. A published row is deleted, so there is no position that a commit could miss."""

from collections.abc import Collection, Sequence
from itertools import accumulate
from typing import Final

from msgspec import Struct, json

from sprawl.outbox._database import Database
from sprawl.outbox._schema import NOW_S
from sprawl.util.decoding import prepared

NEVER_S: Final = 1e18
"""The retry time of a row that waits for an operator."""

_BATCH_ROWS_MAX: Final = 500
_BATCH_BYTES_MAX: Final = 4 * 2**20
_LISTED_ERRORS_MAX: Final = 100


class Attempt(Struct, frozen=True):
    """The position of a publish, with which a later relay checks whether it stored a row.

    If it has, the message is in ``partition`` at ``offset`` or above. ``topic_id`` is empty if the
    topic did not exist. ``window_s`` is how long the topic then remembered idempotency keys.
    """

    time_s: float
    topic_id: str
    partition: int
    offset: int
    window_s: int


class Row(Struct, frozen=True):
    """A row of the table. ``attempt`` is set if it may already be in its topic."""

    id: int
    job_id: str
    topic: str
    key: bytes | None
    payload: bytes
    content_type: str | None
    headers: str | None
    ttl_s: int | None
    due_at: str | None
    attempt: Attempt | None


class Failure(Struct, frozen=True):
    """Why a row was not published. With ``retry_s``, it holds back its key until that time."""

    row_id: int
    job_id: str
    topic: str
    error: str
    retry_s: float | None


class Table:
    """The table ``sprawl_outbox``."""

    def __init__(self, database: Database) -> None:
        self._database: Final = database

    async def now_s(self) -> float:
        """Return the database's time."""
        return float((await self._database.query(f"SELECT {NOW_S[self._database.dialect]}"))[0][0])

    async def fetch_batch(self, now_s: float, paused_topics: Collection[str]) -> list[Row]:
        """Return the oldest rows that are not held, nor behind a held row with their key."""
        topics = f"AND topic NOT IN ({_markers(paused_topics)})" if paused_topics else ""
        sizes = await self._database.query(
            f"""SELECT id, length(payload) + coalesce(length(headers), 0) FROM sprawl_outbox AS own
            WHERE (retry_s IS NULL OR retry_s <= ?) {topics} AND NOT EXISTS (
                SELECT 1 FROM sprawl_outbox AS held WHERE held.retry_s > ?
                AND held.topic = own.topic AND held.key = own.key AND held.id < own.id)
            ORDER BY id LIMIT {_BATCH_ROWS_MAX}""",
            [now_s, *paused_topics, now_s],
        )
        starts = accumulate((size for _, size in sizes), initial=0)
        ids = [one[0] for one, at in zip(sizes, starts, strict=False) if at < _BATCH_BYTES_MAX]
        if not ids:
            return []
        found = await self._database.query(
            f"""SELECT id, job_id, topic, key, payload, content_type, headers, ttl_s, due_at, attempt
            FROM sprawl_outbox WHERE id IN ({_markers(ids)}) ORDER BY id""",
            ids,
        )
        return [
            Row(*fields, attempt and json.decode(attempt, type=prepared(Attempt)))  # type: ignore[call-arg]
            for *fields, attempt in found
        ]

    async def set_attempts(self, attempts: Sequence[tuple[int, Attempt | None]]) -> None:
        """Durably set or clear the attempts of the rows with these ids."""
        rows = [(row_id, one and json.encode(one).decode()) for row_id, one in attempts]
        await self._update({"attempt": "text"}, rows)

    async def record_failures(self, failures: Sequence[Failure]) -> None:
        """Store the errors of rows."""
        rows = [(one.row_id, one.error, one.retry_s) for one in failures]
        await self._update({"error": "text", "retry_s": "float8"}, rows)

    async def _update(self, types: dict[str, str], rows: Sequence[Sequence[object]]) -> None:
        """Set the columns in ``types``. Each row has an id, and then a value for each column.

        This is one statement, so a relay that freezes leaves no transaction open.
        """
        if rows:
            markers = ", ".join([f"({_markers(rows[0])})"] * len(rows))
            columns = ", ".join(f"{name} = CAST(new.{name} AS {types[name]})" for name in types)
            await self._database.write(
                f"""WITH new (id, {", ".join(types)}) AS (VALUES {markers})
                UPDATE sprawl_outbox SET {columns} FROM new WHERE sprawl_outbox.id = new.id""",
                [value for row in rows for value in row],
            )

    async def delete(self, ids: Sequence[int]) -> None:
        """Delete published rows."""
        if ids:
            await self._database.write(
                f"DELETE FROM sprawl_outbox WHERE id IN ({_markers(ids)})", ids
            )

    async def backlog(self) -> tuple[int, float, int]:
        """Return the number of rows, the age of the oldest, and the number that have an error."""
        statement = "SELECT count(*), min(created_s), count(error) FROM sprawl_outbox"
        ((count, oldest_s, failed_count),) = await self._database.query(statement)
        return count, max(0, await self.now_s() - oldest_s) if count else 0, failed_count

    async def count_unknown(self) -> int:
        """Return the number of rows that wait for an operator."""
        statement = "SELECT count(*) FROM sprawl_outbox WHERE retry_s >= ?"
        return int((await self._database.query(statement, [NEVER_S]))[0][0])

    async def failures(self) -> list[Failure]:
        """Return the oldest rows that have an error."""
        found = await self._database.query(
            f"""SELECT id, job_id, topic, error, retry_s FROM sprawl_outbox WHERE error IS NOT NULL
            ORDER BY id LIMIT {_LISTED_ERRORS_MAX}"""
        )
        return [Failure(*one) for one in found]

    async def retry(self, row_id: int) -> bool:
        """Make a failed row due, also if that may repeat its job. Return whether it exists."""
        found = await self._database.write(
            """UPDATE sprawl_outbox SET error = NULL, retry_s = NULL,
                attempt = CASE WHEN retry_s >= ? THEN NULL ELSE attempt END
            WHERE id = ? AND error IS NOT NULL RETURNING id""",
            [NEVER_S, row_id],
        )
        return bool(found)

    async def discard(self, row_id: int) -> bool:
        """Delete a failed row. Return whether it existed."""
        statement = "DELETE FROM sprawl_outbox WHERE id = ? AND error IS NOT NULL RETURNING id"
        return bool(await self._database.write(statement, [row_id]))


def _markers(values: Collection[object]) -> str:
    return ", ".join("?" * len(values))
