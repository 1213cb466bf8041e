"""Call a node's backup endpoint."""

import asyncio
import random
import secrets
import threading
from collections.abc import Callable, Iterator, Sequence
from itertools import batched
from typing import Any, Final

import msgspec

from sprawl.backup.protocol import (
    BACKUP_PATH,
    COMPARED_RANGES_MAX,
    OFFERED_RANGES_MAX,
    BackupRequest,
    BatchPage,
    LedSlots,
    RangeSummary,
    Started,
    Step,
)
from sprawl.client.caller import Caller
from sprawl.client.credentials import default_credentials, resolve_credentials
from sprawl.client.http import Request
from sprawl.client.retry import Retry
from sprawl.errors import BadAnswer
from sprawl.limits import SNAPSHOT_HOLD_S
from sprawl.util.decoding import prepared

# msgspec 0.22 can crash if two threads are the first to decode a Struct type.
_DECODE_LOCK: Final = threading.Lock()
_NO_RETRY: Final = Retry(tries_max=1, timeout_s=SNAPSHOT_HOLD_S)
_RETRY_BY_STEP: Final[dict[Step, Retry]] = {
    "abort": Retry(tries_max=1, timeout_s=5),
    "complete": Retry(tries_max=3, timeout_s=15),
    "list_objects": Retry(tries_max=5, timeout_s=5 * SNAPSHOT_HOLD_S),
    "read_object": Retry(tries_max=5, timeout_s=5 * SNAPSHOT_HOLD_S),
}


class BackupClient:
    """One session with a node or a slot leader. All methods block, and raise SprawlError on failure."""

    def __init__(self, url: str, node_id: str = "", *, holds_log: bool = False) -> None:
        self.node_id: Final = node_id
        """The slot leader to which the node at ``url`` relays the steps, if any."""
        self._url = url
        # Steps also run on other threads, which do not inherit the context's credentials.
        self._credentials = resolve_credentials()
        self._holds_log = holds_log
        self._id = secrets.token_hex(16)

    def begin(self) -> Started:
        """Ask the node for the slot leaders."""
        started: Started = self.call(Started, "begin")
        return started

    def abort(self) -> None:
        """End the session early."""
        self.call(None, "abort")

    def states(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield the state records of a leader's slots, page by page."""
        while page := self.call(list[tuple[bytes, bytes]], "entries", database="state"):
            yield page

    def pause_commits(self) -> None:
        """Start a leader's session, and pause its commits of uploads and transactions."""
        self.call(None, "pause")

    def begin_export(self) -> LedSlots:
        """Capture a leader's consumer progress."""
        led: LedSlots = self.call(LedSlots, "begin", holds_log=self._holds_log)
        return led

    def seal_export(self) -> dict[int, int]:
        """Fix the end of a leader's slots and return their upload watermarks."""
        watermarks: dict[int, int] = self.call(dict[int, int], "seal")
        return watermarks

    def keep_alive(self) -> None:
        """Extend a leader's session."""
        self.call(None, "keep_alive")

    def find_unchanged(
        self, ranges: Sequence[RangeSummary], keep_alive: Callable[[], None]
    ) -> list[RangeSummary]:
        """Return the ranges in which a leader has the same batches. ``batches`` then omits them."""
        ranges = ranges[:COMPARED_RANGES_MAX]
        for page in batched(ranges, OFFERED_RANGES_MAX, strict=False):
            self.call(None, "offer", offered=msgspec.msgpack.encode(page))
        while (matches := self.call(list[bool] | None, "compare")) is None:
            keep_alive()
        return [one for one, is_match in zip(ranges, matches, strict=True) if is_match]

    def batches(self) -> Iterator[BatchPage]:
        """Yield the client batches of a leader's slots, page by page."""
        while (page := self.call(BatchPage, "entries", database="log")) != BatchPage([], []):
            yield page

    def end_export(self) -> None:
        """Confirm that a leader still stores its slots, and end its session."""
        self.call(None, "end")

    def report_completion(self, recovery_point_ns: int) -> None:
        """Tell the node that an intact backup exists, for its metric."""
        self.call(None, "complete", position=recovery_point_ns)

    def object_keys(self) -> Iterator[str]:
        """Yield the keys of the cluster's cloud objects."""
        after = ""
        while page := self.call(list[str], "list_objects", key=after):
            yield from page
            after = page[-1]

    def read_object(self, key: str) -> Iterator[bytes]:
        """Yield a cloud object in chunks."""
        position = 0
        while chunk := self.call(bytes, "read_object", key=key, position=position):
            yield chunk
            position += len(chunk)

    def call(self, response_type: Any, step: Step, **fields: Any) -> Any:
        """Run one step, and decode its response as ``response_type``."""
        body = msgspec.json.encode(BackupRequest(step, self._id, node=self.node_id, **fields))
        request = Request("POST", BACKUP_PATH, (("Content-Type", "application/json"),), body)
        responses: list[bytes] = []

        async def send() -> None:
            retry, rng = _RETRY_BY_STEP.get(step, _NO_RETRY), random.SystemRandom()
            caller = Caller(self._url, retry=retry, answer_timeout_s=SNAPSHOT_HOLD_S, rng=rng)
            try:
                responses.append((await caller.call(request)).body)
            finally:
                caller.close()

        with default_credentials(self._credentials):
            asyncio.run(send())
        try:
            with _DECODE_LOCK:
                return msgspec.msgpack.decode(responses[0], type=prepared(response_type))
        except msgspec.MsgspecError as error:
            raise BadAnswer(f"invalid response to backup step {step}: {error}") from error
