"""The planner's safety rules."""

from dataclasses import replace

import pytest

from sprawl.operator.model import Cluster
from sprawl.operator.planner import Action, max_unavailable, plan
from sprawl.operator.state import Claim, Member, Pod, Removal, State, View
from sprawl.operator.upgrades import status_fields

_DOWN = {"is_ready": False, "is_running": False, "view": None}


def healthy(size, *, members=None, is_outdated=False, **view):
    listed = {f"n{n}": Member(True, 9) for n in range(size)} | (members or {})
    seen = View("id", {name: member for name, member in listed.items() if member}, **view)
    pod = Pod(
        ordinal=0, is_running=True, is_ready=True, ready_s=60, is_outdated=is_outdated, view=seen
    )
    pods = {n: replace(pod, ordinal=n, node_id=f"n{n}") for n in range(size)}
    return State(size=size, pods=pods, claims=dict.fromkeys(pods, Claim()), since_scaling_s=100)


def with_pod(state, ordinal, **changes):
    return replace(state, pods=state.pods | {ordinal: replace(state.pods[ordinal], **changes)})


def step(state, replicas=3, **spec):
    return plan(Cluster("c", "default", "uid", {"replicas": replicas, **spec}), state)


@pytest.mark.parametrize(
    ("view", "action"),
    [
        ({}, Action.RESTART),
        ({"problems": frozenset({"bucket_unreachable"})}, Action.RESTART),
        ({"problems": frozenset({"under_replicated_slots"})}, Action.WAIT),
        ({"is_reassigning": True}, Action.WAIT),
        ({"cluster_id": "other"}, Action.WAIT),
    ],
)
def test_restart_needs_every_node_to_report_healthy_replication(view, action):
    state = healthy(3, is_outdated=True)
    assert step(with_pod(state, 1, view=replace(state.views[0], **view))).action is action


def test_bad_template_does_not_spread_to_a_pod_that_crashes():
    state = with_pod(healthy(3, is_outdated=True), 2, is_outdated=False, **_DOWN)
    for ordinal in (1, 0):
        state = with_pod(state, ordinal, **_DOWN)
        assert step(state).action is Action.WAIT
    assert step(with_pod(state, 2, is_running=True)).action is Action.RECREATE_POD


def test_running_pod_is_not_evicted_for_a_short_readiness_failure():
    state = with_pod(healthy(3, is_outdated=True), 1, is_ready=False, view=None, ready_s=5)
    assert step(state).action is Action.WAIT
    assert step(with_pod(state, 1, ready_s=61)).action is Action.RECREATE_POD
    assert step(with_pod(state, 1, is_running=False)).action is Action.RECREATE_POD


def test_host_drain_waits_until_a_restarted_pod_has_caught_up():
    assert max_unavailable(with_pod(healthy(3), 0, ready_s=1)) == 0
    assert max_unavailable(healthy(3, problems=frozenset({"replica_lagging"}))) == 0
    assert max_unavailable(healthy(3, problems=frozenset({"disk_nearly_full"}))) == 1


def test_dead_member_is_kept_while_any_volume_might_hold_it():
    state = healthy(3, members={"old": Member(False, 9)})
    assert (step(state).action, step(state).node_id) == (Action.REMOVE_MEMBER, "old")
    assert step(with_pod(state, 2, **_DOWN)).action is Action.WAIT
    assert step(replace(state, claims=state.claims | {3: Claim()})).size == 4


@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.parametrize(
    ("member", "action"),
    [
        (Member(True, 1), Action.DECOMMISSION),
        (Member(True, 0), Action.REMOVE_MEMBER),
        (None, Action.RESIZE),
    ],
)
def test_removal_completes_in_order_whatever_the_spec(replicas, member, action):
    state = replace(healthy(4, members={"n3": member}), removal=Removal(3, "n3"))
    assert step(state, replicas).action is action


def test_volume_is_not_deleted_without_confirmation_from_the_cluster():
    state = replace(healthy(3), claims=healthy(4).claims, removal=Removal(3, "n3"))
    assert step(state).action is Action.DELETE_CLAIM
    assert step(replace(state, pods={})).action is Action.WAIT


def test_scale_up_that_cannot_be_scheduled_can_be_reverted():
    state = healthy(3)
    state = replace(state, size=5, pods=state.pods | {n: Pod(ordinal=n) for n in (3, 4)})
    assert step(state).action is Action.BEGIN_REMOVAL
    assert step(replace(state, removal=Removal(4, ""))).size == 4


@pytest.mark.parametrize(
    ("size", "recommended", "cooldown_s", "expected"),
    [
        (3, 9, 60, 4),
        (4, 5, 60, 5),
        (4, 5, 600, 4),
        (5, 6, 60, 5),
        (4, 3, 60, 3),
        (3, 2, 60, 3),
        (4, 4, 60, 4),
        (4, None, 60, 4),
    ],
)
def test_autoscaling(size, recommended, cooldown_s, expected):
    options = {"minReplicas": 3, "maxReplicas": 5, "cooldownSeconds": cooldown_s}
    found = step(replace(healthy(size), recommended_nodes=recommended), size, autoscaling=options)
    assert (found.action, found.size) == (
        (Action.NONE, 0) if expected == size else (Action.AUTOSCALE, expected)
    )


def upgraded(version="0.6.0", upgrade="pending", **options):
    return healthy(3, version=version, upgrade=upgrade, **options)


@pytest.mark.parametrize(
    ("state", "action"),
    [
        (upgraded(), Action.FINALIZE),
        (upgraded(upgrade="in_progress"), Action.FINALIZE),
        (upgraded(upgrade="none"), Action.NONE),
        (upgraded("0.7.0"), Action.NONE),
        (with_pod(upgraded(), 1, view=upgraded("0.5.0", "none").views[0]), Action.NONE),
        (with_pod(upgraded(), 1, **_DOWN), Action.WAIT),
        (with_pod(upgraded(), 1, ready_s=1), Action.WAIT),
        (upgraded(problems=frozenset({"replica_lagging"})), Action.WAIT),
        # The image has just been reverted.
        (upgraded(is_outdated=True), Action.RESTART),
        (replace(upgraded(), is_current=False), Action.WAIT),
    ],
)
def test_only_a_healthy_cluster_of_the_named_version_is_finalized(state, action):
    assert step(state, finalizeVersion="0.6.0").action is action
    assert step(state).action is not Action.FINALIZE


def test_a_pending_upgrade_names_the_value_that_finalizes_it():
    message = step(upgraded("0.7.0"), finalizeVersion="0.6.0").message
    assert message.endswith("set spec.finalizeVersion to 0.7.0")


def test_status_has_what_is_known_about_each_node_during_a_rollout():
    levels = {f"n{n}": Member(True, 9, 11) for n in range(3)}
    state = with_pod(upgraded("0.5.0", "none"), 1, **_DOWN)
    state = with_pod(state, 2, view=upgraded(upgrade="in_progress", members=levels).views[0])
    cluster = Cluster("c", "default", "uid", {})
    status = status_fields(cluster, state)
    assert status["nodeSummary"] == "c-0=0.5.0/11,c-1=?/11,c-2=0.6.0/11"
    assert (status["version"], status["upgrade"]) == ("0.5.0,0.6.0", "InProgress")
    assert status_fields(cluster, replace(state, pods={})) == {}


def test_unschedulable_pod_is_recreated_only_if_its_claim_is_missing():
    state = with_pod(healthy(3), 2, fault="Unschedulable", **_DOWN)
    assert step(state).action is Action.WAIT
    assert step(replace(state, claims=healthy(2).claims)).action is Action.RECREATE_POD
