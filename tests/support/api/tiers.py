"""Helpers for tests that follow messages through a node's storage tiers.

The client's tests also use this module on Python 3.15, so it imports the extensions only on demand.
"""

import json
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import lmdb

from tests.support.nodes.process import NodeProcess

START = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": "16777216", "SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "3600"}
WAIT_S = 60
Start = Callable[..., NodeProcess]


def ask(node: NodeProcess, path: str) -> Any:
    response = httpx.get(f"{node.url}{path}", timeout=WAIT_S)
    assert response.status_code == 200, response.text
    return response.json()


def post(node: NodeProcess, path: str, body: Mapping[str, object]) -> httpx.Response:
    return httpx.post(f"{node.url}{path}", json=body, timeout=WAIT_S)


def publish(node: NodeProcess, topic: str, count: int, size: int = 10) -> None:
    publish_lines(node, topic, [{"payload": "x" * size}] * count)


def publish_lines(node: NodeProcess, topic: str, messages: Sequence[Mapping[str, object]]) -> None:
    """Publish all messages in one request."""
    lines = "".join(json.dumps(message) + "\n" for message in messages)
    kind = {"Content-Type": "application/x-ndjson"}
    url = f"{node.url}/v1/topics/{topic}/messages"
    response = httpx.post(url, content=lines, headers=kind, timeout=WAIT_S)
    assert response.status_code == 200, response.text


def publish_separately(node: NodeProcess, topic: str, ttls_s: Sequence[int]) -> list[str]:
    """Publish one message per TTL in separate requests, and return their append times."""
    since = []
    for ttl_s in ttls_s:
        publish_lines(node, topic, [{"payload": "x", "ttl_s": ttl_s}])
        since.append(partition(node, topic)["newest"])
    return since


def content(directory: Path) -> dict[Path, tuple[int, bytes]]:
    """Snapshot the files and their modification times."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in files}


@contextmanager
def busy(node: NodeProcess, topic: str) -> Iterator[None]:
    """Publish continuously during the block. Some messages are stored before it starts."""
    sent, done = threading.Semaphore(0), threading.Event()

    def publish_on() -> None:
        with httpx.Client(timeout=WAIT_S) as client:
            while not done.is_set():
                response = client.post(f"{node.url}/v1/topics/{topic}/messages", content=b"x" * 100)
                assert response.status_code == 201, response.text
                sent.release()

    thread = threading.Thread(target=publish_on)
    thread.start()
    try:
        for _ in range(10):
            assert sent.acquire(timeout=WAIT_S), "nothing is published"
        yield
        assert thread.is_alive(), "the publisher stopped early"
    finally:
        done.set()
        thread.join()


def put(node: NodeProcess, topic: str, **config: object) -> None:
    response = httpx.put(f"{node.url}/v1/topics/{topic}", json=config, timeout=WAIT_S)
    assert response.status_code in (200, 201), response.text


def to_disk(node: NodeProcess, topic: str) -> None:
    response = post(node, "/store/tiers", {"topic": topic, "tier": "disk"})
    assert response.json() == {"status": "success", "tier": "disk", "topic": topic}


def read(node: NodeProcess, topic: str, start: str = "earliest") -> httpx.Response:
    return httpx.get(
        f"{node.url}/v1/topics/{topic}/messages?from={start}&limit=10000", timeout=WAIT_S
    )


def offsets(node: NodeProcess, topic: str) -> list[int]:
    response = read(node, topic)
    assert response.status_code == 200, response.text
    return [message["offset"] for message in response.json()["messages"]]


def partition(node: NodeProcess, topic: str) -> dict[str, Any]:
    (found,) = ask(node, f"/v1/topics/{topic}")["partitions"]
    assert isinstance(found, dict)
    return found


def metric(node: NodeProcess, name: str) -> float:
    text = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}, timeout=WAIT_S).text
    return next(float(line.split()[1]) for line in text.splitlines() if line.startswith(f"{name} "))


def tiers(node: NodeProcess) -> dict[str, Any]:
    return {tier["tier"]: tier for tier in ask(node, "/v1/tiers")["tiers"]}


def flip_in_indexes(node: NodeProcess, section: int) -> None:
    """Flip the last bit of every index value in a section while the node is running."""
    path = str(node.directory / "log")
    with lmdb.open(path, max_dbs=3, map_size=64 << 30, create=False) as environment:
        index = environment.open_db(b"index", create=False)
        with environment.begin(write=True) as txn:
            values = [(k, v) for k, v in txn.cursor(index) if k[8] == section]
            for key, value in values:
                txn.put(key, value[:-1] + bytes([value[-1] ^ 1]), db=index)
    assert values


def flip_in_log(node: NodeProcess, text: bytes) -> None:
    """Flip one bit of the given text in the log. The node may be running or stopped."""
    from tests.support.storage.payloads import flip_text

    flip_text(node.directory, text)


def log_format(node):
    from sprawl.log.store.log_store import FORMAT_STATE
    from sprawl.log.store.state_store import decode_counter, first_states

    (state,) = first_states(node.directory, [FORMAT_STATE])
    return state and decode_counter(*state)
