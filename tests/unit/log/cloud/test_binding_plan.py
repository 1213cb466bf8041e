"""What a replica does that waits for its cloud tier, by what all members see."""

from itertools import product

import pytest

from sprawl.log.cloud.binding_plan import Begin, Bind, Mark, Sight, Wait, next_step

OURS, OTHER = "a" * 64, "b" * 64
EMPTY = Sight(place="bucket x")
SEES = EMPTY._replace(found=OURS)
PLEDGED = SEES._replace(pledged=OURS)
BEGUN = PLEDGED._replace(has_begun=True)
OFF = Sight("its cloud tier is off")
ELSEWHERE = Sight(place="bucket y", found=OTHER)
EMPTIED = EMPTY._replace(pledged=OURS)
STRAYED = ELSEWHERE._replace(pledged=OURS)


def test_the_home_alone_marks_a_bucket() -> None:
    assert next_step(EMPTY, {"b": EMPTY}, is_home=True) == Mark()
    assert isinstance(next_step(EMPTY, {"b": EMPTY}, is_home=False), Wait)


@pytest.mark.parametrize(("own", "other"), [(EMPTY, EMPTIED), (EMPTIED, EMPTY)])
def test_no_history_is_put_once_anybody_is_pledged(own: Sight, other: Sight) -> None:
    step = next_step(own, {"b": other}, is_home=True)
    assert isinstance(step, Wait)
    assert "bring its objects back" in step.why


def test_those_that_see_one_bucket_are_pledged_before_anybody_begins() -> None:
    assert next_step(SEES, {"b": SEES}, is_home=False) == Bind(OURS, is_first=True)
    assert next_step(PLEDGED, {"b": SEES}, is_home=False) == Bind(OURS, is_first=False)
    assert next_step(PLEDGED, {"b": PLEDGED}, is_home=False) == Begin(OURS)


def test_once_one_has_begun_nobody_is_waited_for() -> None:
    assert next_step(PLEDGED, {"b": BEGUN, "c": OFF}, is_home=False) == Begin(OURS)


@pytest.mark.parametrize("other", [OFF, EMPTY, ELSEWHERE, EMPTIED, STRAYED])
def test_who_is_waited_for_is_named_and_nobody_else(other: Sight) -> None:
    step = next_step(SEES, {"b": SEES, "c": other}, is_home=True)
    assert isinstance(step, Wait)
    assert "node c" in step.why
    assert "node b" not in step.why


def test_no_step_is_taken_towards_two_buckets() -> None:
    sights = [EMPTY, SEES, PLEDGED, BEGUN, OFF, ELSEWHERE, EMPTIED, STRAYED]
    for own, *others in product(sights, repeat=3):
        everybody = [own, *others]
        match next_step(own, dict(zip("bc", others, strict=True)), is_home=True):
            case Mark():
                assert not any(one.why or one.found or one.pledged for one in everybody)
            case Bind(claim):
                assert all(one.found == claim and one.pledged in {"", claim} for one in everybody)
            case Begin(claim):
                assert own.found == claim == OURS
                assert BEGUN in others or all(one.pledged == claim for one in everybody)
