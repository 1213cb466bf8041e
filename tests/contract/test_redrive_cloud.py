"""Redrive, explain and purge of messages in the cloud tier, and after a restore from it."""

import pytest

from sprawl.client.sync import Client
from tests.contract.dead_letter_scenarios import listed, run_job
from tests.contract.queue_calls import Queue
from tests.contract.test_cloud_tier import cloud, minio_place, to_cloud
from tests.contract.test_redrive import failed_queue, keys_of
from tests.contract.test_tier_restore import another, restored
from tests.contract.tier_calls import offsets, until

__all__ = ["cloud", "minio_place"]  # fixtures


@pytest.mark.long
@pytest.mark.needs("minio")
@pytest.mark.parametrize("kind", ["minio"])
def test_redrive_and_purge_survive_a_restore_from_the_bucket(start, cloud, tmp_path):
    node = start(**cloud)
    queue = failed_queue(node, "jobs")
    with Client(node.url) as client:
        assert client.dead_letters("jobs").redrive(key="b").messages == 1
        to_cloud(node, "jobs")
        found = client.explain(queue.dead_letters()[0]["headers"]["dead-letter-origin"])
        assert (found.tier, found.subscriptions[0].state) == ("cloud", "dead_lettered")
        assert client.topics().purge("jobs").messages == 0
    assert node.stop() == 0

    with another(node, tmp_path / "again") as new:
        restored(cloud, new.directory, new.bind_port)
        new.start()
        queue.node = new
        with Client(new.url) as client:
            letters = client.dead_letters("jobs")
            letters.redrive(wait=False)
            until("the job ends", lambda: letters.status().state == "done")
            keys = []
            until("all copies arrive", lambda: keys.extend(keys_of(queue.pull())) or len(keys) >= 3)
            assert (keys, offsets(new, "jobs")) == (list("bac"), [])
            assert letters.purge().state == "done"
            assert offsets(new, "jobs.dead") == []


@pytest.mark.long
@pytest.mark.needs("minio")
@pytest.mark.parametrize("kind", ["minio"])
def test_dead_letter_above_the_header_limits_is_read_from_the_bucket(start, cloud):
    queue, headers = Queue(start(**cloud), "wide"), {f"h{at}": "v" for at in range(64)}
    queue.publish("job", headers=headers)
    queue.respond("term", queue.take(1))
    (letter,) = listed(queue)
    to_cloud(queue.node, "wide.dead")
    assert (listed(queue), run_job(queue, "redrive")) == ([letter], 1)
    assert queue.take(1)[0]["headers"].items() >= headers.items()
