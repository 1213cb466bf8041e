"""The coordinator's table of upload permits."""

import pytest

from sprawl.cloud.plan.permits import Epochs, Permit, Permits
from sprawl.errors import InvalidRequest

NAME = "a" * 32 + "-0000"
KEYS = (f"data/day=2026-01-01/{NAME}.parquet", f"_sprawl/manifest/day=2026-01-01/{NAME}")


@pytest.fixture
def led() -> dict[str, Epochs]:
    return {"a": {1: 1, 2: 1}, "b": {3: 1}}


@pytest.fixture
def permits(led: dict[str, Epochs]) -> Permits:
    return Permits(led.__getitem__)


def announced(permits: Permits) -> Permit:
    """Issue a permit for slot 1 to the first node and announce its objects."""
    permit = permits.issue("a", {1: 1}, {1: 9}, 1)
    assert permit is not None
    assert permits.announce("a", permit.number, KEYS)
    return permit


@pytest.mark.parametrize("epochs", [{3: 1}, {1: 0}, {1: 2}, {1: 1, 3: 1}])
def test_permit_requires_leadership_in_the_current_epoch(permits: Permits, epochs: Epochs) -> None:
    assert permits.issue("a", epochs, {}, 1) is None


def test_nodes_hold_concurrent_permits_that_protect_their_objects(permits: Permits) -> None:
    first = announced(permits)
    second = permits.issue("b", {3: 1}, {3: 9}, 1)
    assert second is not None
    assert first.number != second.number
    assert permits.names == {NAME}
    assert not permits.verify("b", first.number)


def test_permit_numbers_are_unique(permits: Permits, led: dict[str, Epochs]) -> None:
    numbers = {announced(permits).number}
    permits.clear()
    numbers.add(announced(permits).number)
    other = Permits(led.__getitem__).issue("a", {1: 1}, {}, 2)
    assert other is not None
    assert len(numbers | {other.number}) == 3


def test_new_leader_waits_until_orphans_are_removed(
    permits: Permits, led: dict[str, Epochs]
) -> None:
    deposed = announced(permits)
    led.update(a={2: 1}, b={1: 2, 3: 1})
    assert permits.issue("b", {1: 2}, {1: 9}, 1) is None
    assert (permits.orphaned_keys, permits.names) == (set(KEYS), set())
    permits.orphaned_keys.clear()
    assert permits.issue("b", {1: 2}, {1: 9}, 1) is not None
    # The deposed leader has uploaded its objects in the meantime.
    assert not permits.verify("a", deposed.number)
    assert (permits.orphaned_keys, permits.verified) == (set(KEYS), [])


def test_permit_survives_a_leader_change_in_other_slots(
    permits: Permits, led: dict[str, Epochs]
) -> None:
    permit = announced(permits)
    led.update(a={1: 1}, b={2: 2, 3: 1})
    assert permits.verify("a", permit.number)


def test_verified_build_commits_before_the_next_permit(
    permits: Permits, led: dict[str, Epochs]
) -> None:
    permit = announced(permits)
    assert permits.verify("a", permit.number)
    led.update(a={}, b={1: 2})
    permits.revoke("a")
    assert permits.issue("b", {1: 2}, {1: 9}, 1) is None
    assert (permits.verified, permits.orphaned_keys) == ([permit], set())
    permits.end(permit)
    # A retried commit must not orphan the committed objects.
    assert not permits.verify("a", permit.number)
    assert not permits.is_busy
    assert permits.issue("b", {1: 2}, {1: 9}, 1) is not None


@pytest.mark.parametrize("is_committing", [False, True])
def test_corrupt_build_is_revoked_unless_its_commit_has_begun(
    permits: Permits, *, is_committing: bool
) -> None:
    permit = announced(permits)
    assert permits.verify("a", permit.number)
    permit.is_committing = is_committing
    permits.invalidate(permit)
    assert (permits.verified, permits.orphaned_keys) == (
        ([permit], set()) if is_committing else ([], set(KEYS))
    )


@pytest.mark.parametrize("key", ["_sprawl/history", "_sprawl/subscriptions", "../x", ""])
def test_announce_rejects_keys_outside_builds(permits: Permits, key: str) -> None:
    with pytest.raises(InvalidRequest, match="is not the key of a build object"):
        permits.announce("a", announced(permits).number, (key,))
