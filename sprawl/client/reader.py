"""Read a topic or pattern page by page, with a resumable cursor.

The cursor never passes a message that the application has not received, and missing messages are
always reported. A single partition is read as record batches. Several partitions and patterns are
read as JSON.
"""

import asyncio
import math
import re
import sys
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final, Literal, NamedTuple, Self
from urllib.parse import quote

import msgspec

from sprawl.client import bounds, forking
from sprawl.client._logging import get_logger
from sprawl.client._values import TextLike, encode_query, plain_text, topic_name
from sprawl.client.backend import cursor_decode, decode_batches, topic_id_text
from sprawl.client.caller import Caller
from sprawl.client.decrypting import EncryptedPage
from sprawl.client.encryption import Encryption
from sprawl.client.gap import first_offsets, gaps_of, moved, parted, places_of
from sprawl.client.http import Request, Response
from sprawl.client.message import Gap, Message, page_of
from sprawl.client.outage_log import OutageLog
from sprawl.client.partitions import Partitions
from sprawl.client.pure.compression import MissingCodec
from sprawl.client.topics import Topics
from sprawl.client.urls import key_filter
from sprawl.errors import BadAnswer, Expired, InvalidRequest, LogDamaged, NotFound, SprawlError
from sprawl.util.text import canonical_position

OnGap = Literal["raise", "skip"]

WAIT_HINT: Final = "; pass wait_for_topic=True to wait until it is created"
_log: Final = get_logger(__name__)

# Longer cursors are sent in a header, because proxies often limit the request line to 8 KiB.
_QUERY_CURSOR_LENGTH_MAX: Final = 4_000
_BATCH_MEDIA_TYPE: Final = "application/x-sprawl-batch"
_CURSOR_IN_DETAIL: Final = re.compile(r"cursor:([A-Za-z0-9_-]+)")


class _Page(NamedTuple):
    messages: list[Message]
    cursor: str
    is_up_to_date: bool
    gaps: list[Gap]
    error: SprawlError | None = None
    """Raised after the messages have been consumed."""


