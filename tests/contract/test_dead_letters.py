"""Every dead-lettered message has a complete dead letter that can be listed and redriven."""

import httpx
import psutil
import pytest

from sprawl._native import encode_batch
from sprawl.client.reserved_headers import IDEMPOTENCY_KEY
from sprawl.limits import MIB, PAYLOAD_BYTES_MAX
from sprawl.log.store.log_store import FORMAT, FORMAT_STATE
from sprawl.log.store.state_store import decode_counter, first_states
from tests.support.api import dead_letters as scenarios
from tests.support.api.queues import Queue
from tests.support.api.tiers import WAIT_S, metric, to_disk
from tests.support.cloud.tier import cloud, to_cloud
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

__all__ = ["cloud"]  # fixtures


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dead-letters")
    with NodeProcess(folder / "data", folder / "log", {}) as node:
        node.start()
        yield node


@pytest.mark.parametrize(
    "scenario",
    [
        scenarios.fail_again_after_seek,
        scenarios.fail_again_after_resubscribing,
        scenarios.terminate_after_ttl,
        scenarios.terminate_in_deleted_topic,
        scenarios.change_dead_letter_topic,
        scenarios.finish_a_partly_stored_batch,
        scenarios.pass_rejected_letters,
        scenarios.park_rejected_letters,
        scenarios.terminate_a_backlog,
    ],
)
@pytest.mark.medium
def test_dead_letters_match_the_counters(broker, scenario):
    scenario(broker, scenario.__name__)


@pytest.mark.medium
@pytest.mark.parametrize("kind", scenarios.HEADERS)
def test_dead_letter_and_redrive_keep_every_header(broker, kind):
    scenarios.keep_every_byte(broker, kind, scenarios.HEADERS[kind])


@pytest.mark.parametrize("extra", [b"dead-letter-other", b"redrive-count", b"dead-letter-origin"])
def test_a_broker_header_does_not_lift_the_limits_of_a_publish(broker, extra):
    record = None, b"", [(IDEMPOTENCY_KEY, extra), *scenarios.HEADERS["many"], (extra, b"1")], 0
    response = httpx.post(
        f"{broker.url}/v1/topics/limited/messages",
        content=encode_batch([record], is_extended=True),
        headers={"Content-Type": "application/x-sprawl-batch"},
    )
    assert response.status_code == 413 and "header count" in response.text


@pytest.mark.medium
def test_dead_letters_are_read_from_disk_and_stored_in_batches(broker):
    queue, count, size = Queue(broker, "evicted"), 1_000, 2_000
    queue.publish("x" * size, map(str, range(count)))
    messages = queue.take(count)
    to_disk(broker, "evicted")
    process = psutil.Process(broker.pid)
    read_before = process.io_counters().read_chars
    batches_before = metric(broker, "sprawl_batches_total")
    for first in range(0, count, 100):
        queue.respond("term", messages[first : first + 100])
    until(lambda: queue.stat("dead_letters") == count, "all dead letters are stored")
    assert process.io_counters().read_chars - read_before < 2 * count * size
    assert metric(broker, "sprawl_batches_total") - batches_before < count / 10
    assert [int(letter.key) for letter in scenarios.listed(queue)] == list(range(count))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["folder"])
def test_dead_letters_are_read_from_the_bucket(start, cloud):
    queue = Queue(start(**cloud), "uploaded", lease_s=600)
    queue.publish("job", map(str, range(1_000)), headers={"trace": "kept"})
    messages = queue.take(1_000)
    to_cloud(queue.node, "uploaded")
    failed = [messages[0], *messages[500::2]]
    queue.respond("term", failed)
    letters = [
        (one["key"], one["payload"], one["headers"]["trace"]) for one in queue.dead_letters()
    ]
    assert letters == [(one["key"], "job", "kept") for one in failed]


@pytest.mark.long
def test_each_dead_letter_is_stored_once_across_a_crash(broker):
    scenarios.crash_while_storing(broker, "crash", lambda: (broker.kill(), broker.start()))


@pytest.mark.long
def test_message_at_the_size_limit_is_dead_lettered_and_redriven(broker):
    scenarios.keep_every_byte(broker, "largest", scenarios.HEADERS["large"], PAYLOAD_BYTES_MAX)


@pytest.mark.long
def test_largest_message_of_a_small_memory_tier_is_dead_lettered_and_redriven(tmp_path):
    settings = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(16 * MIB)}
    with NodeProcess(tmp_path / "data", tmp_path / "log", settings) as node:
        node.start()
        url = f"{node.url}/v1/topics/other/messages"
        assert httpx.post(url, content=bytes(4 * MIB), timeout=WAIT_S).status_code == 413
        scenarios.keep_every_byte(node, "largest", [], 4 * MIB - 4_300)


@pytest.mark.long
def test_extra_headers_and_former_topics_survive_a_restart(tmp_path):
    with NodeProcess(tmp_path / "data", tmp_path / "log", {}) as node:
        node.start()
        queue = Queue(node, "wide")
        queue.publish("job", headers={f"h{at}": "v" for at in range(64)})
        queue.respond("term", queue.take(1))
        (before,) = scenarios.listed(queue)
        to_disk(node, "wide.dead")

        def restart():
            assert node.stop() == 0
            (state,) = first_states(node.directory, [FORMAT_STATE])
            assert decode_counter(*state) == FORMAT
            node.start()

        scenarios.change_dead_letter_topic(node, "moved", restart)
        assert scenarios.listed(queue) == [before]
        assert scenarios.run_job(queue, "redrive") == 1
        assert len(queue.take(1)[0]["headers"]) == 68
