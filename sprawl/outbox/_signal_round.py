"""Send the signals of one batch of rows, after its jobs.

A signal has an id that its job stores once, so it can be resent at any time and needs no ``Attempt``.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from sprawl.errors import Expired, SprawlError
from sprawl.outbox._row import Row
from sprawl.outbox._sender import Sender
from sprawl.outbox._table import Table

_BEHIND_JOB_RETRY_S: Final = 1

_log: Final = logging.getLogger("sprawl.outbox")


class SignalRound:
    """The signals of one batch. Those of one job are sent in order, and stop at the first failure.

    Attributes:
        done: The ids of the rows that are stored, or that no job can receive any more.
        rejected: The rows that may be accepted later, such as those of an unknown job.
        error: A failure that does not depend on the row.
    """

    def __init__(self, table: Table, sender: Sender, is_late: Callable[[], bool]) -> None:
        self._table: Final = table
        self._sender: Final = sender
        self._is_late: Final = is_late
        self._waiting: Final[list[int]] = []
        self.done: Final[list[int]] = []
        self.rejected: Final[list[tuple[Row, SprawlError]]] = []
        self.error: SprawlError | None = None

    async def run(self, rows: Sequence[Row], now_s: float) -> None:
        """Send the signals. One whose job is still in the table waits for it."""
        by_job: dict[str, list[Row]] = defaultdict(list)
        for row in rows:
            by_job[row.job_id].append(row)
        job_rows = await self._table.find_job_rows(by_job, rows[-1].id)
        await asyncio.gather(*(self._send_all(by_job[job], job_rows.get(job)) for job in by_job))
        await self._table.delete(self.done)
        await self._table.postpone(self._waiting, now_s + _BEHIND_JOB_RETRY_S)

    async def _send_all(self, rows: Sequence[Row], job_row_id: int | None) -> None:
        for row in rows:
            if job_row_id is not None and job_row_id < row.id:
                self._waiting.append(row.id)
                return
            if not await self._send(row) or self._is_late():
                return

    async def _send(self, row: Row) -> bool:
        try:
            await self._sender.signal(row)
        except SprawlError as error:
            if error.retryable or error.outcome != "none" or error.code == "unauthenticated":
                self.error = error
                return False
            if not (error.code == "job_finished" or isinstance(error, Expired)):
                self.rejected.append((row, error))
                return False
            _log.warning("Row %d (a signal for job %r) is dropped: %s", row.id, row.job_id, error)
        self.done.append(row.id)
        return True
