"""What the home keeps of the moves of other nodes."""

import pytest

from sprawl.errors import InvalidRequest
from sprawl.log.cloud.permits import Epochs, Grant, Grants

NAME = "a" * 32 + "-0000"
KEYS = (f"data/day=2026-01-01/{NAME}.parquet", f"_sprawl/manifest/day=2026-01-01/{NAME}")


@pytest.fixture
def led() -> dict[str, Epochs]:
    return {"a": {1: 1, 2: 1}, "b": {3: 1}}


@pytest.fixture
def grants(led: dict[str, Epochs]) -> Grants:
    return Grants(led.__getitem__)


def announced(grants: Grants) -> Grant:
    """The first node is about to put what slot 1 has."""
    grant = grants.give("a", {1: 1}, {1: 9}, 1)
    assert grant is not None
    assert grants.announce("a", grant.number, KEYS)
    return grant


@pytest.mark.parametrize("epochs", [{3: 1}, {1: 0}, {1: 2}, {1: 1, 3: 1}])
def test_nobody_is_granted_what_it_does_not_lead(grants: Grants, epochs: Epochs) -> None:
    assert grants.give("a", epochs, {}, 1) is None


def test_nodes_upload_at_the_same_time_and_what_they_announced_stays(grants: Grants) -> None:
    first = announced(grants)
    second = grants.give("b", {3: 1}, {3: 9}, 1)
    assert second is not None
    assert first.number != second.number
    assert grants.names == {NAME}
    assert not grants.verify("b", first.number)


def test_no_number_comes_again(grants: Grants, led: dict[str, Epochs]) -> None:
    numbers = {announced(grants).number}
    grants.clear()
    numbers.add(announced(grants).number)
    other = Grants(led.__getitem__).give("a", {1: 1}, {}, 2)
    assert other is not None
    assert len(numbers | {other.number}) == 3


def test_the_next_leader_waits_until_what_the_last_one_put_is_removed(
    grants: Grants, led: dict[str, Epochs]
) -> None:
    deposed = announced(grants)
    led.update(a={2: 1}, b={1: 2, 3: 1})
    assert grants.give("b", {1: 2}, {1: 9}, 1) is None
    assert (grants.litter, grants.names) == (set(KEYS), set())
    grants.litter.clear()
    assert grants.give("b", {1: 2}, {1: 9}, 1) is not None
    # It has put them since.
    assert not grants.verify("a", deposed.number)
    assert (grants.litter, grants.verified) == (set(KEYS), [])


def test_a_grant_outlasts_a_change_of_other_slots(grants: Grants, led: dict[str, Epochs]) -> None:
    grant = announced(grants)
    led.update(a={1: 1}, b={2: 2, 3: 1})
    assert grants.verify("a", grant.number)


def test_what_was_verified_is_recorded_before_anything_else_is_granted(
    grants: Grants, led: dict[str, Epochs]
) -> None:
    grant = announced(grants)
    assert grants.verify("a", grant.number)
    led.update(a={}, b={1: 2})
    grants.revoke("a")
    assert grants.give("b", {1: 2}, {1: 9}, 1) is None
    assert (grants.verified, grants.litter) == ([grant], set())
    grants.end(grant)
    # Who asks again, since no answer came, has nothing removed.
    assert not grants.verify("a", grant.number)
    assert not grants.is_busy
    assert grants.give("b", {1: 2}, {1: 9}, 1) is not None


@pytest.mark.parametrize("is_named", [False, True])
def test_a_build_that_cannot_be_read_is_given_up_unless_slots_may_name_it(
    grants: Grants, *, is_named: bool
) -> None:
    grant = announced(grants)
    assert grants.verify("a", grant.number)
    grant.is_named = is_named
    grants.doubt(grant)
    assert (grants.verified, grants.litter) == (([grant], set()) if is_named else ([], set(KEYS)))


@pytest.mark.parametrize("key", ["_sprawl/history", "_sprawl/subscriptions", "../x", ""])
def test_no_node_has_the_home_remove_what_is_of_no_build(grants: Grants, key: str) -> None:
    with pytest.raises(InvalidRequest, match="is no object of a build"):
        grants.announce("a", announced(grants).number, (key,))
