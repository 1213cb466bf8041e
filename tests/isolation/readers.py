"""Read a history through each interface, and compare the result with its model."""

import httpx

from tests.isolation.history import COMMITTED, TIMEOUT_S
from tests.support.api.calls import ask, retry_unavailable
from tests.support.api.queues import Queue, payloads
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import batches
from tests.support.polling import until

# LEADER_NOT_AVAILABLE and NOT_LEADER_OR_FOLLOWER, which clients retry.
_LEADER_CHANGE_ERRORS = (5, 6)


def consume(history, isolation, offset=0, **options):
    """Fetch until a response has no batch. Return the (offset, value) pairs and the final position."""
    found = []

    def fetch_to_end():
        """Return False if the leader changes first, as it does for a while after a restart."""
        nonlocal offset
        with connect(history.leader) as wire:
            while True:
                fetched = history.fetch(wire, offset, isolation, **options)
                if fetched.error_code in _LEADER_CHANGE_ERRORS:
                    return False
                assert (fetched.error_code, tuple(fetched.aborted_transactions)) == (0, ()), fetched
                if not fetched.records:
                    return True
                for batch in batches(fetched.records):
                    assert batch.next_offset > offset
                    if not batch.is_control_batch:
                        found.extend(
                            [
                                (one.offset, one.value.decode())
                                for one in batch
                                if one.offset >= offset
                            ]
                        )
                    offset = batch.next_offset

    until(fetch_to_end, "the leader serves the partition")
    return found, offset


def pairs(records):
    return [(one.offset, one.value) for one in records]


def read_pages(history, start="earliest", limit=1000):
    """Page to the end. Return the (offset, value) pairs, the gaps, and the ``from`` that resumes."""
    found, gaps = [], []
    while True:
        page = ask(history.node, f"/v1/topics/{history.topic}/messages?from={start}&limit={limit}")
        found += [(one["offset"], one["payload"]) for one in page["messages"]]
        gaps += page.get("gaps", ())
        start = f"cursor:{page['cursor']}"
        if page["up_to_date"]:
            return found, gaps, start


def subscribe(history, suffix="", **config):
    return Queue(history.node, history.topic + suffix, topics=[history.topic], **config)


def get_message(history, offset, action=""):
    url = f"{history.node.url}/v1/messages/{history.message_id(offset)}{action}"
    return retry_unavailable(lambda: httpx.get(url, timeout=TIMEOUT_S))


def assert_readers_agree(history, suffix="", limits=(1, 1000)):
    """Require the committed records, and no gap or loss, from Kafka, HTTP and a new subscription."""
    expected = pairs(history.committed())
    for max_bytes in (1, 1 << 20):
        assert consume(history, COMMITTED, max_bytes=max_bytes) == (expected, history.last_stable)
    for limit in limits:
        assert read_pages(history, limit=limit)[:2] == (expected, [])
    queue = subscribe(history, suffix, order="none", max_in_flight=1000)
    taken = queue.take(len(expected))
    assert payloads(taken) == history.values()
    queue.respond("ack", taken)
    assert queue.pull() == []
    assert (queue.stat("backlog"), queue.stat("lost")) == (0, 0)
