"""Explain what one subscription has done with a message. Runs on the subscription's owner.

The result comes from the partition leader's progress, the dead-letter topic and the redrive ledger.
"""

import asyncio
import heapq
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from sprawl._native import Engine
from sprawl.broker.dead_letters.headers import DEAD_LETTER_ID_HEADER
from sprawl.broker.dead_letters.redrive_ledger import LATE_ACK
from sprawl.broker.dead_letters.redrive_manager import RedriveManager
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.explain.message_state import at_partition_leader, inspect_message, is_removed
from sprawl.broker.messages.lookup import incomplete_search_error, parse_message_id
from sprawl.broker.messages.read import read_partition
from sprawl.broker.operations.requests.subscriptions import (
    DeliveryState,
    DeliveryStatus,
    JobEvidence,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.search.cluster_search import MessageSearch
from sprawl.broker.search.job_records import JobRecord
from sprawl.broker.topics.stats import current_topic, leader_offsets
from sprawl.client.job_ids import REDRIVE_ORIGIN_HEADER
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.rpc.messages import Inspect, MessageState
from sprawl.delivery.state.records import LastSeek
from sprawl.delivery.state.redrive_topics import redrive_topics
from sprawl.delivery.subscriptions.live import NEVER_NS, LiveSubscription
from sprawl.errors import Conflict, Expired, NotFound
from sprawl.limits import CLOCK_STEP_S_MAX, EXPLAIN_SEARCH_S
from sprawl.system.clock import SECOND_NS
from sprawl.util.text import without_traceback

LAST_ERROR: Final = "; last error: "
"""Precedes the text from a consumer in a reason."""

_MS_NS: Final = 1_000_000
# The number of one message's dead letters, and of its copies, that an explanation considers.
_MATCHES_MAX: Final = 16
_LAG_POLL_S: Final = 0.05
_STATE_EXPLANATIONS: Final[dict[str, tuple[DeliveryState, str]]] = {
    "unread": ("waiting", "no consumer has pulled it yet"),
    "full": ("waiting", "earlier messages of its partition have reached max_in_flight"),
    "retry_limit": ("waiting", "its partition is at the limit of leased and retrying messages"),
    "turn": ("waiting", "it waits for the turn of its key"),
    "key_limit": ("waiting", "its key is at max_in_flight_per_key"),
    "key_paused": ("waiting", "its key is paused"),
    "key_rate": ("waiting", "its key is at max_rate_per_key"),
    "open_transaction": ("waiting", "its transaction is still open"),
    "earlier_transaction": ("waiting", "an earlier transaction in its partition is still open"),
    "aborted_transaction": ("skipped", "its transaction was aborted"),
    "ready": ("waiting", "it is ready for the next pull"),
    "checking": ("waiting", "the broker is checking whether a later publish has replaced it"),
    "suspect": ("waiting", "its lease timed out, and its last attempt has to run in isolation"),
    "delayed": ("delayed", "it is not due yet"),
    "retry": ("delayed", "it was nacked and waits for its next attempt"),
    "predecessor": ("blocked", "the job that it replaces is still running"),
    "held": ("blocked", "earlier message {blocker} has the same key and is not settled"),
    "fenced": ("blocked", "its key may be in use after a redrive, or after partitions were added"),
    "invalid_progress": (
        "blocked",
        "the stored progress of its partition is invalid; seek to resume",
    ),
    "leased": ("leased", "a consumer has it and has not acknowledged it yet"),
    "stopping": ("leased", "it was cancelled, and its consumer has not stopped yet"),
    "dead": ("dead_lettered", "its dead letter is not stored yet"),
    "filtered": ("filtered", "it lacks a header that the filter requires"),
    "skipped": ("skipped", "it was published before the subscription was created from latest"),
    "cancelled": ("cancelled", "it was cancelled"),
    "settled": ("acknowledged", "it was acknowledged"),
}
_CAUSE_EXPLANATIONS: Final[dict[str, tuple[DeliveryState, str]]] = {
    "acknowledged": ("acknowledged", "it was acknowledged"),
    "skipped": ("skipped", "it was skipped by the start position or a seek"),
    "dropped": (
        "skipped",
        "it was dropped by on_full, or its dead letter would have formed a loop",
    ),
    "replaced": ("replaced", "a later publish with its id replaced it"),
    "dead_lettered": ("dead_lettered", "it failed, and its dead letter has been removed"),
}
_ACKNOWLEDGED: Final = DeliveryStatus(*_CAUSE_EXPLANATIONS["acknowledged"], has_stored_history=True)
_LETTER_REMOVED: Final = DeliveryStatus(*_CAUSE_EXPLANATIONS["dead_lettered"])
_CAUSES_WITHOUT_LETTER: Final = _CAUSE_EXPLANATIONS.keys() - {"dead_lettered"}
_PASSED_OVER_CAUSES: Final = {"skipped", "dropped", "replaced"}
_RECORDED_STATES: Final = {"acknowledged": "settled", "cancelled": "cancelled"}


class Copy(NamedTuple):
    """A dead letter or a redriven copy."""

    id: str
    timestamp_ms: int
    headers: Mapping[str, str]


class DeliveryExplainer(Struct, frozen=True):
    """Explains messages of the owned subscription ``live``."""

    live: LiveSubscription
    engine: Engine
    disk: DiskWaits
    router: OperationRouter
    redrives: RedriveManager
    partitions: Partitions | None
    search: MessageSearch
    # The settled messages and copies that it has inspected, whose records may still be queued.
    _unrecorded: set[str] = set()

    async def explain(self, message_id: str, evidence: JobEvidence | None = None) -> DeliveryStatus:
        """Explain the message with this broker id. Raises NotFound, Expired or Unavailable."""
        found, seek = await self._explain(message_id, evidence), self.live.positioned
        if evidence is not None and seek is not None and seek.may_repeat(evidence.published_ns):
            # A recorded ack has skipped the wait for the job's queued records.
            await self.inspect_message(message_id, awaits_history=self.live.config.history)
            found = replace(found, follows_seek=True)
        if found.state == "acknowledged" and found is not _ACKNOWLEDGED:
            return replace(found, has_stored_history=not self._unrecorded)
        return found

    async def _explain(self, message_id: str, evidence: JobEvidence | None) -> DeliveryStatus:
        is_recorded = evidence is not None and evidence.outcome == "acknowledged"
        if (
            evidence
            and is_recorded
            and not evidence.is_redriven
            and self._is_acknowledged(message_id)
        ):
            return _ACKNOWLEDGED
        state = await self.inspect_message(message_id, awaits_history=self.live.config.history)
        if state.name == "settled" and state.cause == "acknowledged" and is_recorded:
            return _ACKNOWLEDGED
        is_settled = state.name == "settled" and self._may_have_dead_letter(state)
        if not (is_settled or state.name in {"missing", "expired"}):
            return describe_state(self.live, state)
        found = None
        try:
            async with asyncio.timeout(EXPLAIN_SEARCH_S):
                if is_settled:
                    found = await self._explain_settled(state)
                elif is_removed(state):
                    found = await self._explain_removed(message_id, evidence, state.cause)
        except TimeoutError, Conflict, Expired:
            return DeliveryStatus(
                "unknown", "it is settled, but the dead-letter search did not finish"
            )
        if found is not None:
            return found
        if state.name == "expired":
            raise Expired(f"message {message_id} has expired", code="message_expired")
        detail = f"subscription {self.live.name} has no message {message_id[:64]!r}"
        raise NotFound(detail, code="message_not_found")

    async def find_pending_copy(
        self, original: MessageState, known: Sequence[JobRecord] | None = None
    ) -> tuple[Copy, MessageState] | None:
        """Return the newest redriven copy of a message that no consumer has settled, and its state."""
        if (await self.redrives.ledger(self.live)).job is None:
            return None
        topic = redrive_topics(self.live.slot, self.live.number).copies
        known = await self._find_copies(original) if known is None else known
        if known or original.cause in _CAUSES_WITHOUT_LETTER:
            copies = await self._read_newest(one for one in known if one.topic == topic)
        else:
            copies = await self._scan([topic], original, {REDRIVE_ORIGIN_HEADER: original.origin})
        for copy in copies:
            state = await self.inspect_message(copy.id, awaits_history=self.live.config.history)
            is_passed_over = state.name == "settled" and state.cause in _PASSED_OVER_CAUSES
            if (is_passed_over or state.name == "cancelled") and self._is_repeated(original, copy):
                continue
            if is_passed_over or (state.name in _STATE_EXPLANATIONS and state.name != "settled"):
                return copy, state
        return None

    async def has_copies(self, origin: str, since_ns: int) -> bool:
        """Return whether a dead letter or a redriven copy of a message is stored. Raises SprawlError."""
        topics = (
            *self.live.dead_letter_topics,
            redrive_topics(self.live.slot, self.live.number).copies,
        )
        if not any(map(self.engine.topic_id_and_partitions, topics)):
            return False
        found = await self._find_copies(MessageState("settled", origin=origin, append_ns=since_ns))
        return any(one.topic in topics for one in found)

    def _is_acknowledged(self, message_id: str) -> bool:
        """Return True if the local progress confirms a recorded ack without a read of the message."""
        native, position = self.live.native, parse_message_id(message_id)
        if position is None or position[2] >= (native.kept_from(position[:2]) or 0):
            return False
        found = native.message_state(position, None, None, self.live.now_ns())
        return found is not None and found[0].cause in {"acknowledged", "unknown"}

    async def _explain_removed(
        self, message_id: str, evidence: JobEvidence | None, cause: str
    ) -> DeliveryStatus | None:
        """Explain a removed message by its history, its dead letters and its copies."""
        if evidence is None:
            return await self._explain_pending_copy(MessageState("settled", origin=message_id))
        if evidence.outcome in _RECORDED_STATES:
            state, reason = _STATE_EXPLANATIONS[_RECORDED_STATES[evidence.outcome]]
            prefix = "after a redrive, " * evidence.is_redriven
            return DeliveryStatus(state, prefix + reason, redriven=evidence.is_redriven)
        found = await self._explain_settled(
            MessageState(
                "settled", origin=message_id, append_ns=evidence.published_ns, cause="dead_lettered"
            )
        )
        if found is _LETTER_REMOVED and not evidence.outcome:
            # The job's last record has been removed since the search found it.
            return None
        if found.dead_letter is None and evidence.outcome in {"failed", "expired"}:
            # A partition forgets the causes before its first message.
            reason = "it was skipped, replaced or lost after a failed attempt, and has been removed"
            state, reason = _CAUSE_EXPLANATIONS.get(cause, ("skipped", reason))
            return DeliveryStatus(state, reason, redriven=evidence.is_redriven)
        return found

    def _may_have_dead_letter(self, state: MessageState) -> bool:
        # The partitions of a topic that an edit has removed and added again count from zero.
        return state.has_dead_letters or self.live.removed_totals.dead_letters > 0

    async def inspect_message(
        self, message_id: str, *, awaits_history: bool = False
    ) -> MessageState:
        """Return the state of a message at its partition's leader. Raises Unavailable."""
        if (position := parse_message_id(message_id)) is None:
            return MessageState("missing")
        request = Inspect(*position, awaits_history)
        inspect = partial(inspect_message, self.engine, self.disk, self.live, request)
        state = await at_partition_leader(self.engine, self.live, request, inspect)
        if state.name == "settled" and not state.has_stored_history:
            self._unrecorded.add(message_id)
        return state

    async def _explain_settled(self, state: MessageState) -> DeliveryStatus:
        """Explain a settled message by its dead letters and copies. A seek can leave several."""
        known = await self._find_copies(state)
        while True:
            found = await self._explain_by_copies(state, known)
            if not (found.redriven or found is _LETTER_REMOVED):
                return found
            # A copy can fail, and a dead letter can be redriven, after the search for them.
            seen, known = {one.record_id for one in known}, await self._find_copies(state)
            if all(one.record_id in seen for one in known):
                return found

    async def _explain_by_copies(
        self, state: MessageState, known: Sequence[JobRecord]
    ) -> DeliveryStatus:
        live, topics = self.live, self.live.dead_letter_topics
        indexed = [one for one in known if one.subscription == live.name and one.topic in topics]
        if indexed or state.cause in _CAUSES_WITHOUT_LETTER:
            letters = await self._read_newest(indexed)
        else:
            headers = {"dead-letter-subscription": live.name, "dead-letter-origin": state.origin}
            letters = await self._scan(topics, state, headers)
        ledger = await self.redrives.ledger(live)
        for letter in letters:
            is_of_copy = DEAD_LETTER_ID_HEADER in letter.headers
            is_superseded = not is_of_copy and self._is_repeated(state, letter)
            if ledger.action_taken_on(letter.id) is None and not is_superseded:
                if is_of_copy and live.config.history:
                    # The record of a copy's end follows its dead letter.
                    copy = await self._inspect_newest_copy(known)
                    if copy is not None and copy.name == "dead":
                        return self._describe_copy(copy, letter.id)
                return _describe_letter(letter, is_purged=False)
        # A copy can outlive its dead letter.
        if pending := await self._explain_pending_copy(state, known):
            return pending
        if state.cause in _CAUSES_WITHOUT_LETTER:
            return describe_state(live, state)
        if state.cause == "dead_lettered" and not letters:
            # An SQS move deletes the dead letter.
            copy = await self._inspect_newest_copy(known)
            if copy is None or copy.name != "settled" or copy.cause == "dead_lettered":
                return _LETTER_REMOVED
            return self._describe_copy(copy, None)
        if not letters:
            found = describe_state(self.live, state)
            if found.state == "skipped" or await self._has_all_dead_letters():
                return found
            return replace(found, reason=f"{found.reason}, or its dead letter has been removed")
        if ledger.outcome_of(letters[0].id) == LATE_ACK:
            reason = "it was acknowledged after its last lease had expired"
            return DeliveryStatus("acknowledged", reason)
        if ledger.action_taken_on(letters[0].id) == "purge":
            return _describe_letter(letters[0], is_purged=True)
        # The copy was settled, and may have been removed.
        outcome = ledger.outcome_of(letters[0].id)
        if outcome == "unknown":
            reason = "after a redrive, it was acknowledged, cancelled or skipped"
            return DeliveryStatus("unknown", reason, dead_letter=letters[0].id, redriven=True)
        state = MessageState(
            "cancelled" if outcome == "cancelled" else "settled",
            append_ns=letters[0].timestamp_ms * _MS_NS,
            # A ledger from before version 0.6.0 has no outcomes.
            cause="" if outcome == "acknowledged" else outcome,
        )
        return self._describe_copy(state, letters[0].id)

    async def _inspect_newest_copy(self, known: Sequence[JobRecord]) -> MessageState | None:
        """Return the state of a job's last redriven copy, once its history is stored."""
        topic = redrive_topics(self.live.slot, self.live.number).copies
        if not (copies := [one for one in known if one.topic == topic]):
            return None
        newest = max(copies, key=attrgetter("append_ns"))
        return await self.inspect_message(newest.record_id, awaits_history=self.live.config.history)

    def _is_repeated(self, original: MessageState, copy: Copy) -> bool:
        """Return True if a seek has repeated a dead job after ``copy``, and it has ended in another way."""
        seek = self.live.positioned
        return (
            original.cause in _CAUSES_WITHOUT_LETTER
            and seek is not None
            and seek.may_repeat(copy.timestamp_ms * _MS_NS)
        )

    async def _explain_pending_copy(
        self, original: MessageState, known: Sequence[JobRecord] | None = None
    ) -> DeliveryStatus | None:
        found = await self.find_pending_copy(original, known)
        return found and self._describe_copy(found[1], found[0].headers[DEAD_LETTER_ID_HEADER])

    def _describe_copy(self, state: MessageState, letter_id: str | None) -> DeliveryStatus:
        found = describe_state(self.live, state)
        reason = f"after a redrive, {found.reason}"
        return replace(found, reason=reason, dead_letter=letter_id, redriven=True)

    async def _has_all_dead_letters(self) -> bool:
        for name in self.live.dead_letter_topics:
            topic = await current_topic(self.engine, self.partitions, name)
            if not topic or any(one["records"] < one["high_offset"] for one in topic["partitions"]):
                return False
        return True

    async def _find_copies(self, original: MessageState) -> list[JobRecord]:
        """Return the indexed dead letters and redriven copies of a message. Raises Unavailable."""
        found = await self.search.find_records_since(original.origin, original.append_ns)
        if not found.is_complete:
            raise incomplete_search_error()
        return [
            one for one in found.records if one.kind == "copy" and one.origin == original.origin
        ]

    async def _read_newest(self, records: Iterable[JobRecord]) -> list[Copy]:
        """Return those of the last records that are still stored, newest first."""
        found: list[Copy] = []
        for record in heapq.nlargest(_MATCHES_MAX, records, key=attrgetter("append_ns")):
            with suppress(Expired, NotFound):
                stored = (await self.search.read(record.record_id)).stored
                headers = {str(name): str(value) for name, value in stored["headers"]}
                found.append(Copy(record.record_id, stored["timestamp_ms"], headers))
        return found

    async def _scan(
        self, topics: Iterable[str], original: MessageState, headers: dict[str, str]
    ) -> list[Copy]:
        """Return the last messages with these headers since the original, newest first.

        The index lacks the dead letters and copies that a version before 0.7.0 has stored.
        """
        # Another leader's clock may be behind.
        since_s = max(0, original.append_ns // SECOND_NS - CLOCK_STEP_S_MAX)
        since = datetime.fromtimestamp(since_s, UTC)
        found: list[Copy] = []
        for topic in topics:
            with suppress(NotFound):
                async for messages in self._search_by_headers(
                    topic, f"{since:%Y-%m-%dT%H:%M:%SZ}", headers
                ):
                    found = sorted([*found, *messages], key=attrgetter("timestamp_ms"))
                    del found[:-_MATCHES_MAX]
        return found[::-1]

    async def _search_by_headers(
        self, topic: str, since: str, headers: dict[str, str]
    ) -> AsyncIterator[list[Copy]]:
        """Yield the pages of a topic's messages that have ``headers``, up to its present end."""
        for partition in (await leader_offsets(self.router, topic)).partitions:
            start: int | str = since
            while not partition.is_empty:
                page = await read_partition(self.router, topic, partition.partition, start, headers)
                yield [Copy(one.id, one.timestamp_ms, one.headers) for one in page.messages]
                if page.next_offset >= partition.end_offset:
                    break
                if page.next_offset == start:
                    # A new leader has not made all of its messages visible yet.
                    await asyncio.sleep(_LAG_POLL_S)
                start = page.next_offset


def describe_state(live: LiveSubscription, state: MessageState) -> DeliveryStatus:
    """Translate a partition leader's state of a message to its public state and a reason."""
    # Subscriptions from older versions have no record of their position.
    positioned = live.positioned or LastSeek(NEVER_NS)
    may_be_skipped = state.name == "settled" and state.append_ns < positioned.at_ns
    is_before_start = may_be_skipped and positioned.skipped_all
    if (
        state.name == "settled"
        and state.cause in _CAUSE_EXPLANATIONS
        and not (is_before_start and state.cause == "skipped")
    ):
        return DeliveryStatus(*_CAUSE_EXPLANATIONS[state.cause])
    # Without a stored cause, it is inferred from the last seek.
    name, reason = _STATE_EXPLANATIONS["skipped" if is_before_start else state.name]
    reason = reason.format(blocker=state.blocker)
    if name == "waiting" and live.is_paused:
        reason = "the subscription is paused"
    elif state.name in {"unread", "ready"} and live.is_throttled:
        reason = f"the subscription is at its max_rate of {live.config.max_rate:g}/s"
    elif name == "acknowledged" and state.cause == "unknown" and live.positioned is not None:
        others = "skipped by the start position or a seek" if may_be_skipped else "dropped"
        return DeliveryStatus("unknown", f"{reason}, filtered out or {others}")
    elif name == "acknowledged" and may_be_skipped:
        reason += ", or skipped by the start position or a seek"
    elif name == "acknowledged" and live.config.on_full == "drop_oldest":
        reason += ", or dropped by on_full"
    elif state.detail and name != "acknowledged":
        reason += f": {state.detail}" if name == "filtered" else LAST_ERROR + state.detail
    attempts = None if name in {"acknowledged", "skipped", "cancelled"} else state.attempts
    return DeliveryStatus(
        name,
        reason,
        attempts,
        state.until_ns or None,
        state.blocker,
        is_stopping=state.name == "stopping",
        progress=state.progress,
        leased_ns=state.leased_ns or None,
        job=state.job,
    )


def _describe_letter(letter: Copy, *, is_purged: bool) -> DeliveryStatus:
    headers = letter.headers
    is_terminated = headers.get("dead-letter-cause") == "terminated"
    reason = "a consumer terminated it" if is_terminated else "it reached max_attempts"
    if is_purged:
        reason += ", and its dead letter was purged"
    if "dead-letter-reason" in headers:
        reason += LAST_ERROR + without_traceback(str(headers["dead-letter-reason"]))
    attempts = str(headers.get("dead-letter-attempts"))[:5]
    count = int(attempts) if attempts.isdecimal() else None
    is_redriven = DEAD_LETTER_ID_HEADER in headers
    return DeliveryStatus(
        "dead_lettered", reason, count, dead_letter=letter.id, redriven=is_redriven
    )
