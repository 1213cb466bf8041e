"""Publish one batch of rows.

A row's ``Attempt`` is committed before its publish, and the row is deleted afterwards. A row that
already has an attempt is resent while the broker remembers its id, and otherwise looked for in its
partition. If neither shows whether it was stored, it waits for an operator.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import cache, partial
from itertools import groupby
from typing import Final

from msgspec import structs

from sprawl.client.topics import TopicDetails
from sprawl.errors import NotAllowed, SprawlError, Timeout
from sprawl.outbox._row import SIGNAL_TOPIC, Attempt, Row, encode_due_time
from sprawl.outbox._sender import (
    Sender,
    choose_partition,
    is_rejection,
    is_remembered,
    plan_attempt,
)
from sprawl.outbox._signal_round import SignalRound
from sprawl.outbox._table import NEVER_S, Failure, Table

_REJECTED_RETRY_S: Final = 60
# A relay that was frozen for longer may have lost its lock, so it reads the table again.
_PLAN_AGE_S_MAX: Final = 15
# Long enough for the rest of a round, and for the start of the next one.
_REPLACED_DELAY_S: Final = 15


class Round:
    """One batch. ``now_s`` is the database's time.

    Attributes:
        published: The ids of the rows that are in their topics.
        failures: The rows that hold back their keys.
        topic_errors: An error of each topic that cannot take its other rows now.
    """

    def __init__(self, table: Table, sender: Sender, rows: Sequence[Row], now_s: float) -> None:
        self._table: Final = table
        self._sender: Final = sender
        self._now_s: Final = now_s
        self._began_s: Final = time.monotonic()
        self._by_topic: Final[dict[str, list[Row]]] = defaultdict(list)
        for row in rows:
            self._by_topic[row.topic].append(row)
        self._new_attempts: Final[dict[int, Attempt]] = {}
        # The rows to send, by topic and partition.
        self._queues: Final[dict[tuple[str, int], list[Row]]] = defaultdict(list)
        # The topics of rejected rows, with their keys and with their job ids.
        self._held: Final[set[tuple[str, bytes | str | None]]] = set()
        self._maybe_stored: Final[set[int]] = set()
        self._cleared: Final[list[int]] = []
        self.published: Final[list[int]] = []
        self.failures: Final[list[Failure]] = []
        self.topic_errors: Final[dict[str, SprawlError]] = {}

    async def run(self) -> None:
        """Publish the rows, and store the results."""
        await asyncio.gather(*map(self._plan_topic, self._by_topic.keys() - {SIGNAL_TOPIC}))
        await self._table.set_attempts(self._new_attempts.items())
        await asyncio.gather(*(self._send_queue(*place) for place in self._queues))
        await self._table.delete(self.published)
        unsent = self._new_attempts.keys() - self._maybe_stored - set(self.published)
        await self._table.set_attempts([(one, None) for one in (*unsent, *self._cleared)])
        if SIGNAL_TOPIC in self._by_topic:
            await self._send_signals(self._by_topic[SIGNAL_TOPIC])
        await self._table.record_failures([*self._topic_failures(), *self.failures])

    async def _send_signals(self, rows: Sequence[Row]) -> None:
        signals = SignalRound(self._table, self._sender, self._is_late)
        await signals.run(rows, self._now_s)
        self.published.extend(signals.done)
        for row, error in signals.rejected:
            self._reject(row, error)
        if signals.error is not None:
            self.topic_errors[SIGNAL_TOPIC] = signals.error

    def _topic_failures(self) -> list[Failure]:
        """Put each topic's error on its oldest remaining row, where ``status`` shows it."""
        done = {*self.published, *(one.row_id for one in self.failures)}
        return [
            Failure(row.id, row.job_id, topic, error.detail, None)
            for topic, error in self.topic_errors.items()
            for row in [one for one in self._by_topic[topic] if one.id not in done][:1]
        ]

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    async def _plan_topic(self, name: str) -> None:
        rows = self._by_topic[name]
        try:
            topic = await self._sender.describe(name)
            forgotten: dict[int, list[tuple[Row, Attempt]]] = defaultdict(list)
            due = []
            for row in rows:
                if row.attempt is None or is_remembered(row.attempt, topic, self._now_s):
                    due.append(row)
                elif not row.options.job_batch:
                    forgotten[row.attempt.partition].append((row, row.attempt))
                elif await self._sender.has_job_batch(row.job_id):
                    due.append(row)  # The response will say whether it is this row's.
                else:
                    self._hold_unknown(row, "its job batch may have ended and been removed")
            for partition, attempts in forgotten.items():
                await self._resolve(topic, partition, attempts)
        except SprawlError as error:
            self.topic_errors[name] = error
            return
        if forgotten:
            return  # A search can take long, so the next round sends the topic's rows.
        plan = cache(partial(plan_attempt, topic, now_s=self._now_s))
        for row in _postpone_replaced(due, self._now_s + _REPLACED_DELAY_S):
            if (attempt := row.attempt) is None:
                attempt = self._new_attempts[row.id] = plan(choose_partition(row, topic))
            self._queues[name, attempt.partition].append(row)

    async def _resolve(
        self, topic: TopicDetails | None, partition: int, attempts: Sequence[tuple[Row, Attempt]]
    ) -> None:
        """Find out whether attempts that the broker may have forgotten have stored their rows."""
        searched = []
        for row, attempt in attempts:
            if attempt.topic_id not in ("", topic and topic.topic_id):
                self._hold_unknown(row, "the topic has been deleted since")
            elif topic is None:
                self._cleared.append(row.id)
            else:
                searched.append((row, attempt))
        if not searched:
            return
        rows, offset = [row for row, _ in searched], min(one.offset for _, one in searched)
        try:
            search = await self._sender.search(rows, partition, offset)
        except NotAllowed:
            for row in rows:
                self._hold_unknown(row, "the relay may not read the topic")
            return
        # A replaced message leaves a hole, and must not be sent after its replacement in any case.
        replacements = {
            r.job_id: r.id for r in rows if r.options.request_id and r.id in search.found
        }
        for row, attempt in searched:
            if row.id in search.found or row.id < replacements.get(row.job_id, row.id):
                self.published.append(row.id)
            elif search.last_missing_offset < attempt.offset:
                self._cleared.append(row.id)
            else:
                self._hold_unknown(row, "the topic has removed messages since")

    def _hold_unknown(self, row: Row, reason: str) -> None:
        error = f"an interrupted publish may have stored this job, and {reason}"
        self.failures.append(Failure(row.id, row.job_id, row.topic, error, NEVER_S))

    async def _send_queue(self, topic: str, partition: int) -> None:
        try:
            for _, group in groupby(self._queues[topic, partition], _request_kind):
                rows = [row for row in group if not self._is_held(row)]
                # A node rejects a whole batch for one row, and also if only some rows are duplicates.
                is_batch = 1 < len(rows) == len({row.job_id for row in rows})
                if is_batch and await self._send(rows, partition) is None:
                    rows = []
                for row in rows:
                    await self._send_alone(row, partition)
                    if self._is_late():
                        return
                if self._is_late():
                    return
        except SprawlError as error:
            self.topic_errors[topic] = error

    def _is_late(self) -> bool:
        return self._elapsed_s() > _PLAN_AGE_S_MAX / 2

    def _is_held(self, row: Row) -> bool:
        is_behind_key = row.key is not None and (row.topic, row.key) in self._held
        is_replacement = row.options.on_duplicate == "replace"
        return is_behind_key or (is_replacement and (row.topic, row.job_id) in self._held)

    async def _send_alone(self, row: Row, partition: int) -> None:
        if not self._is_held(row) and (error := await self._send([row], partition)) is not None:
            self._reject(row, error)

    def _reject(self, row: Row, error: SprawlError) -> None:
        retry_s = self._now_s + _REJECTED_RETRY_S
        self.failures.append(Failure(row.id, row.job_id, row.topic, error.detail, retry_s))
        self._held.update([(row.topic, row.key), (row.topic, row.job_id)])

    async def _send(self, rows: Sequence[Row], partition: int) -> SprawlError | None:
        """Publish new rows, or one with an attempt. Return a rejection, and raise other errors."""
        if (elapsed_s := self._elapsed_s()) > _PLAN_AGE_S_MAX:
            raise Timeout(f"preparing the publish took {elapsed_s:.0f} s")
        earlier = rows[0].attempt
        age_s = None if earlier is None else self._now_s + elapsed_s - earlier.time_s
        try:
            await self._sender.publish(rows, partition, age_s)
        except SprawlError as error:
            if error.outcome == "unknown":
                self._maybe_stored.update(row.id for row in rows)
            if is_rejection(error, rows[0]):
                return error
            raise
        self.published.extend(row.id for row in rows)
        return None


