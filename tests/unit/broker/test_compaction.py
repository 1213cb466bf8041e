"""A full compaction reports a member that does not apply the bucket's new manifests."""

import asyncio
from types import SimpleNamespace

import pytest

from sprawl.broker.storage import compaction
from sprawl.broker.storage.compaction import Compactions
from sprawl.broker.storage.compaction_worker import PhaseRequest
from sprawl.broker.tiers import Tiers
from sprawl.cloud.cleanup.progress import PassProgress
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.errors import DiskFailed, Unavailable
from tests.support.polling import async_until


class Log:
    remaining_bytes = 0

    def __init__(self, member):
        self.errors, self.warnings, self._member = [], [], member

    async def apply_retention(self):
        if self._member.log_error is not None:
            raise self._member.log_error
        self._member.has_applied = self._member.has_received

    def require_replicated(self):
        if self._member.has_lagging_follower:
            raise Unavailable("waiting for the followers to catch up")

    async def erase(self):
        self.warnings = ["topic t may keep older values"]
        self.errors += self._member.erasure_errors


class Cluster:
    """Node a drives the compaction. Node b gets ``faults`` when the bucket is rewritten."""

    def __init__(self, **faults):
        self._faults, self._is_rewritten = faults, False
        self.a, self.b = map(self._new_member, "ab")

    def _new_member(self, node_id):
        member = SimpleNamespace(log_error=None, link_error=None, has_received=False)
        member.erasure_errors, member.has_lagging_follower = [], False
        members = (MemberView(node_id=name, host=name, port=1, http_port=2) for name in "ab")
        cluster = ClusterView(members=tuple(members), leader_id="a")
        member.compactions = Compactions(
            SimpleNamespace(node_id=node_id, cluster=cluster),
            Tiers(new_compaction=lambda: Log(member), compact_bucket=self._compact_bucket),
            self,
            self,
            lambda _name, work: asyncio.create_task(work),
            new_cleanup=lambda: SimpleNamespace(errors=[], run=lambda: asyncio.sleep(0)),
        )
        return member

    async def _compact_bucket(self, _compaction_id):
        vars(self.b).update(self._faults)
        self._is_rewritten = True
        return PassProgress(is_done=True, rewritten_segments=1)

    async def propagate_metadata(self, *, includes_followers=False):
        if not includes_followers:
            # One node leads every slot.
            return
        # Replication is slower than the polls.
        await asyncio.sleep(0.005)
        self.b.has_received = self._is_rewritten

    async def run_on(self, node_id, request: PhaseRequest):
        member = getattr(self, node_id)
        if member.link_error is not None:
            raise member.link_error
        return member.compactions.worker.advance(request)


@pytest.fixture(autouse=True)
def short_timers(monkeypatch):
    monkeypatch.setattr(compaction, "_POLL_S", 0.001)
    monkeypatch.setattr(compaction, "_UNREACHABLE_AFTER_S", 0.01)


def rows(progress):
    return [(node.state, node.detail) for node in progress.nodes]


@pytest.mark.parametrize(
    ("faults", "row"),
    [
        ({"link_error": Unavailable("no link")}, ("unreachable", "no link")),
        ({"log_error": DiskFailed("fsync failed")}, ("incomplete", "fsync failed")),
    ],
)
async def test_a_member_that_fails_after_the_bucket_pass_is_reported(faults, row):
    progress = Cluster(**faults).a.compactions.start()
    await async_until(lambda: progress.state != "running")
    assert (progress.state, rows(progress)) == ("incomplete", [("completed", ""), row])


async def test_a_member_that_waits_after_the_bucket_pass_says_why():
    cluster = Cluster(log_error=Unavailable("waiting for the leaders"))
    progress = cluster.a.compactions.start()
    waiting = [("completed", ""), ("running", "waiting for the leaders")]
    await async_until(lambda: rows(progress) == waiting)
    assert progress.state == "running"

    cluster.b.log_error = None
    await async_until(lambda: progress.state != "running")
    assert (progress.state, rows(progress)) == ("completed", [("completed", "")] * 2)
    assert all(node.warnings == ["topic t may keep older values"] for node in progress.nodes)


async def test_the_compaction_waits_for_a_follower_that_lacks_the_manifests():
    cluster = Cluster(has_lagging_follower=True)
    progress = cluster.a.compactions.start()
    waiting = [("completed", ""), ("running", "waiting for the followers to catch up")]
    await async_until(lambda: progress.bucket is not None and rows(progress) == waiting)
    assert progress.state == "running"
    cluster.b.has_lagging_follower = False
    await async_until(lambda: progress.state == "completed")


async def test_a_follower_applies_manifests_that_arrive_after_the_poll():
    cluster = Cluster()
    progress = cluster.a.compactions.start()
    await async_until(lambda: progress.state != "running")
    assert (progress.state, cluster.b.has_applied) == ("completed", True)


async def test_a_member_that_could_not_erase_still_applies_the_manifests():
    cluster = Cluster()
    cluster.b.erasure_errors = ["a window is corrupt"]
    progress = cluster.a.compactions.start()
    await async_until(lambda: progress.state != "running")
    assert rows(progress) == [("completed", ""), ("incomplete", "a window is corrupt")]
    assert cluster.b.has_applied


async def test_a_member_that_missed_the_erasure_is_not_waited_for_when_it_returns():
    cluster = Cluster(link_error=None, log_error=Unavailable("catching up"))
    cluster.b.link_error = Unavailable("no link")
    progress = cluster.a.compactions.start()
    await async_until(lambda: progress.state != "running")
    assert rows(progress) == [("completed", ""), ("unreachable", "no link")]
