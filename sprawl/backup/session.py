"""Call a node's backup endpoint."""

import asyncio
import random
import secrets
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from sprawl.client.caller import Caller
from sprawl.client.http import Request
from sprawl.client.retry import Retry
from sprawl.errors import BadAnswer
from sprawl.limits import SNAPSHOT_HOLD_S
from sprawl.log.backup_protocol import BACKUP_PATH, BackupRequest, PrunedRange, Started, Step
from sprawl.log.store import Database

_NO_RETRY: Final = Retry(tries_max=1, timeout_s=SNAPSHOT_HOLD_S)
_RETRIES: Final[dict[Step, Retry]] = {
    "abort": Retry(tries_max=1, timeout_s=5),
    "list_objects": Retry(tries_max=5, timeout_s=5 * SNAPSHOT_HOLD_S),
    "read_object": Retry(tries_max=5, timeout_s=5 * SNAPSHOT_HOLD_S),
}


class BackupSession:
    """One attempt to back up a node. All methods block, and raise SprawlError on failure."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._id = secrets.token_hex(16)

    def begin(self) -> Started:
        """Start the session."""
        started: Started = self._call(Started, "begin")
        return started

    def seal(self) -> int:
        """Fix the end of the snapshot and return its log position."""
        end_lsn: int = self._call(int, "seal")
        return end_lsn

    def end(self) -> dict[bytes, bytes]:
        """Confirm that the snapshot is consistent and return the node's clock state."""
        time: dict[bytes, bytes] = self._call(dict[bytes, bytes], "end")
        return time

    def abort(self) -> None:
        """Release the snapshot."""
        self._call(None, "abort")

    def entries(self, database: Database) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield the keys and values of one of the log's LMDB databases, page by page."""
        after, page_type = b"", list[tuple[bytes, bytes]]
        while page := self._call(page_type, "entries", database=database, after=after):
            yield page
            after = page[-1][0]

    def pruned_ranges(self) -> Iterator[PrunedRange]:
        """Yield the log ranges that the node has pruned and must fetch from peers, oldest first."""
        position = 0
        while pruned := self._call(PrunedRange | None, "pruned", position=position):
            yield pruned
            position = pruned.positions[1]

    def object_keys(self) -> Iterator[str]:
        """Yield the keys of the cluster's cloud objects."""
        after = ""
        while page := self._call(list[str], "list_objects", key=after):
            yield from page
            after = page[-1]

    def read_object(self, key: str) -> Iterator[bytes]:
        """Yield a cloud object in chunks."""
        position = 0
        while chunk := self._call(bytes, "read_object", key=key, position=position):
            yield chunk
            position += len(chunk)

    def _call(self, response_type: Any, step: Step, **fields: Any) -> Any:
        body = msgspec.json.encode(BackupRequest(step, self._id, **fields))
        request = Request("POST", BACKUP_PATH, (("Content-Type", "application/json"),), body)
        responses: list[bytes] = []

        async def send() -> None:
            retry, rng = _RETRIES.get(step, _NO_RETRY), random.SystemRandom()
            caller = Caller(self._url, retry=retry, answer_timeout_s=SNAPSHOT_HOLD_S, rng=rng)
            try:
                responses.append((await caller.call(request)).body)
            finally:
                caller.close()

        asyncio.run(send())
        try:
            return msgspec.msgpack.decode(responses[0], type=response_type)
        except msgspec.MsgspecError as error:
            raise BadAnswer(f"invalid response to backup step {step}: {error}") from error
