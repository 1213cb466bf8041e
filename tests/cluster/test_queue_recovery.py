"""Dead letters and leases on four nodes, where no node stores every slot."""

import httpx
import pytest

from sprawl.limits import PAYLOAD_BYTES_MAX
from tests.support.api import dead_letters as scenarios
from tests.support.api.queues import Queue
from tests.support.api.tiers import WAIT_S, post, put
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long
KEYS = "abcdefghijklmnop"


@pytest.mark.no_failover
def test_dead_letters_are_complete_and_listed(nodes):
    one, two, three, four = start_sharded(nodes, 4)
    scenarios.fail_again_after_seek(one, "seek")
    scenarios.fail_again_after_resubscribing(two, "again")
    scenarios.terminate_after_ttl(three, "ttl")
    scenarios.change_dead_letter_topic(four, "moved")
    scenarios.finish_a_partly_stored_batch(one, "partly")
    scenarios.pass_rejected_letters(two, "rejected")
    scenarios.terminate_a_backlog(three, "backlog", partitions=8)
    for kind, headers in scenarios.HEADERS.items():
        scenarios.keep_every_byte(one, kind, headers)
    scenarios.keep_every_byte(two, "largest", scenarios.HEADERS["large"], PAYLOAD_BYTES_MAX)


def test_each_dead_letter_is_stored_once_across_a_failover(nodes):
    cluster = start_sharded(nodes, 4)

    def crash():
        cluster[2].kill()
        cluster[2].start()
        until_settled(cluster)

    scenarios.crash_while_storing(cluster[0], "crash", crash)


def test_leases_survive_edits_restarts_and_a_drain(nodes):
    cluster = start_sharded(nodes, 4)
    put(cluster[0], "jobs", partitions=8)
    queue = Queue(cluster[0], "jobs", topics=["jobs"], lease_s=900)
    queue.publish("job", KEYS)
    running = queue.take(len(KEYS))

    def is_leased():
        response = post(queue.node, f"{queue.path}:pull", {})
        assert not response.json().get("messages")
        return response.is_success and queue.stat("in_flight") == len(running)

    def check():
        until(is_leased)
        queue.respond("extend", running, lease_s=900)
        queue.respond("ack", [running.pop()])

    for changes in ({"max_attempts": 5}, {"topics": ["jobs", "more"]}):
        queue.edit(**changes)
        check()
    for node in cluster:
        assert node.stop() == 0
        node.start()
        until_settled(cluster)
        check()
    url = f"{cluster[0].url}/v1/cluster/members/{cluster[3].name}:drain"
    httpx.post(url, timeout=WAIT_S).raise_for_status()
    check()
    assert cluster[3].stop() == 0
    check()
