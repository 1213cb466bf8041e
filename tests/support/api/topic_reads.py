"""Helpers that write to every partition of a topic and read it back in each format."""

import json
import uuid
from contextlib import contextmanager

from websockets.sync.client import connect

from sprawl._native import decode_batches
from tests.support.polling import until

BATCH = "application/x-sprawl-batch"
ACCEPT = {"ndjson": "application/x-ndjson", "sse": "text/event-stream"}
STREAMS = [*ACCEPT, "websocket", "websocket-binary"]


def resize(http, topic, partitions):
    http.put(f"/v1/topics/{topic}", json={"partitions": partitions}).raise_for_status()


def publish_keyed(http, topic, prefix, count):
    """Publish messages whose keys spread over the partitions, and return the sorted payloads."""
    sent = sorted(f"{prefix}{number}" for number in range(count))
    messages = (
        {"key": text, "payload": text, "idempotency_key": uuid.uuid4().hex} for text in sent
    )
    body, headers = "\n".join(map(json.dumps, messages)), {"Content-Type": ACCEPT["ndjson"]}

    def attempt():
        response = http.post(f"/v1/topics/{topic}/messages", content=body, headers=headers)
        return None if '"retryable":true' in response.text else response

    response = until(attempt)
    assert response.text.count('"offset"') == count, response.text[:500]
    return sent


def read_pages(http, topic, start="earliest", accept="application/json", limit=700):
    """Page to the end and return the sorted payloads and the ``from`` that resumes there."""
    found = []
    while True:
        response = http.get(
            f"/v1/topics/{topic}/messages",
            params={"from": start, "limit": limit},
            headers={"Accept": accept},
        )
        assert response.status_code == 200, response.text
        if accept == BATCH:
            found += _values(response.content)
            start = f"cursor:{response.headers['sprawl-cursor']}"
        else:
            found += [message["payload"] for message in response.json()["messages"]]
            start = f"cursor:{response.json()['cursor']}"
        if response.headers["sprawl-up-to-date"] == "true":
            return sorted(found), start


@contextmanager
def open_stream(http, topic, form, query=""):
    """Yield an iterator of objects that have a ``payload``, a ``cursor`` or both."""
    target = f"/v1/topics/{topic}/messages?cursors=true&{query}"
    if form in ACCEPT:
        with http.stream("GET", target, headers={"Accept": ACCEPT[form]}) as response:
            assert response.status_code == 200, response.read()
            lines = response.iter_lines()
            yield _events(lines) if form == "sse" else map(json.loads, lines)
        return
    url = f"ws://{http.base_url.netloc.decode()}{target}"
    protocols = ["sprawl.binary"] if form == "websocket-binary" else None
    with connect(url, subprotocols=protocols, open_timeout=60) as socket:
        socket.send(json.dumps({"credit": {"messages": 10_000, "bytes": 1 << 24}}))
        yield _frames(socket)


def take(stream, count):
    """Return ``count`` sorted payloads and the cursor that follows them."""
    found, heartbeats = [], 0
    for item in stream:
        heartbeats += "heartbeat" in item
        assert heartbeats < 4, f"stalled after {len(found)} of {count} messages"
        if "payload" in item:
            found.append(item["payload"])
        if "cursor" in item and len(found) >= count:
            return sorted(found), item["cursor"]
    raise AssertionError(f"ended after {len(found)} of {count} messages")


def drain(http, subscription, count):
    """Pull and acknowledge ``count`` messages, and return their sorted payloads."""
    found = []
    path = f"/v1/subscriptions/{subscription}"
    while len(found) < count:
        response = http.post(f"{path}:pull", json={"max": 1000, "wait_s": 30})
        messages = response.raise_for_status().json()["messages"]
        assert messages, f"stalled after {len(found)} of {count} messages"
        found += [message["payload"] for message in messages]
        ack_ids = [message["ack_id"] for message in messages]
        http.post(f"{path}:ack", json={"ack_ids": ack_ids}).raise_for_status()
    return sorted(found)


def _values(batches):
    return [record[3].decode() for record in decode_batches(batches)]


def _events(lines):
    cursor = None
    for line in lines:
        if line.startswith("id: "):
            cursor = line[4:]
        elif line.startswith("data: "):
            yield json.loads(line[6:]) | {"cursor": cursor}
        elif line == ": heartbeat":
            yield {"heartbeat": True}


def _frames(socket):
    while True:
        frame = socket.recv(60)
        yield json.loads(frame) if isinstance(frame, str) else {"payload": _values(frame)[0]}
