"""A random workload for a compacted topic, checked against the reference model."""

import random
from pathlib import Path

import httpx

from sprawl._native import encode_batch
from tests.models.compaction import assert_consistent, compacted
from tests.support.api.calls import ask, call, retry_unavailable
from tests.support.polling import until

BATCH = {"Content-Type": "application/x-sprawl-batch"}


def start(nodes, name, *seeds, **settings):
    node = nodes.make(name, *seeds, **settings)
    node.program = "compacting"
    node.start()
    return node


def compact(node):
    response = retry_unavailable(lambda: httpx.post(f"{node.url}/store/compact", timeout=60))
    assert response.status_code in (200, 202, 409), response.text


def crash_during_compaction(node, write):
    """Have the node kill itself before a write. Return False if it needed fewer writes."""
    Path(f"{node.directory}.crash").write_text(str(write))
    try:
        compact(node)
    except httpx.TransportError:
        node.wait(60)
        return True
    return False


def read(node, topic, partition=0):
    """Return a partition's (offset, key, value) records, and require that no gap is reported."""
    records, position = [], "earliest"
    while True:
        page = ask(node, f"/v1/topics/{topic}/messages?partition={partition}&from={position}")
        assert not [gap for gap in page.get("gaps", ()) if gap["to"] - gap["from"] < 1 << 24]
        records += [
            (m["offset"], m.get("key"), None if m.get("tombstone") else m["payload"])
            for m in page["messages"]
        ]
        if page["up_to_date"]:
            return records
        position = f"cursor:{page['cursor']}"


class Changelog:
    """The compacted topic ``state``, interleaved with the ordinary topic ``plain``."""

    def __init__(self, node, **config):
        self._random = random.Random(7)
        self.published = {(topic, n): [] for topic in ("state", "plain") for n in (0, 1)}
        call(node, "PUT", "topics/state", **{"partitions": 2, "cleanup_policy": "compact"} | config)
        call(node, "PUT", "topics/plain", partitions=2)

    def write(self, node, batches=20):
        for number in range(batches):
            partition, count = number % 2, self._random.choice((1, 5, 60))
            for topic in ("state", "plain"):
                changes = [self._change() for _ in range(count)]
                records = [
                    (key.encode(), value and value.encode(), None, 1) for key, value in changes
                ]
                published = self.published[topic, partition]
                batch = encode_batch(records, number % 5, (9, 0, len(published)))
                base = send(node, topic, batch, partition)["base_offset"]
                published += [(base + at, *change) for at, change in enumerate(changes)]

    def _change(self):
        value = None if self._random.random() < 0.25 else self._random.randbytes(200).hex()
        return f"k{self._random.randrange(40)}", value

    def check(self, node):
        for partition in (0, 1):
            assert_consistent(read(node, "state", partition), self.published["state", partition])
            assert read(node, "plain", partition) == self.published["plain", partition]

    def expected(self, *, keeps_tombstones):
        return [
            compacted(self.published["state", n], keeps_tombstones=keeps_tombstones) for n in (0, 1)
        ]

    def is_compacted(self, node, *, keeps_tombstones):
        """Return whether reads and the node's own message count match the model."""
        self.check(node)
        expected = self.expected(keeps_tombstones=keeps_tombstones)
        total = sum(map(len, [*expected, self.published["plain", 0], self.published["plain", 1]]))
        stored = sum(tier["messages"] for tier in ask(node, "/v1/tiers")["tiers"])
        return [read(node, "state", n) for n in (0, 1)] == expected and stored == total

    def compact_fully(self, *cluster, keeps_tombstones):
        def is_done():
            for node in cluster:
                compact(node)
            return all(
                self.is_compacted(node, keeps_tombstones=keeps_tombstones) for node in cluster
            )

        until(is_done)


def send(node, topic, batch, partition=0):
    url = f"{node.url}/v1/topics/{topic}/messages?partition={partition}"
    response = retry_unavailable(lambda: httpx.post(url, content=batch, headers=BATCH, timeout=60))
    assert response.status_code == 200, response.text
    return response.json()["results"][0]


def write(node, topic, *changes, producer=None):
    """Publish one batch of ``key=value`` changes. A bare key is a tombstone."""
    pairs = [change.encode().partition(b"=") for change in changes]
    return send(
        node,
        topic,
        encode_batch([(key, value or None, None, 1) for key, _, value in pairs], 0, producer),
    )


def offsets_after_compaction(node, topic):
    compact(node)
    return [offset for offset, _, _ in read(node, topic)]
