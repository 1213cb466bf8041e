"""A workload that removes messages in every way."""

import json

from sprawl._native import encode_batch
from tests.support.api.backups import sprawlctl
from tests.support.api.calls import ask, call
from tests.support.api.compaction import send
from tests.support.polling import until
from tests.support.storage.markers import marker

PURGED = {"purged", "deleted", "prefix"}
REMOVED = PURGED | {"retention", "ttl", "replaced", "tombstoned"}
_ONE_SECOND_TTL = [(b"\1", (1).to_bytes(4))]


def tier_compact(node, *more, status=0):
    """Run the command, and return its rows by node id."""
    done = sprawlctl("tier", "compact", "-n", node.url, "-o=json", *more, status=status)
    return {row["node_id"] or row["node"]: row for row in json.loads(done.stdout)}


def messages(node, topic, partition):
    """Return a partition's offsets and payloads, and require that no gap is reported."""
    found, position = [], "earliest"
    while True:
        page = ask(node, f"/v1/topics/{topic}/messages?partition={partition}&from={position}")
        assert not page.get("gaps")
        found += [(message["offset"], message["payload"]) for message in page["messages"]]
        if page["up_to_date"]:
            return found
        position = f"cursor:{page['cursor']}"


class Removals:
    """Topics whose messages are labelled ``live``, or with the way in which they will be removed."""

    def __init__(self, node, partitions=2):
        self.live = {}
        self._partitions = partitions
        self._retries = []
        for topic in ("kept", "purged", "deleted", "prefix", "limited", "expiring"):
            call(node, "PUT", f"topics/{topic}", partitions=partitions)
        call(node, "PUT", "topics/state", partitions=partitions, cleanup_policy="compact")
        for number in range(partitions):
            # The large batches go to a log file, and the small ones to the journal. Most of the
            # log stays live, so that ordinary cleaning leaves it alone.
            for padding in (70_000, 0):
                self._send(node, "kept", number, ["live"] * 15, padding)
                self._send(node, "purged", number, ["purged"], padding)
                self._send(node, "deleted", number, ["deleted"], padding)
            self._send(node, "prefix", number, ["prefix", "prefix", "live"])
            self._send(node, "limited", number, ["retention"])
            self._send(node, "limited", number, ["retention", "live", "live"])
            for labels in (["ttl"], ["ttl", "live", "ttl"], ["ttl"], ["live"], ["ttl"]):
                self._send(node, "expiring", number, labels)
            self._send(node, "state", number, ["replaced", "tombstoned", "live"])

    def _send(self, node, topic, partition, labels, padding=0):
        values = [label and marker(label) + "." * padding for label in labels]
        records = []
        for at, (label, value) in enumerate(zip(labels, values, strict=True)):
            key = f"k{at}" if topic == "state" else marker(label)
            headers = [
                (b"h", marker(label or "live").encode()),
                (b"\2", marker(label or "live").encode()),
            ]
            headers += _ONE_SECOND_TTL if label == "ttl" else []
            records.append((key.encode(), value and value.encode(), headers, 1))
        batch = encode_batch(records)
        base = send(node, topic, batch, partition)["base_offset"]
        if topic != "deleted":
            self._retries.append((topic, batch, partition, base))
            self.live.setdefault((topic, partition), []).extend(
                (base + at, values[at] or "")
                for at, label in enumerate(labels)
                if label in ("live", None)
            )

    def remove(self, node):
        call(node, "POST", "topics/purged:purge")
        call(node, "DELETE", "topics/deleted")
        call(node, "POST", "topics/deleted:purge", deleted=True)
        call(node, "POST", "topics/prefix:purge", below=[2] * self._partitions)
        # Purging a deleted topic also compacts keys, so this comes afterwards.
        for number in range(self._partitions):
            self._send(node, "state", number, ["live", None])
        until(lambda: ask(node, "/v1/topics/expiring")["messages"] == 2 * self._partitions)
        call(node, "PUT", "topics/limited", retention={"count": 2})

    def check(self, node):
        """Require the live messages and their counts, and that retries are still duplicates."""
        for topic, batch, partition, base in self._retries:
            assert send(node, topic, batch, partition)["base_offset"] == base
        assert {place: messages(node, *place) for place in self.live} == self.live
        for topic in {topic for topic, _ in self.live}:
            count = len(self.live[topic, 0]) * self._partitions
            until(lambda t=topic, n=count: ask(node, f"/v1/topics/{t}")["messages"] == n)
