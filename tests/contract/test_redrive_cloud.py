"""Redrive, explain and purge of messages in the cloud tier, and after a restore from it."""

import pytest

from sprawl.client.sync import Client
from tests.support.api.dead_letters import listed, run_job
from tests.support.api.queues import Queue, failed_queue, keys_of
from tests.support.api.tiers import offsets
from tests.support.cloud.tier import cloud, minio_place, node_in_directory, restored, to_cloud
from tests.support.polling import until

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

    with node_in_directory(node, tmp_path / "again") as new:
        restored(cloud, new.directory, new.bind_port)
        new.start()
        queue.node = new
        with Client(new.url) as client:
            letters = client.dead_letters("jobs")
            letters.redrive(wait=False)
            until(lambda: letters.status().state == "done", "the job ends")
            keys = []
            until(lambda: keys.extend(keys_of(queue.pull())) or len(keys) >= 3, "all copies arrive")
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
