"""``python -m bench.fanout [name …]``: stream one topic to 200 subscriptions over SSE.

Every subscription receives every message with its own ack ID. ``subscriptions-128`` and
``subscriptions-4096`` are named after the JSON payload size, and report deliveries/s and node CPU
time per delivery. The loop is closed: batches of 20, at most 40 messages in flight, no acks.
"""

import http.client
import json
import selectors
import socket
import sys
import time
from functools import partial
from pathlib import Path

from bench.disk import Benchmark, node, run_benchmarks
from bench.peers.measure import subscribe
from sprawl.limits import FETCH_BYTES_MAX

STREAMS = 200
BATCH = 20
# A subscription's in-flight limit.
MESSAGES = 1_000
# Payload template.
ORDER = {
    "id": 4711,
    "customer": "c-0815",
    "items": [{"sku": "a-1", "count": 2}],
    "note": "leave it at the door, please",
}
#: Lines of one event.
LINES = 3


class Stream:
    """A subscription as Server-Sent Events; counts messages by their lines."""

    def __init__(self, port: int, name: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        body = json.dumps({"max": MESSAGES, "max_bytes": FETCH_BYTES_MAX, "lease_s": 600}).encode()
        head = (
            f"POST /v1/subscriptions/{name}:pull HTTP/1.0\r\nHost: b\r\nAccept: text/event-stream\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        self.socket.sendall(head.encode() + body)
        # The first heartbeat shows that the stream is ready.
        held = b""
        while b"\r\n\r\n:" not in held or not held.endswith(b"\n\n"):
            held += self.socket.recv(4096)
        self.lines = 0

    def read(self) -> None:
        """Read the available data and count its lines."""
        data = self.socket.recv(1 << 20)
        assert data, "the stream has ended"
        self.lines += data.count(b"\n")


def fanout(folder: Path, size: int) -> dict[str, float]:
    """Take one sample with messages of ``size`` bytes."""
    with node(folder) as (server, port):
        subscribe(f"127.0.0.1:{port}", "t", "s", STREAMS)
        publisher = http.client.HTTPConnection("127.0.0.1", port)
        payload = (json.dumps(ORDER) * (size // 100 + 1))[:size]
        body = (json.dumps({"payload": payload}) + "\n").encode() * BATCH
        ready = selectors.DefaultSelector()
        streams = [Stream(port, f"s-{number}") for number in range(STREAMS)]
        for stream in streams:
            ready.register(stream.socket, selectors.EVENT_READ, stream)

        def wait_for(messages: int) -> None:
            while any(stream.lines < messages * LINES for stream in streams):
                for key, _ in ready.select(10):
                    key.data.read()

        before, began = server.cpu(), time.perf_counter()
        for count in range(BATCH, MESSAGES + 1, BATCH):
            kind = {"Content-Type": "application/x-ndjson"}
            publisher.request("POST", "/v1/topics/t/messages?durability=memory", body, kind)
            assert b'"offset"' in publisher.getresponse().read()
            wait_for(count - BATCH)
        wait_for(MESSAGES)
        took_s, used = time.perf_counter() - began, server.cpu().since(before)
    deliveries = MESSAGES * STREAMS
    return {
        "value": deliveries / took_s,
        "cpu_us": (used.user_s + used.system_s) * 1e6 / deliveries,
        "cpu_user_us": used.user_s * 1e6 / deliveries,
    }


FIGURES: dict[str, Benchmark] = {
    f"subscriptions-{size}": (
        f"one topic, {STREAMS} subscriptions as SSE, messages of {size} bytes",
        "deliveries/s",
        partial(fanout, size=size),
    )
    for size in (128, 4096)
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.fanout", __doc__ or "", FIGURES))
