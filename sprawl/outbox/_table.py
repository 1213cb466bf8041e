# ruff: noqa: S608 - only constants, integers and parameter markers are interpolated
"""The relay's queries. A row stays in the table until it is published."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import accumulate, chain
from typing import Any, Final

from msgspec import Struct, json

from sprawl.outbox._database import Database
from sprawl.outbox._open_ids import RANGES, OpenIds
from sprawl.outbox._row import ROW_COLUMNS, SIGNAL_TOPIC, Attempt, Row, decode_row, escape_text
from sprawl.outbox._schema import NOW_S

NEVER_S: Final = 1e18
"""The retry time of a row that waits for an operator."""

_BATCH_ROWS_MAX: Final = 500
_BATCH_BYTES_MAX: Final = 4 * 2**20
_LISTED_ERRORS_MAX: Final = 100


class Failure(Struct, frozen=True):
    """Why a row was not published. With ``retry_s``, it holds back its key until that time."""

    row_id: int
    job_id: str
    topic: str
    error: str
    retry_s: float | None


def is_full(batch: Sequence[Row]) -> bool:
    """Return whether a batch is near a limit, so that more rows may be due."""
    size = sum(len(row.payload) for row in batch)
    return len(batch) == _BATCH_ROWS_MAX or size >= _BATCH_BYTES_MAX / 2


class Table:
    """The table ``sprawl_outbox``."""

    def __init__(self, database: Database) -> None:
        self._database: Final = database
        self._now_s: Final = f"(SELECT {NOW_S[database.dialect]})"
        # SQLite leaves no deleted rows for a query to read.
        self._open_ids: Final = OpenIds(database) if database.dialect == "postgresql" else None

    async def fetch_batch(self, paused_topics: Collection[str]) -> tuple[list[Row], float]:
        """Return the oldest rows that are not held, nor behind a held row, and the database's time."""
        sizes = await self._find_due_rows(paused_topics)
        starts = accumulate((size for _, size in sizes), initial=0)
        ids = [one[0] for one, at in zip(sizes, starts, strict=False) if at < _BATCH_BYTES_MAX]
        if not ids:
            return [], 0
        found = await self._database.query(
            f"""SELECT {self._now_s}, {ROW_COLUMNS}
            FROM sprawl_outbox WHERE {_match(ids)} ORDER BY id"""
        )
        return [decode_row(one[1:]) for one in found], found[0][0] if found else 0

    async def _find_due_rows(self, paused_topics: Collection[str]) -> list[tuple[int, int]]:
        """Return their ids and sizes. One statement reads them all, so that keys keep their order."""
        markers = ", ".join("?" * len(paused_topics))
        topics = f"AND topic NOT IN ({markers})" if paused_topics else ""
        # The addition keeps the planner from looking for held rows through the primary key.
        earlier = f"""SELECT 1 FROM sprawl_outbox AS held WHERE held.retry_s > {self._now_s}
            AND held.topic = own.topic AND held.id + 0 < own.id"""
        # A row with options may be a replacement or a signal, which keeps its order among its job's rows.
        select = f"""SELECT id, length(payload) + coalesce(length(headers), 0) AS size
            FROM sprawl_outbox AS own WHERE (retry_s IS NULL OR retry_s <= {self._now_s}) {topics}
            AND NOT EXISTS ({earlier} AND held.key = own.key)
            AND (own.key IS NOT NULL OR substr(coalesce(own.headers, ''), 1, 1) <> '['
                OR NOT EXISTS ({earlier} AND held.key IS NULL AND held.job_id = own.job_id))"""
        limit = f"LIMIT {_BATCH_ROWS_MAX}"
        if self._open_ids is None:
            return await self._database.query(f"{select} ORDER BY id {limit}", [*paused_topics])
        return await self._database.query(
            f"""SELECT id, size FROM {RANGES},
            LATERAL ({select} AND id BETWEEN low AND high ORDER BY id {limit}) AS due
            ORDER BY position, id {limit}""",
            [*self._open_ids.parameters(), *paused_topics],
        )

    async def find_job_rows(self, job_ids: Iterable[str], below_id: int) -> dict[str, int]:
        """Return the id of the first row below ``below_id`` of each job that has one, except signals."""
        by_column = {escape_text(one): one for one in job_ids}
        select = f"""SELECT job_id, id FROM sprawl_outbox WHERE id < {below_id:d}
            AND topic <> '{SIGNAL_TOPIC}' AND job_id IN ({", ".join("?" * len(by_column))})"""
        values: list[object] = [*by_column]
        if self._open_ids is not None:
            # The offset keeps the planner from replacing the ranges with a scan of the table.
            ranged = f"{select} AND id BETWEEN low AND high OFFSET 0"
            select = f"SELECT job_id, id FROM {RANGES}, LATERAL ({ranged}) AS job"
            values = [*self._open_ids.parameters(), *values]
        found = await self._database.query(f"{select} ORDER BY id DESC", values)
        return {by_column[job_id]: row_id for job_id, row_id in found}

    async def postpone(self, ids: Sequence[int], retry_s: float) -> None:
        """Hold rows until a time, without an error."""
        await self._update({"retry_s": "float8"}, {(retry_s,): ids} if ids else {})

    async def narrow_scan(self) -> None:
        """Stop scanning ids that can have no row. Call it after each ``fetch_batch``."""
        if self._open_ids is not None:
            await self._open_ids.refresh()

    async def set_attempts(self, attempts: Iterable[tuple[int, Attempt | None]]) -> None:
        """Durably set or clear the attempts of the rows with these ids."""
        groups = {
            (one and json.encode(one).decode(),): ids for one, ids in _group(attempts).items()
        }
        await self._update({"attempt": "text"}, groups)

    async def record_failures(self, failures: Sequence[Failure]) -> None:
        """Store the errors of rows."""
        groups = _group((one.row_id, (escape_text(one.error), one.retry_s)) for one in failures)
        await self._update({"error": "text", "retry_s": "float8"}, groups)

    async def _update(self, types: dict[str, str], groups: Mapping[Any, Sequence[int]]) -> None:
        """Set the columns in ``types``. ``groups`` maps a tuple of their values to the ids that get it.

        This is one statement, so a relay that freezes leaves no transaction open. It has no join,
        whose plan would depend on the statistics of a table that is usually empty.
        """
        if not groups:
            return
        cases = " ".join(f"WHEN {_match(ids)} THEN CAST(? AS {{0}})" for ids in groups.values())
        columns = ", ".join(f"{name} = CASE {cases.format(types[name])} END" for name in types)
        await self._database.write(
            f"UPDATE sprawl_outbox SET {columns} WHERE {_match([*chain(*groups.values())])}",
            [values[index] for index in range(len(types)) for values in groups],
        )

    async def delete(self, ids: Sequence[int]) -> None:
        """Delete published rows."""
        if ids:
            await self._database.write(f"DELETE FROM sprawl_outbox WHERE {_match(ids)}")
            if self._open_ids is not None:
                self._open_ids.remove(ids)

    async def backlog(self) -> tuple[int, float, int]:
        """Return the number of rows, the age of the oldest, and the number that have an error."""
        ((count, age_s, failed_count),) = await self._database.query(
            f"SELECT count(*), {self._now_s} - min(created_s), count(error) FROM sprawl_outbox"
        )
        return count, max(0, age_s or 0), failed_count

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


def _group[Value](rows: Iterable[tuple[int, Value]]) -> dict[Value, list[int]]:
    groups = defaultdict(list)
    for row_id, value in rows:
        groups[value].append(row_id)
    return groups


def _match(ids: Sequence[int]) -> str:
    """Return a condition for exactly these ids.

    They are usually almost consecutive. A range then takes one search of the index, not one for each id.
    """
    low, high = min(ids), max(ids)
    if high - low >= 2 * len(ids):
        return f"id IN ({_list(ids)})"
    gaps = set(range(low, high + 1)).difference(ids)
    return f"id BETWEEN {low:d} AND {high:d}" + (f" AND id NOT IN ({_list(gaps)})" if gaps else "")


def _list(ids: Iterable[int]) -> str:
    return ", ".join(f"{one:d}" for one in ids)