def _postpone_replaced(rows: Sequence[Row], until_s: float) -> list[Row]:
    """Keep a job whose delay has passed in the table from running just before its replacement.

    It is still published, because the node may reject the replacement or find it to be a repeat.
    """
    first_rows: dict[tuple[str, str | None], Row] = {}
    for row in rows:
        if row.options.on_duplicate == "replace":
            first_rows.setdefault((row.job_id, row.options.request_id), row)
    last_ids = {row.job_id: row.id for row in first_rows.values()}
    # A node recognizes a repeat of any other row by its content, which includes the due time.
    replaced = {row.id for row in first_rows.values() if row.id < last_ids[row.job_id]}
    return [
        structs.replace(row, due_at=encode_due_time(until_s))
        if row.id in replaced and _is_due_before(row, until_s)
        else row
        for row in rows
    ]


def _is_due_before(row: Row, time_s: float) -> bool:
    """Return False for a row without a delay, and for a time that only a node can parse."""
    try:
        due = datetime.fromisoformat(row.due_at or "")
    except ValueError:
        return False
    return due.replace(tzinfo=due.tzinfo or UTC).timestamp() < time_s


def _request_kind(row: Row) -> object:
    """Return a value that is equal for rows that can share a request."""
    options = row.options
    is_alone = options.job_batch or options.on_duplicate == "replace" or options.continues
    if is_alone or options.if_match is not None or row.attempt is not None:
        return row.id
    return options.durability, options.use_reserve
