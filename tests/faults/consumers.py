"""Consumers that share a single-partition subscription during faults.

Each is a thread that pulls and acknowledges messages and keeps running across node crashes. It
records every ``give`` (delivery) and ``ack`` event before its next step.
"""

import json
import threading
from typing import Any, Final

import httpx

from tests.faults.history import Event, History, content_hash, now
from tests.faults.workload import ANSWER_S, ID_HEADER, entry_of, receipt_of

# Reconnect delay. No result depends on it.
_RETRY_S: Final = 0.05
# Statuses returned while the subscription's slot changes leader.
_LEADERLESS: Final = (503, 504)


class Consumers:
    """Threads on one subscription that each lease ``pull_count`` messages for ``lease_s``."""

    def __init__(
        self,
        url: str,
        history: History,
        *,
        subscription: str,
        topic: str,
        count: int,
        pull_count: int,
        lease_s: float,
        name: str = "consumer",
    ) -> None:
        self._url = url
        self._history = history
        self._path = f"/v1/subscriptions/{subscription}"
        self._place: Event = {"topic": topic, "partition": 0, "subscription": subscription}
        self._asked = {"max": pull_count, "wait_s": 1, "lease_s": lease_s}
        self._is_over = threading.Event()
        self._errors: list[BaseException] = []
        self._threads = [
            threading.Thread(target=self._run, args=(f"{name}-{number}",))
            for number in range(count)
        ]

    def start(self) -> None:
        """Start all consumers."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop all consumers and re-raise any consumer's exception."""
        self._is_over.set()
        for thread in self._threads:
            thread.join()
        if self._errors:
            raise self._errors[0]

    def settled(self) -> int:
        """Fetch and record the settled offset. Return 0 if it is unavailable."""
        begin = now()
        response = httpx.get(f"{self._url}{self._path}", timeout=ANSWER_S)
        if response.status_code in _LEADERLESS:
            return 0
        (partition,) = response.json()["partitions"]
        offset = int(partition["cursor"])
        self._history.write({**self._place, "op": "settled", "t_inv": begin, "offset": offset})
        return offset

    def _run(self, proc: str) -> None:
        try:
            with httpx.Client(base_url=self._url, timeout=ANSWER_S) as client:
                while not self._is_over.is_set():
                    try:
                        self._work(client, proc)
                    except httpx.TransportError:
                        # The node is down, so the request in flight has no response.
                        self._is_over.wait(_RETRY_S)
        except BaseException as error:  # noqa: BLE001
            # stop() re-raises this in the test's thread.
            self._errors.append(error)

    def _work(self, client: httpx.Client, proc: str) -> None:
        begin = now()
        response = client.post(f"{self._path}:pull", json=self._asked)
        if response.status_code in _LEADERLESS:
            return
        assert response.status_code == 200, response.text
        given = response.json()["messages"]
        if not given:
            return
        event = {**self._place, "proc": proc, "t_inv": begin, "t_ret": now(), "op": "give"}
        seen = [entry_of(message) for message in given]
        self._history.write(event | {"lease_s": self._asked["lease_s"], "seen": seen})
        begin, results = now(), ["unknown"] * len(given)
        try:
            ids = {"ack_ids": [message["ack_id"] for message in given]}
            response = client.post(f"{self._path}:ack", json=ids)
            if response.status_code not in _LEADERLESS:
                results = response.json()["results"]
        finally:
            event |= {"t_inv": begin, "t_ret": now(), "op": "ack"}
            offsets = [message["offset"] for message in given]
            self._history.write(event | {"results": list(zip(offsets, results, strict=True))})


def publish_keyed(
    client: httpx.Client, history: History, topic: str, numbers: range, keys: int
) -> None:
    """Publish one message per number, keyed by number modulo ``keys``, and wait for all acks."""
    messages: list[dict[str, Any]] = [
        {
            "key": f"k{number % keys}",
            "payload": f"{number}",
            "headers": {ID_HEADER: f"q{number}"},
            "idempotency_key": f"{number}",
        }
        for number in numbers
    ]
    body = "".join(json.dumps(message) + "\n" for message in messages)
    headers = {"Content-Type": "application/x-ndjson"}
    begin = now()
    response = client.post(f"/v1/topics/{topic}/messages", content=body, headers=headers)
    asked = {"op": "pub", "topic": topic, "partition": 0, "level": "disk", "node": "node"}
    asked |= {"t_inv": begin, "t_ret": now()}
    receipts = [receipt_of(200, json.loads(line)) for line in response.text.splitlines()]
    history.write_all(
        {
            **asked,
            "key": message["key"],
            "msg_id": message["headers"][ID_HEADER],
            "hash": content_hash(message["payload"].encode()),
            **receipt,
        }
        for message, receipt in zip(messages, receipts, strict=True)
    )
    assert all(receipt["outcome"] == "ok" for receipt in receipts), response.text
