"""Enabling the cloud tier on an existing replica, with scripted peers."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from sprawl._native import SlotTable, slot_of
from sprawl.cloud.connection.binding import MARKER_GRACE_ROUNDS
from sprawl.cloud.connection.binding_plan import BucketStatus
from sprawl.cloud.connection.peer_requests import GrantedPermit
from sprawl.cloud.fencing.history import put_history
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import HISTORY_KEY, cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.tier import CloudTier
from sprawl.cloud.upload.coordinator_client import Assignment
from sprawl.errors import Unavailable
from sprawl.limits import SLOTS_COUNT
from sprawl.log.catalogue.bucket_identity import CLUSTER_STATE, HISTORY_STATE
from sprawl.log.checkpoint.records import slot_states
from sprawl.log.index.windows import newest_sequences
from sprawl.log.recovery.lost_entries import (
    CORRUPTION_STATE,
    DELETED_CORRUPT_STATE,
    corruption_state,
)
from sprawl.worker.host import Worker
from tests.support.storage.local import Storage
from tests.unit.cloud.tiering import new_cloud_tier, replica_storage_of

pytestmark = pytest.mark.parametrize("kind", ["folder", "moto"])
CLUSTER, HISTORY = "c" * 32, "d" * 32
IDENTITY = CLUSTER + HISTORY


@dataclass
class Members:
    """A cluster view with one peer. The node under test is the coordinator."""

    cluster_id: str = CLUSTER
    other: BucketStatus = field(default_factory=lambda: BucketStatus(found=IDENTITY))

    def is_remote(self, slot: int) -> bool:
        return False

    async def bucket_statuses(self, identity: str) -> dict[str, BucketStatus]:
        return {"b": self.other}


@dataclass
class Replica:
    """A replica that can be restarted."""

    storage: Storage
    worker: Worker
    place: StoreLocation
    members: Members = field(default_factory=Members)
    cloud: CloudTier = field(init=False)

    async def start(self) -> None:
        await self.storage.tier.stop()
        self.storage.number += 1
        self.storage.open()
        self.cloud = new_cloud_tier(
            self.storage, self.worker, self.place, peers=lambda: self.members
        )
        await self.cloud.open()


@pytest.fixture
async def remote(worker: Worker, place: StoreLocation) -> RemoteStore:
    """A bucket with the replica's history marker."""
    found = RemoteStore(worker, place, timeout_s=30)
    await found.prepare()
    await put_history(found, CLUSTER, HISTORY, level=11)
    return found


@pytest.fixture
async def replica(remote: RemoteStore, worker: Worker, tmp_path: Path) -> AsyncIterator[Replica]:
    (tmp_path / "data").mkdir()
    storage = Storage(tmp_path / "data", 1)
    storage.open()
    await storage.tier.replica.become_replica()
    await storage.tier.committer.put_states({HISTORY_STATE: bytes.fromhex(HISTORY)})
    storage.cloud_age_s = 3_600
    found = Replica(storage, worker, remote.place)
    await found.start()
    yield found
    await storage.tier.stop()


async def test_binding_survives_a_restart_and_stays_inactive(replica: Replica) -> None:
    with pytest.raises(Unavailable, match="waiting for"):
        await replica.cloud.binding.require_consensus()
    await replica.start()
    assert (replica.cloud.admission.identity, replica.cloud.binding.is_waiting) == (IDENTITY, True)
    assert await replica.cloud.session.check_writable()
    assert await replica.cloud.admission.prepare_source()
    replica.members.other = BucketStatus(found=IDENTITY, bound=IDENTITY)
    await replica.cloud.session.wait_for_binding()
    assert replica.cloud.stats().prefix == cluster_prefix(CLUSTER)
    assert replica.cloud.catalogue.cluster_id() + replica.cloud.catalogue.history() == IDENTITY


async def _start_without_its_bucket(replica: Replica, remote: RemoteStore) -> None:
    """Restart a replica that has activated a bucket and uploaded nothing, without its marker."""
    states = {CLUSTER_STATE: bytes.fromhex(CLUSTER), HISTORY_STATE: bytes.fromhex(HISTORY)}
    await replica.storage.tier.committer.put_states(states)
    await remote.delete(cluster_prefix(CLUSTER) + HISTORY_KEY)
    await replica.start()


async def test_replica_without_segments_does_not_acquire_another_bucket(
    replica: Replica, remote: RemoteStore
) -> None:
    await _start_without_its_bucket(replica, remote)
    assert "does not belong to this log" in await replica.cloud.session.check_writable()
    assert not await remote.page("", limit=1)
    await put_history(remote, CLUSTER, HISTORY, level=11)
    await replica.start()
    assert await replica.cloud.session.check_writable() == ""


async def test_rebootstrapped_log_without_segments_acquires_a_new_bucket_once(
    replica: Replica, remote: RemoteStore
) -> None:
    await _start_without_its_bucket(replica, remote)
    await replica.cloud.session.begin_takeover()
    assert await replica.cloud.session.reconnect() == ""
    assert replica.cloud.admission.identity != IDENTITY
    await remote.delete(cluster_prefix(CLUSTER) + HISTORY_KEY)
    await replica.start()
    assert "does not belong to this log" in await replica.cloud.session.check_writable()


