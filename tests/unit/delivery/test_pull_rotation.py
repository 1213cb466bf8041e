"""The order in which concurrent pulls query partition leaders."""

from itertools import groupby

import pytest

from sprawl.delivery.subscriptions.pull_rotation import LOCAL, TIME_SLICE_S, PullRotation

B, C = ("b", 0b01), ("c", 0b10)
LEADERS, ALL = dict([B, C]), 0b11


def first_leaders(interval_s, *, pulls_in_flight=1, has_backlog=True):
    rotation = PullRotation(TIME_SLICE_S)
    rotation.pulls_in_flight = pulls_in_flight
    for number in range(12):
        now_s = number * interval_s
        order, has_rotated = rotation.order(LEADERS, ALL, now_s)
        rotation.record(order[0], now_s, has_backlog=has_backlog, has_rotated=has_rotated)
        yield order[0]


def test_each_leader_gets_an_equal_time_slice():
    runs = [(one, len(list(run))) for one, run in groupby(first_leaders(0.3 * TIME_SLICE_S))]
    assert runs == [(C, 4), (B, 4), (LOCAL, 4)]


@pytest.mark.parametrize(
    ("interval_s", "options"),
    [(1, {}), (0, {"pulls_in_flight": 0}), (0, {"has_backlog": False})],
    ids=["slow", "sequential", "no backlog"],
)
def test_other_pulls_rotate_every_time(interval_s, options):
    assert list(first_leaders(interval_s, **options)) == [C, B, LOCAL] * 4


def test_pulls_join_one_in_flight_only_at_a_leader_that_has_just_responded():
    rotation = PullRotation(TIME_SLICE_S)
    rotation.pulls_in_flight = 1
    assert C not in rotation.order(LEADERS, B[1], 0)[0]
    rotation.record(C, 0, has_backlog=True, has_rotated=True)
    assert rotation.order(LEADERS, B[1], 0)[0][0] == C
    assert C not in rotation.order({"b": ALL}, ALL, 0)[0]
    assert C not in rotation.order(LEADERS, B[1], TIME_SLICE_S)[0]
