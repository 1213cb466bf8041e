"""The periodic check for subscriptions whose owner should move."""

from types import SimpleNamespace

from sprawl.broker.subscriptions.colocation import Colocation
from sprawl.cluster.placement import PlacedNode
from sprawl.limits import COLOCATION_PULLS_MIN

_OWNER_SLOT, _PARTITION_SLOT = 1, 2


class _Subscription:
    """A busy subscription whose only partition is led by node b."""

    def __init__(self, name):
        self.name, self.slot, self.connections, self.consumers_count = name, _OWNER_SLOT, {}, 0
        self.native = SimpleNamespace(
            has_remote=True, slots=[], remote_slots=bytes([1 << _PARTITION_SLOT])
        )
        self.shards = SimpleNamespace(
            sole_leader="b", take_pulls_count=lambda: COLOCATION_PULLS_MIN
        )


class _Owner:
    """The parts of a node that the check uses. It counts the scans of topics and subscriptions."""

    def __init__(self, overrides):
        busy, self.other = _Subscription("busy"), _Subscription("other")
        self.subscriptions, self.scans_count, self.overrides = [busy, self.other], 0, overrides
        self.scheduler = SimpleNamespace(active={busy: 0})
        self.table = SimpleNamespace(is_owner=self.subscriptions.__contains__)
        self.cluster = SimpleNamespace(
            placement=tuple(map(PlacedNode, "abc")), leader_overrides=overrides
        )
        self._colocation = Colocation(self, self, self, self)

    def __iter__(self):
        self.scans_count += 1
        return iter(self.subscriptions)

    def unused_slots(self, slots):
        self.scans_count += bool(slots)
        return slots

    async def override_leaders(self, leaders):
        self.overrides |= leaders

    async def check(self, count):
        for _ in range(count):
            await self._colocation.step()


async def test_a_subscription_without_a_possible_move_causes_no_scan():
    # The override is committed, but load balancing keeps the slot here.
    owner = _Owner({_OWNER_SLOT: "b"})
    await owner.check(5)
    assert owner.scans_count == 0


async def test_a_shared_slot_is_scanned_again_only_after_its_other_user_has_left():
    owner = _Owner({})
    owner.other.consumers_count = 1
    await owner.check(2)
    scans_count = owner.scans_count
    await owner.check(5)
    assert (owner.scans_count, owner.overrides) == (scans_count, {})

    owner.other.consumers_count = 0
    await owner.check(1)
    assert owner.overrides == {_OWNER_SLOT: "b"}


async def test_a_deleted_subscription_does_not_keep_its_slot_in_place():
    owner = _Owner({})
    owner.other.consumers_count = 1
    await owner.check(2)
    owner.subscriptions.remove(owner.other)
    await owner.check(1)
    assert owner.overrides == {_OWNER_SLOT: "b"}
