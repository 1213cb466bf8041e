"""A replica that began without a cloud tier and has one now, among members that say what a test has them say."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from sprawl._native import Replicas, SlotTable, slot_of
from sprawl.errors import Unavailable
from sprawl.limits import SLOTS_COUNT
from sprawl.log.catalogue import CLUSTER_STATE, HISTORY_STATE
from sprawl.log.checkpoint import slot_states
from sprawl.log.cloud.binding_plan import Sight
from sprawl.log.cloud.coordinator_client import Assignment
from sprawl.log.cloud.history import put_history
from sprawl.log.cloud.layout import HISTORY_KEY, cluster_prefix
from sprawl.log.cloud.place import StorePlace
from sprawl.log.cloud.remote import RemoteStore
from sprawl.log.cloud.tier import CloudTier
from sprawl.log.recovery import DAMAGED_STATE, FLAWED_STATE, damaged_state
from sprawl.log.windows import newest_sequences
from sprawl.worker.host import Worker
from tests.unit.log.cloud.test_replicas import _held
from tests.unit.log.cloud.test_tier import _cloud_tier
from tests.unit.log.test_cleaning import House

pytestmark = pytest.mark.parametrize("kind", ["folder", "moto"])
CLUSTER, HISTORY = "c" * 32, "d" * 32
CLAIM = CLUSTER + HISTORY


@dataclass
class Members:
    """One other node; this one is the home."""

    cluster_id: str = CLUSTER
    other: Sight = field(default_factory=lambda: Sight(found=CLAIM))

    def is_elsewhere(self, slot: int) -> bool:
        return False

    async def sights(self, claim: str) -> dict[str, Sight]:
        return {"b": self.other}


@dataclass
class Replica:
    """A node over its starts."""

    house: House
    worker: Worker
    place: StorePlace
    members: Members = field(default_factory=Members)
    cloud: CloudTier = field(init=False)

    async def start(self) -> None:
        await self.house.tier.stop()
        self.house.number += 1
        self.house.open()
        self.cloud = _cloud_tier(self.house, self.worker, self.place, others=lambda: self.members)
        await self.cloud.open()


@pytest.fixture
async def remote(worker: Worker, place: StorePlace) -> RemoteStore:
    """A bucket that the replica has marked."""
    found = RemoteStore(worker, place, timeout_s=30)
    await found.prepare()
    await put_history(found, CLUSTER, HISTORY)
    return found


@pytest.fixture
async def replica(remote: RemoteStore, worker: Worker, tmp_path: Path) -> AsyncIterator[Replica]:
    (tmp_path / "data").mkdir()
    house = House(tmp_path / "data", 1)
    house.open()
    await house.tier.replica.become_replica()
    await house.tier.maintenance.put_states({HISTORY_STATE: bytes.fromhex(HISTORY)})
    house.cloud_age_s = 3_600
    found = Replica(house, worker, remote.place)
    await found.start()
    yield found
    await house.tier.stop()


async def test_a_pledge_outlives_a_start_and_is_not_yet_a_beginning(replica: Replica) -> None:
    with pytest.raises(Unavailable, match="waits"):
        await replica.cloud.binding.require_agreed()
    await replica.start()
    assert (replica.cloud.admission.claim, replica.cloud.binding.is_waiting) == (CLAIM, True)
    assert await replica.cloud.check_store()
    assert await replica.cloud.admission.prepare_source()
    replica.members.other = Sight(found=CLAIM, pledged=CLAIM)
    await replica.cloud.session.wait_for_binding()
    assert replica.cloud.figures().prefix == cluster_prefix(CLUSTER)
    assert replica.cloud.catalogue.cluster_id() + replica.cloud.catalogue.history() == CLAIM


async def _start_without_its_bucket(replica: Replica, remote: RemoteStore) -> None:
    """It has begun with one, and has moved nothing there."""
    states = {CLUSTER_STATE: bytes.fromhex(CLUSTER), HISTORY_STATE: bytes.fromhex(HISTORY)}
    await replica.house.tier.maintenance.put_states(states)
    await remote.delete(cluster_prefix(CLUSTER) + HISTORY_KEY)
    await replica.start()


async def test_a_replica_without_segments_puts_its_history_into_no_other_bucket(
    replica: Replica, remote: RemoteStore
) -> None:
    await _start_without_its_bucket(replica, remote)
    assert "name the right one" in await replica.cloud.check_store()
    assert not await remote.page("", limit=1)
    await put_history(remote, CLUSTER, HISTORY)
    await replica.start()
    assert await replica.cloud.check_store() == ""


async def test_who_founds_a_cluster_of_a_log_without_segments_takes_a_new_bucket_once(
    replica: Replica, remote: RemoteStore
) -> None:
    await _start_without_its_bucket(replica, remote)
    await replica.cloud.session.begin_takeover()
    assert await replica.cloud.session.reconnect() == ""
    assert replica.cloud.admission.claim != CLAIM
    await remote.delete(cluster_prefix(CLUSTER) + HISTORY_KEY)
    await replica.start()
    assert "name the right one" in await replica.cloud.check_store()


async def test_nobody_is_pledged_to_the_objects_of_another_log(
    replica: Replica, remote: RemoteStore
) -> None:
    await remote.put(cluster_prefix(CLUSTER) + "data/theirs", b"")
    await remote.delete(cluster_prefix(CLUSTER) + HISTORY_KEY)
    replica.members.other = Sight()
    with pytest.raises(Unavailable, match="objects of another log"):
        await replica.cloud.binding.require_agreed()
    assert len(await remote.page("", limit=2)) == 1


@pytest.mark.parametrize("has_cloud", [True, False])
async def test_who_founds_a_cluster_without_a_pledge_leaves_the_history_to_the_others(
    replica: Replica, has_cloud: bool
) -> None:
    await _held(replica.house, replica.cloud if has_cloud else None).inherit()
    await replica.start()
    with pytest.raises(Unavailable, match="none of this cluster"):
        await replica.cloud.binding.require_agreed()
    assert replica.cloud.admission.claim == ""


async def test_who_waits_holds_for_any_home_whose_bucket_it_sees(replica: Replica) -> None:
    held = _held(replica.house, replica.cloud)
    assert await held.objection(b"") == ""
    assert "is not the cluster's bucket" in await held.objection((CLUSTER + "e" * 32).encode())
    assert held.claim == b""
    assert await held.objection(CLAIM.encode()) == ""
    assert held.claim == CLAIM.encode()


async def test_who_founds_a_cluster_takes_the_bucket_of_its_pledge_over(replica: Replica) -> None:
    await replica.cloud.binding.give(CLAIM)
    await replica.cloud.session.begin_takeover()
    assert replica.cloud.catalogue.heir()[0] == HISTORY
    assert replica.cloud.catalogue.cluster_id() == CLUSTER


async def test_what_cleaning_names_is_gone_only_where_no_window_has_messages(
    replica: Replica,
) -> None:
    house, indexes = replica.house, replica.cloud._builder._indexes
    slot = slot_of("t", 0)
    house.engine.set_slots(SlotTable.single("n", 1))
    Replicas(house.engine).lead([(n, 1) for n in range(SLOTS_COUNT)], [], house.now_ns)
    for _ in range(3):
        await house.publish("t", 2)
        await house.tier.let_go()
    first, second, third = house.tier.windows.all
    lasts = [newest_sequences(house.tier.store, one)[slot] for one in (first, second, third)]
    assert indexes.gone({slot: lasts[0]}) == ({}, 0)
    # As a cleaning of the second one does.
    await house.tier.maintenance.put_states(slot_states(house.tier.store, second))
    assert indexes.gone({slot: lasts[1]}) == ({}, first.end_lsn)
    house.tier.windows.drop_oldest()
    assert indexes.gone({slot: lasts[1]}) == ({}, second.end_lsn)
    house.tier.windows.drop_oldest()
    assert indexes.gone({slot: lasts[1]}) == ({slot: lasts[1]}, 0)
    assert indexes.gone({slot: lasts[1] + 1}) == ({}, third.end_lsn)
    house.tier.windows.drop_oldest()
    # It is in no window yet.
    assert indexes.gone({slot: lasts[2]}) == ({}, 0)


@pytest.mark.parametrize("state", [b"", DAMAGED_STATE, FLAWED_STATE])
async def test_a_leader_that_knows_of_damage_has_no_cover_pass_what_it_lacks(
    replica: Replica, state: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    cloud, call = replica.cloud, AsyncMock(return_value=(1, {}))
    if state:
        await replica.house.tier.maintenance.put_states({state: damaged_state([1])[DAMAGED_STATE]})
    monkeypatch.setattr("sprawl.log.cloud.indexes.cut_sequence", lambda *_: 7)
    monkeypatch.setattr(cloud._coordinator, "_call", call)
    cloud._coordinator.assignment, cloud.expediter._peer_request = Assignment({5: 1}), {5: 7}
    await cloud._health.attempt(cloud.expediter.skip_deleted())
    assert call.called == (not state)
