"""The next step of bucket binding for each combination of member statuses."""

from itertools import product

import pytest

from sprawl.cloud.connection.binding_plan import (
    Activate,
    Bind,
    BucketStatus,
    Wait,
    WriteMarker,
    is_rollout_incomplete,
    next_step,
)
from sprawl.common.model import CLOUD_TIER_OFF, PEER_OFFLINE

OURS, OTHER = "a" * 64, "b" * 64
EMPTY = BucketStatus(place="bucket x")
MARKED = EMPTY._replace(found=OURS)
BOUND = MARKED._replace(bound=OURS)
ACTIVE = BOUND._replace(is_active=True)
OFF = BucketStatus(CLOUD_TIER_OFF)
OFFLINE = BucketStatus(PEER_OFFLINE)
UNUSABLE = BucketStatus("its object store cannot be used: access denied")
OTHER_BUCKET = BucketStatus(place="bucket y", found=OTHER)
EMPTIED = EMPTY._replace(bound=OURS)
MISBOUND = OTHER_BUCKET._replace(bound=OURS)


def test_only_the_coordinator_writes_the_marker() -> None:
    assert next_step(EMPTY, {"b": EMPTY}, is_coordinator=True) == WriteMarker()
    assert isinstance(next_step(EMPTY, {"b": EMPTY}, is_coordinator=False), Wait)


@pytest.mark.parametrize(("own", "other"), [(EMPTY, EMPTIED), (EMPTIED, EMPTY)])
def test_marker_is_not_rewritten_once_a_node_is_bound(
    own: BucketStatus, other: BucketStatus
) -> None:
    step = next_step(own, {"b": other}, is_coordinator=True)
    assert isinstance(step, Wait)
    assert "restore the bucket's objects" in step.reason


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        ((EMPTY, EMPTY, OFF), True),
        ((UNUSABLE, EMPTY, OFF), True),
        ((EMPTY, EMPTY, OFFLINE), True),
        ((EMPTY, EMPTY, EMPTY), False),
        ((UNUSABLE, EMPTY, EMPTY), False),
        ((EMPTY, EMPTY, UNUSABLE), False),
        ((UNUSABLE, EMPTY, OFFLINE), False),
        ((EMPTY, UNUSABLE, OFFLINE), False),
        ((EMPTIED, EMPTY, OFFLINE), False),
        ((MARKED, OTHER_BUCKET, OFFLINE), False),
    ],
)
def test_a_bucket_fault_is_not_an_incomplete_rollout(
    statuses: tuple[BucketStatus, BucketStatus, BucketStatus], *, expected: bool
) -> None:
    own, second, third = statuses
    assert is_rollout_incomplete(own, {"b": second, "c": third}) is expected


def test_all_nodes_bind_before_any_activates() -> None:
    assert next_step(MARKED, {"b": MARKED}, is_coordinator=False) == Bind(OURS, is_first=True)
    assert next_step(BOUND, {"b": MARKED}, is_coordinator=False) == Bind(OURS, is_first=False)
    assert next_step(BOUND, {"b": BOUND}, is_coordinator=False) == Activate(OURS)


def test_active_peer_allows_activation_without_waiting() -> None:
    assert next_step(BOUND, {"b": ACTIVE, "c": OFF}, is_coordinator=False) == Activate(OURS)


@pytest.mark.parametrize("other", [OFF, EMPTY, OTHER_BUCKET, EMPTIED, MISBOUND])
def test_wait_reason_names_only_the_blocking_nodes(other: BucketStatus) -> None:
    step = next_step(MARKED, {"b": MARKED, "c": other}, is_coordinator=True)
    assert isinstance(step, Wait)
    assert "node c" in step.reason
    assert "node b" not in step.reason


def test_no_step_can_lead_to_two_buckets() -> None:
    statuses = [EMPTY, MARKED, BOUND, ACTIVE, OFF, OTHER_BUCKET, EMPTIED, MISBOUND]
    for own, *peers in product(statuses, repeat=3):
        members = [own, *peers]
        match next_step(own, dict(zip("bc", peers, strict=True)), is_coordinator=True):
            case WriteMarker():
                assert not any(one.reason or one.found or one.bound for one in members)
            case Bind(identity):
                assert all(one.found == identity and one.bound in {"", identity} for one in members)
            case Activate(identity):
                assert own.found == identity == OURS
                assert ACTIVE in peers or all(one.bound == identity for one in members)


@pytest.mark.parametrize(
    ("own", "other", "is_fault"),
    [
        (EMPTY, OFF, False),
        (MARKED, OFF, False),
        (EMPTY, EMPTY, False),
        (MARKED, EMPTY, True),
        (MARKED, OTHER_BUCKET, True),
        (BucketStatus("its object store cannot be used"), OFF, True),
    ],
)
def test_only_an_unusable_or_different_bucket_is_a_fault(
    own: BucketStatus, other: BucketStatus, is_fault: bool
) -> None:
    step = next_step(own, {"b": other}, is_coordinator=False)
    assert isinstance(step, Wait)
    assert step.is_fault == is_fault
    assert "bucket x is not bucket x" not in step.reason
