"""A replica seals its own windows, so its disk can begin in the middle of a segment."""

import pytest

from tests.support.api.backlogs import Broker, assert_each_once, drain, jobs_of
from tests.support.api.calls import ask, call
from tests.support.api.tiers import START, tiers, to_disk
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import until_all_vote
from tests.support.polling import until


@pytest.mark.long
@pytest.mark.single_leader
def test_a_new_leader_schedules_each_delayed_job_once(nodes, tmp_path):
    settings = settings_of(tmp_path / "objects")
    leader = nodes.start("n0", **settings, **START, SPRAWL_STORAGE_DISK_TO_CLOUD_AGE="5")
    settings["SPRAWL_STORAGE_MEMORY_TO_DISK_AGE"] = "3"
    followers = [nodes.make(name, leader, **settings) for name in ("n1", "n2")]
    for node in followers:
        # This variant drops a window as soon as it is uploaded.
        node.program = "reclaiming"
        node.start()
    until_all_vote([leader, *followers])
    until(lambda: all(one["replicas"] == 4_096 for one in ask(leader, "/v1/cluster")["members"]))
    broker = Broker(followers[0], "jobs", "jobs", leader.kill)
    queue = broker.subscribe()
    # A new leader reloads the schedule at once if a job is due within ten minutes.
    jobs = [job | {"delay_s": 590} for job in jobs_of([None], 30)]

    def until_followers_seal(count):
        for node in followers:
            until(lambda node=node: sum(row["messages"] for row in tiers(node).values()) == count)
            until(lambda node=node: not tiers(node)["memory"]["messages"])

    ids = broker.publish(jobs[:10])
    until_followers_seal(10)
    ids += broker.publish(jobs[10:20])
    to_disk(leader, "jobs")
    ids += broker.publish(jobs[20:])
    assert queue.pull() == []
    until_followers_seal(30)
    # The segment has offsets 0 to 19, and the followers keep their window with 10 to 29.
    until(lambda: all(tiers(node)["cloud"]["messages"] for node in followers))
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
