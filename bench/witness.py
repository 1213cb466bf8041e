"""Detect message loss during a load that only counts its acknowledgments.

One connection publishes numbered batches to the same path as the load, under the same admission
control. Afterwards, each acknowledged payload is checked at the offset in its receipt.
"""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException
from threading import Event
from typing import Any

BATCH = 100
# Pause between batches, to leave the core to the load generator.
PAUSE_S = 0.02
RESPONSE_TIMEOUT_S = 60
REJECTED = (429, 503)
# Statuses for an offset before the log start or past the log end.
OUT_OF_RANGE = (410, 416)


class Witness:
    """Publishes numbered batches and verifies those that were acknowledged."""

    def __init__(self, port: int, path: str) -> None:
        self._connection = HTTPConnection("127.0.0.1", port, timeout=RESPONSE_TIMEOUT_S)
        self._path = path
        # Payload by offset, for each acknowledged batch.
        self.batches: list[dict[int, str]] = []
        # Set to stop publishing.
        self.is_over = Event()

    @property
    def acknowledged(self) -> int:
        return BATCH * len(self.batches)

    def publish(self) -> None:
        number = 0
        while not self.is_over.wait(PAUSE_S):
            texts = [f"{number + place}" for place in range(BATCH)]
            number += BATCH
            body = json.dumps({"messages": [{"payload": text} for text in texts]})
            try:
                status, response = self._request("POST", f"{self._path}?atomic=true", body)
            except OSError, HTTPException:
                # An overloaded node closes connections. The batch was not acknowledged, and the
                # next request reconnects.
                self._connection.close()
                continue
            if status in REJECTED:
                continue
            assert status == 200, response
            offsets = [receipt["offset"] for receipt in response["results"]]
            self.batches.append(dict(zip(offsets, texts, strict=True)))
        self._connection.close()

    def lost(self) -> int:
        """Count the acknowledged messages that are not at the offset in their receipt."""
        lost = 0
        for batch in self.batches:
            lost += BATCH - len(batch)
            left = batch
            while left:
                first = min(left)
                path = f"{self._path}?from=offset:{first}&limit={BATCH}"
                status, response = self._request("GET", path)
                assert status == 200 or status in OUT_OF_RANGE, response
                found = response["messages"] if status == 200 else []
                there = {message["offset"]: message["payload"] for message in found}
                there.setdefault(first, None)
                lost += sum(there[offset] != left[offset] for offset in left if offset in there)
                left = {offset: text for offset, text in left.items() if offset not in there}
        self._connection.close()
        return lost

    def _request(
        self, method: str, path: str, body: str | None = None
    ) -> tuple[int, dict[str, Any]]:
        kind = {} if body is None else {"Content-Type": "application/vnd.sprawl.messages+json"}
        self._connection.request(method, path, body, kind)
        response = self._connection.getresponse()
        return response.status, json.loads(response.read())


@contextmanager
def witness(port: int, path: str) -> Iterator[Witness]:
    """Publish in the background until the block exits or ``is_over`` is set."""
    seen = Witness(port, path)
    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(seen.publish)
        try:
            yield seen
        finally:
            seen.is_over.set()
        publishing.result()