class Reader:
    """An iterator over a topic or pattern. Create one with ``Client.read``.

    Once a following reader has started, it retries through an outage of any length, and logs
    warnings. Without the ``compression`` extra, a reader that receives a snappy or lz4 batch
    switches to JSON responses.

    | Gap | Error |
    |---|---|
    | Retention removed unread messages | ``Expired`` |
    | The cursor points to data that a restore rolled back | ``Expired`` (``cursor_diverged``) |
    | Data on disk or in the bucket is corrupt or missing | ``LogDamaged`` (``damaged``) |
    | A crash lost messages with ``memory`` durability | ``LogDamaged`` (``lost_tail``) |

    The reader returns the messages before a gap, then raises, and ``cursor`` stays before the gap.
    Continue from ``"cursor:" + error.members["cursor"]``, or pass ``on_gap="skip"``.

    | The topic | The reader | With ``on_gap="skip"`` |
    |---|---|---|
    | Gets more partitions | Reads them from their start | The same |
    | Is deleted | Raises ``NotFound`` | Logs a warning and waits, if following |
    | Is undeleted | Continues from its cursor | The same |
    | Is recreated | Raises ``NotFound`` once, then reads the new topic | Counts a gap and reads it |

    A pattern reader follows all of these changes without an error.

    With encryption, iteration raises ``DecryptionFailed`` in place of a message that cannot be
    decrypted. ``cursor`` stays before that message, and iterating again continues after it.

    Attributes:
        gaps_count: Number of gaps skipped.
    """

    def __init__(
        self,
        caller: Caller,
        partitions: Partitions,
        topic: str,
        *,
        from_: str,
        partition: int | None,
        follow: bool,
        limit: int | None,
        key: bytes | TextLike | None,
        headers: Mapping[str, TextLike] | None,
        on_gap: OnGap,
        encryption: Encryption | None = None,
        wait_for_topic: bool = False,
    ) -> None:
        self.gaps_count = 0
        self._caller = caller
        self._partitions = partitions
        self._topic = topic_name(topic)
        self._is_pattern = "*" in topic or ">" in topic
        self._request_target = f"/v1/topics/{quote(topic, safe='')}/messages?"
        self._partition = partition
        self._from = canonical_position(from_)
        self._is_following = follow
        self._remaining_count = limit
        self._on_gap = on_gap
        self._filters: dict[str, object] = {} if key is None else {**key_filter(key)}
        for name, value in (headers or {}).items():
            self._filters[f"header.{plain_text(name)}"] = value
        self._retry = caller.retry
        if follow:
            self._retry = replace(
                caller.retry,
                tries_max=sys.maxsize,
                timeout_s=math.inf,
                on_retry=OutageLog(topic, "Reader of").record_retry,
            )
        self._is_binary: bool | None = None
        self._has_position = False
        self._includes_times = False
        self._is_ended = limit == 0
        self._is_deleted = False
        self._is_awaiting_topic = wait_for_topic
        # The synchronous reader pops from other threads, which is safe on a deque.
        self._page: deque[Message] = deque()
        self._encrypted_page = None if encryption is None else EncryptedPage(encryption)
        self._error: SprawlError | None = None
        self._cursor = from_[7:] if from_.startswith("cursor:") else ""
        self._fetch_task: asyncio.Task[_Page] | None = None
        forking.register(self)

    @property
    def cursor(self) -> str:
        """The position after the last message returned, or empty before the first page.

        To resume on any node, pass ``from_=f"cursor:{cursor}"`` to ``Client.read``.
        """
        # Copy in this order, because the loop's thread may be moving messages into the page.
        encrypted = () if self._encrypted_page is None else self._encrypted_page.messages.copy()
        left = [*self._page.copy(), *encrypted]
        if not left:
            return self._cursor
        return moved(self._cursor, first_offsets(left))

    def include_times(self) -> Self:
        """Set ``due_ms`` and ``expires_ms`` in the messages. Call it before the read starts.

        Otherwise a read of one partition uses the faster binary format, which lacks them.

        Returns:
            This reader.
        """
        self._includes_times = True
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        if not self._page and not await self.fill():
            raise StopAsyncIteration
        return self._page.popleft()

    async def fill(self) -> bool:
        """Wait until a message is buffered, without consuming it.

        Returns:
            False if the read has ended.
        """
        while not self._page:
            if self._encrypted_page is not None and self._encrypted_page.messages:
                self._encrypted_page.decrypt_into(self._page)
            elif self._is_ended:
                return False
            else:
                await self._load_page()
        return True

    def taken(self) -> Message | None:
        """Consume the next buffered message, or return None if there is none."""
        try:
            return self._page.popleft()
        except IndexError:
            return None

    async def start(self) -> None:
        """Resolve the starting position now, so that no later publish is missed.

        Otherwise the first iteration does this.

        Raises:
            NotFound: The topic does not exist.
            SprawlError: The first request failed.
        """
        while not self._has_position and not self._is_ended:
            await self._load_page()

    async def pages(self) -> AsyncIterator[list[Message]]:
        """Iterate a page at a time, which has less overhead per message.

        Yields:
            Non-empty lists of messages.
        """
        while await self.fill():
            page = list(self._page)
            self._page.clear()
            yield page

    async def aclose(self) -> None:
        """Stop reading. Tasks that are waiting for a message end their iteration."""
        self._is_ended = True
        await self.release_loop()

    def reset_after_fork(self) -> None:
        """Forget the parent's request. The child continues from the same cursor."""
        self._fetch_task = None

    async def release_loop(self) -> None:
        """Cancel the request in progress. The read can continue on another loop."""
        task = self._fetch_task
        if task is not None and task.get_loop() is asyncio.get_running_loop():
            self._fetch_task = None
            self._is_ended = self._is_ended or self._caller.is_closing
            task.cancel()
            await asyncio.wait([task])

    async def _load_page(self) -> None:
        """Wait for the next page and buffer it, unless another task does so first."""
        if self._error is not None:
            # The next call retries from the gap, because another replica may have the data.
            error, self._error = self._error, None
            raise error
        if (
            self._fetch_task is None
            or self._fetch_task.get_loop() is not asyncio.get_running_loop()
        ):
            self._fetch_next()
        task = self._fetch_task
        assert task is not None
        await asyncio.wait([task])
        if self._fetch_task is not task:
            return
        self._fetch_task = None
        if task.cancelled():
            return
        page = task.result()
        messages = page.messages[: self._remaining_count]
        if self._encrypted_page is None:
            self._page = deque(messages)
        else:
            self._encrypted_page.messages.extend(messages)
        self._cursor = page.cursor
        if self._remaining_count is not None:
            self._remaining_count -= len(messages)
        is_at_end = page.is_up_to_date and not self._is_following
        self._is_ended = self._is_ended or is_at_end or self._remaining_count == 0
        self._has_position = True
        self._error = page.error
        if not self._is_ended and page.error is None:
            self._fetch_next()

    def _fetch_next(self) -> None:
        """Start fetching the next page while the application processes the current one."""
        self._caller.state.resources.add(self)
        self._fetch_task = asyncio.get_running_loop().create_task(
            self._fetch(), name=f"read of {self._topic}"
        )
        # The application may stop before it reaches this page, so mark any error as retrieved.
        self._fetch_task.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _fetch(self) -> _Page:
        if self._is_binary is None:
            self._is_binary = not self._includes_times and await self._has_one_partition()
        try:
            page = await self._request_page(
                f"cursor:{self._cursor}" if self._cursor else self._from
            )
        except Expired as error:
            cursor = _cursor_after_gap(error)
            if self._on_gap == "raise" or not cursor:
                raise
            self.gaps_count += 1
            return _Page([], cursor, is_up_to_date=False, gaps=[])
        except NotFound as error:
            if error.code != "topic_not_found":
                raise
            if self._is_awaiting_topic:
                return await self._on_not_created()
            if not self._has_position:
                raise NotFound(
                    error.detail + WAIT_HINT, code=error.code, members=error.members
                ) from None
            return await self._on_deleted()
        except InvalidRequest as error:
            if (
                not self._has_position
                or error.code != "invalid_cursor"
                or await self._is_same_topic()
            ):
                raise
            return self._on_recreated()
        self._is_deleted = self._is_awaiting_topic = False
        if page.gaps and self._on_gap == "raise":
            return self._truncate_at_gap(page)
        self.gaps_count += len(page.gaps)
        return page

    async def _is_same_topic(self) -> bool:
        """Return whether the name still refers to the topic that the cursor belongs to."""
        if self._is_pattern:
            return True
        with suppress(NotFound):
            details = await Topics(self._caller).get(self._topic)
            return any(topic_id == details.topic_id for topic_id, _ in places_of(self._cursor))
        return False

    async def _on_not_created(self) -> _Page:
        """Return an empty page. Every message of the future topic comes after ``latest``."""
        if self._from == "latest":
            self._from = "earliest"
        if self._has_position:
            await asyncio.sleep(bounds.DELETED_POLL_S)
        return _Page([], self._cursor, is_up_to_date=True, gaps=[])

    async def _on_deleted(self) -> _Page:
        """Wait for the topic to return. The cursor is kept, since it is valid after an undelete."""
        if self._on_gap == "raise" or not self._is_following:
            raise NotFound(f"topic {self._topic} was deleted", code="topic_not_found")
        if not self._is_deleted:
            self._is_deleted = True
            _log.warning("Topic %s was deleted; waiting for it to be recreated", self._topic)
        await asyncio.sleep(bounds.DELETED_POLL_S)
        return _Page([], self._cursor, is_up_to_date=False, gaps=[])

    def _on_recreated(self) -> _Page:
        """Move to the start of the new topic. Unread messages of the old one count as a gap."""
        self._from, self._is_binary = "earliest", None
        error = None
        if self._on_gap == "raise":
            error = NotFound(
                f"topic {self._topic} was deleted and recreated; read the new topic from earliest",
                code="topic_not_found",
            )
        else:
            self.gaps_count += 1
            _log.warning("Topic %s was recreated; reading it from the beginning", self._topic)
        return _Page([], "", is_up_to_date=False, gaps=[], error=error)

    def _truncate_at_gap(self, page: _Page) -> _Page:
        """Return the messages before the page's gaps, with an error that describes the gaps."""
        messages, cursor, resume_cursor, lost = parted(
            page.messages, page.gaps, page.cursor, self._cursor
        )
        error = LogDamaged(
            f"messages of {self._topic} are lost: {', '.join(map(str, lost))}; "
            f"resume with from=cursor:{resume_cursor}",
            members={"cursor": resume_cursor},
        )
        return _Page(messages, cursor, is_up_to_date=False, gaps=[], error=error)

    async def _has_one_partition(self) -> bool:
        if self._is_pattern:
            return False
        if self._partition is not None:
            return True
        retry = self._retry if self._has_position else None
        return await self._partitions.count(self._topic, retry) == 1

    async def _request_page(self, from_: str) -> _Page:
        """Request one page. The first request does not wait, so it establishes a cursor at once."""
        wait_s = bounds.FOLLOW_WAIT_S if self._is_following and self._has_position else 0
        limit = bounds.PAGE_MESSAGES_MAX
        if self._remaining_count is not None:
            limit = min(limit, self._remaining_count)
        query = {
            "from": from_,
            "limit": limit,
            "max_bytes": bounds.PAGE_BYTES,
            "wait": f"{wait_s:g}",
        }
        if self._partition is not None:
            query["partition"] = self._partition
        accept = _BATCH_MEDIA_TYPE if self._is_binary else "application/json"
        headers = [("Accept", accept)]
        if not self._is_binary:
            headers.append(("Prefer", "idempotency-keys"))
        length = len(from_) + len(encode_query(self._filters))
        if from_.startswith("cursor:") and length > _QUERY_CURSOR_LENGTH_MAX:
            del query["from"]
            headers.append(("Last-Event-ID", from_.removeprefix("cursor:")))
        request = Request(
            "GET",
            self._request_target + encode_query({**query, **self._filters}, safe=":"),
            tuple(headers),
        )
        retry = self._retry
        if self._is_following and not self._has_position:  # The URL or the token may be wrong.
            retry = replace(retry, timeout_s=bounds.RECONNECT_S_MAX, on_retry=None)
        response = await self._caller.call_alone(
            request, retry=retry, answer_timeout_s=wait_s + self._caller.answer_timeout_s
        )
        try:
            if not self._is_binary:
                return self._decode_json(response)
            if len(places_of(response.headers.get("sprawl-cursor", ""))) == 1:
                return self._decode_binary(response, from_)
        except MissingCodec:
            pass  # The node decompresses the messages of a JSON response.
        except (msgspec.DecodeError, ValueError, KeyError, IndexError) as error:
            raise BadAnswer(f"invalid read response for {self._topic}: {error}") from error
        # Read again as JSON. A topic that has grown needs it, as batches do not name their partition.
        self._is_binary = False
        self._partitions.invalidate(self._topic)
        return await self._request_page(from_)

    def _decode_json(self, response: Response) -> _Page:
        return _Page(*page_of(response.body, self._topic))

    def _decode_binary(self, response: Response, from_: str) -> _Page:
        """Decode record batches, skipping records before the requested offset."""
        cursor = response.headers["sprawl-cursor"]
        is_up_to_date = response.headers.get("sprawl-up-to-date") == "true"
        entry = cursor_decode(cursor)[0]
        topic, topic_id, partition = self._topic, topic_id_text(entry[0]), entry[1]
        start = _start_offset(from_)
        null_headers: dict[int, tuple[int, ...]] = {}
        messages = [
            Message(
                topic,
                topic_id,
                partition,
                offset,
                time_ms,
                key,
                value or b"",
                headers,
                ttl,
                name,
                kind,
                value is None,
                null_headers.get(offset, ()) if null_headers else (),
            )
            for offset, time_ms, key, value, headers, ttl, name, kind in decode_batches(
                response.body, null_headers
            )
            if offset >= start
        ]
        gaps = response.headers.get("sprawl-gap")
        return _Page(messages, cursor, is_up_to_date, gaps_of(gaps) if gaps else [])


def _start_offset(from_: str) -> int:
    """Return the first requested offset, or 0 if only the node can resolve it."""
    if from_.startswith("cursor:"):
        return cursor_decode(from_[7:])[0][3]
    return int(from_[7:]) if from_.startswith("offset:") else 0


def _cursor_after_gap(error: SprawlError) -> str:
    """Extract the resume cursor from a 410 response's fields or detail text."""
    member = error.members.get("cursor")
    if isinstance(member, str):
        return member
    match = _CURSOR_IN_DETAIL.search(error.detail)
    return match[1] if match else ""
