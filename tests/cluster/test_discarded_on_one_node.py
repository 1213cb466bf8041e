"""What a full node has discarded is a gap and a counted loss, also after a failover."""

import httpx
import pytest

from tests.support.api.calls import ask, call, payloads, publish, store
from tests.support.api.queues import Queue
from tests.support.nodes.cluster import until_both_replicate
from tests.support.polling import until

pytestmark = pytest.mark.long


def test_readers_on_every_replica_are_told_about_discarded_messages(nodes):
    small = nodes.start("a", SPRAWL_STORAGE_DISK_MAX_SIZE=str(16 << 20))
    pair = _, large = small, nodes.start("b", small)
    until_both_replicate(pair)
    for topic in ("idle", "busy"):
        call(small, "PUT", f"topics/{topic}", discard="old")
    Queue(small, "worker", topics=["idle"])
    cursor = ask(small, "/v1/topics/idle/messages?from=earliest")["cursor"]
    store(small, "idle", "discarded")

    def has_discarded():
        publish(small, "busy", "x" * 500_000)
        return not payloads(small, "idle")

    until(has_discarded)
    # This makes the small node the leader of every slot.
    assert large.stop() == 0
    until(lambda: not payloads(small, "idle"))
    large.start()
    until_both_replicate(pair)
    for node in pair:
        url = f"{node.url}/v1/topics/idle/messages?from=cursor:{cursor}"
        until(lambda url=url: httpx.get(url, timeout=60).json().get("code") == "offset_expired")
        until(lambda node=node: ask(node, "/v1/subscriptions/worker")["lost"] == 1)
