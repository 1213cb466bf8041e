"""A message that retention has removed does not block its key."""

import pytest

from tests.support.api.queues import Queue, payloads
from tests.support.api.tiers import post, to_disk
from tests.support.nodes.process import NodeProcess


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("retention")
    with NodeProcess(folder / "data", folder / "log", {}) as node:
        node.start()
        yield node


@pytest.mark.medium
@pytest.mark.parametrize("tier", ["memory", "disk"])
def test_a_nacked_message_frees_its_key_when_retention_removes_it(broker, tier):
    queue = Queue(broker, tier, max_attempts=0)
    queue.publish("first")
    queue.publish("second")
    queue.respond("nack", queue.pull(), delay_s=600)
    if tier == "disk":
        to_disk(broker, tier)
    assert queue.pull() == []
    # A limit would wait for the retry.
    post(broker, f"/v1/topics/{tier}:purge", {"below": [1]}).raise_for_status()
    assert payloads(queue.pull(wait_s=20)) == ["second"]