async def test_binding_rejects_a_prefix_with_foreign_objects(
    replica: Replica, remote: RemoteStore
) -> None:
    await remote.put(cluster_prefix(CLUSTER) + "data/theirs", b"")
    await remote.delete(cluster_prefix(CLUSTER) + HISTORY_KEY)
    replica.members.other = BucketStatus()
    with pytest.raises(Unavailable, match="objects of another log"):
        await replica.cloud.binding.require_consensus()
    assert len(await remote.page("", limit=2)) == 1


@pytest.mark.long
@pytest.mark.parametrize("has_cloud", [True, False])
async def test_unbound_node_gives_up_its_history_id_on_rebootstrap(
    replica: Replica, has_cloud: bool
) -> None:
    await replica_storage_of(replica.storage, replica.cloud if has_cloud else None).inherit()
    await replica.start()
    for _ in range(MARKER_GRACE_ROUNDS):
        with pytest.raises(Unavailable, match="other nodes to confirm"):
            await replica.cloud.binding.require_consensus()
    with pytest.raises(Unavailable, match="not in this cluster"):
        await replica.cloud.binding.require_consensus()
    assert replica.cloud.admission.identity == replica.cloud.binding.pending_reason == ""


async def test_marker_written_between_two_reads_is_no_mismatch(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = (
        BucketStatus(),
        BucketStatus(found=IDENTITY),
        BucketStatus(found=IDENTITY, bound=IDENTITY),
    )
    poll = AsyncMock(side_effect=[{"b": one} for one in statuses])
    monkeypatch.setattr(replica.members, "bucket_statuses", poll)
    await replica.cloud.binding.require_consensus()
    assert replica.cloud.binding.identity == IDENTITY


async def test_waiting_replica_binds_to_a_identity_that_matches_its_bucket(
    replica: Replica,
) -> None:
    held = replica_storage_of(replica.storage, replica.cloud)
    assert await held.binding_conflict(b"") == ""
    assert "is not the cluster's bucket" in await held.binding_conflict(
        (CLUSTER + "e" * 32).encode()
    )
    assert held.identity == b""
    assert await held.binding_conflict(IDENTITY.encode()) == ""
    assert held.identity == IDENTITY.encode()


async def test_rebootstrapped_node_takes_over_its_bound_bucket(replica: Replica) -> None:
    await replica.cloud.binding.bind(IDENTITY)
    await replica.cloud.session.begin_takeover()
    assert replica.cloud.catalogue.pending_takeover()[0] == HISTORY
    assert replica.cloud.catalogue.cluster_id() == CLUSTER


async def test_cleaned_sequences_count_as_deleted_only_without_remaining_messages(
    replica: Replica,
) -> None:
    storage, indexes = replica.storage, replica.cloud._uploads.builder._window_queries
    slot = slot_of("t", 0)
    storage.engine.set_slots(SlotTable.single("n", 1))
    storage.engine.replicas.lead([(n, 1) for n in range(SLOTS_COUNT)], [], storage.now_ns)
    for _ in range(3):
        await storage.publish("t", 2)
        await storage.tier.evict_memory()
    first, second, third = storage.tier.windows.all
    lasts = [
        newest_sequences(storage.tier.store.index, one)[slot] for one in (first, second, third)
    ]
    assert indexes.find_fully_deleted_slots({slot: lasts[0]}) == ({}, 0)
    # Simulate cleaning the second window.
    await storage.tier.committer.put_states(slot_states(storage.tier.store, second))
    assert indexes.find_fully_deleted_slots({slot: lasts[1]}) == ({}, first.end_lsn)
    storage.tier.windows.drop_oldest()
    assert indexes.find_fully_deleted_slots({slot: lasts[1]}) == ({}, second.end_lsn)
    storage.tier.windows.drop_oldest()
    assert indexes.find_fully_deleted_slots({slot: lasts[1]}) == ({slot: lasts[1]}, 0)
    assert indexes.find_fully_deleted_slots({slot: lasts[1] + 1}) == ({}, third.end_lsn)
    storage.tier.windows.drop_oldest()
    # The sequence now looks like one that is not sealed yet.
    assert indexes.find_fully_deleted_slots({slot: lasts[2]}) == ({}, 0)


@pytest.mark.long
@pytest.mark.parametrize("state", [b"", CORRUPTION_STATE, DELETED_CORRUPT_STATE])
async def test_leader_with_corruption_does_not_skip_missing_data(
    replica: Replica, state: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    cloud, call = replica.cloud, AsyncMock(return_value=GrantedPermit(1, {}))
    if state:
        await replica.storage.tier.committer.put_states(
            {state: corruption_state([1])[CORRUPTION_STATE]}
        )
    monkeypatch.setattr("sprawl.cloud.plan.window_queries.last_deleted_sequence", lambda *_: 7)
    monkeypatch.setattr(cloud._connection.coordinator, "_call", call)
    cloud._connection.coordinator.assignment, cloud.early_uploader._peer_requested_sequences = (
        Assignment({5: 1}),
        {5: 7},
    )
    await cloud._connection.health.attempt(cloud.early_uploader.mark_deleted_as_uploaded())
    assert call.called == (not state)
