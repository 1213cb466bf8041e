"""A node whose file system is full keeps serving reads through the other replicas."""

import itertools
import subprocess
import threading
from contextlib import suppress

import httpx
import pytest

from tests.support.api.calls import ask, payloads, retry_unavailable, store
from tests.support.nodes.sharded import partition_row, until_settled
from tests.support.polling import until

TOPICS = [f"t.{number}" for number in range(12)]


@pytest.fixture
def volume(tmp_path):
    """Mount a small file system as the directory of node n1."""
    path = tmp_path / "n1"
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=96m", "tmpfs", str(path)], check=True)
    yield path
    subprocess.run(["umount", "-l", str(path)], check=True)


def _fill(path):
    with suppress(OSError), path.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.needs("small-mount")
@pytest.mark.parametrize("count", [3, 4])
def test_node_with_a_full_disk_forwards_requests_and_names_the_cause(volume, nodes, count):
    cluster = [nodes.make(f"n{number}", *nodes.all[:1]) for number in range(count)]
    for node in cluster:
        node.spawn()
    until_settled(cluster)
    healthy, full = cluster[:2]
    for topic in TOPICS:
        url = f"{healthy.url}/v1/topics/{topic}"
        retry_unavailable(lambda url=url: httpx.put(url, json={"partitions": 3}, timeout=60))
        store(healthy, topic, "before")
    assert any(partition_row(healthy, topic)["leader"] == full.name for topic in TOPICS)

    is_done = threading.Event()

    def keep_full():
        """Also take the reserve that the log releases, which would leave room for Raft."""
        while not is_done.wait(0.005):
            _fill(volume / "filler")

    # Several topics, because the full node does not store every slot.
    urls = itertools.cycle(f"{healthy.url}/v1/topics/ballast{at}/messages" for at in range(8))

    def is_paused():
        # A publish that the full node has accepted can time out.
        with suppress(httpx.ReadTimeout):
            httpx.post(next(urls), content=bytes(300_000), timeout=2)
        return "Raft is paused" in full.log.read_text()

    _fill(volume / "filler")
    filler = threading.Thread(target=keep_full)
    filler.start()
    try:
        until(is_paused)
    finally:
        is_done.set()
        filler.join()
    until(lambda: all(partition_row(healthy, one)["leader"] != full.name for one in TOPICS))
    for topic in TOPICS:
        store(healthy, topic, "while full")
        assert sorted(payloads(full, topic)) == ["before", "while full"]
        assert ask(full, f"/v1/topics/{topic}")["messages"] == 2
        store(full, topic, "through the full node")
    assert len(payloads(full, "t.%3E")) == 3 * len(TOPICS)
    for path in ("/health", "/ready"):
        text = httpx.get(full.url + path, timeout=60).text
        assert "disk of node n1 is full" in text and "electing" not in text, text

    (volume / "filler").unlink()
    until_settled(cluster)
    for topic in TOPICS:
        assert len(payloads(full, topic)) == 3
