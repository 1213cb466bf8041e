"""A replica seals its own windows, so its disk can begin in the middle of a segment."""

import pytest

from tests.support.api.backlogs import Broker, assert_each_once, drain, jobs_of
from tests.support.api.calls import ask, call
from tests.support.api.tiers import START, post, tiers, to_disk
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import leader_first, start_sharded
from tests.support.polling import until


@pytest.mark.long
def test_a_new_leader_schedules_each_delayed_job_once(nodes, tmp_path):
    cluster = start_sharded(nodes, 3, "held-memory", **settings_of(tmp_path / "objects"), **START)
    leader, *followers = leader_first(cluster, "jobs")
    broker = Broker(followers[0], "jobs", "jobs", leader.kill)
    queue = broker.subscribe()
    # A new leader reloads the schedule at once if a job is due within ten minutes.
    jobs = [job | {"delay_s": 590} for job in jobs_of([None], 30)]

    ids = []

    def publish_and_seal(sealing):
        for node in cluster:
            node.directory.with_suffix(".hold").touch()
        ids.extend(broker.publish(jobs[len(ids) : len(ids) + 10]))
        for node in sealing:
            until(
                lambda node=node: sum(one["messages"] for one in tiers(node).values()) == len(ids)
            )
            node.directory.with_suffix(".hold").unlink()
        to_disk(leader, "jobs")

    # A new topic makes every node seal a window soon afterwards.
    assert queue.pull(wait_s=4) == []
    publish_and_seal(followers)
    publish_and_seal([leader])
    publish_and_seal(followers)
    post(leader, "/store/tiers", {"topic": "jobs", "tier": "cloud"}).raise_for_status()
    until(lambda: tiers(leader)["cloud"]["messages"] >= 20)
    # The segment has offsets 0 to 19, and the followers keep their window with 10 to 29.
    until(
        lambda: (
            to_disk(leader, "jobs") or all(tiers(node)["cloud"]["messages"] for node in followers)
        )
    )
    assert queue.pull() == []
    assert leader.stop() == 0

    ask(queue.node, queue.path)
    assert queue.pull(wait_s=3) == []
    assert queue.stat("delayed") == 30
    for message_id in ids[::2]:
        assert call(queue.node, "POST", f"messages/{message_id}:cancel").json()["cancelled"]
    for message_id in ids[1::2]:
        call(queue.node, "POST", f"messages/{message_id}:promote")
    assert_each_once(drain(queue), jobs[1::2])
    assert (queue.stat("delayed"), queue.stat("lost")) == (0, 0)
