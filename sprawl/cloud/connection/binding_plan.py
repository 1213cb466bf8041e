"""Choose the next step in enabling the cloud tier on an existing cluster. No I/O.

No node binds until all members with a disk tier see the same bucket. No node activates until all of
them are bound.

No node may drop uploaded data until all nodes are certain to keep using the same bucket. A node
chooses its tiers before Raft is available, so it stores that promise locally, as a *binding*, and
then cannot start without the tier. Any node can continue the steps, but one offline member blocks
them.
"""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

from sprawl.common.model import CLOUD_TIER_OFF, PEER_OFFLINE, short_id


class BucketStatus(NamedTuple):
    """A node's report on its bucket. An identity is a cluster id followed by a history id, in hex."""

    reason: str = ""
    """Why the status is unavailable or an active node cannot upload, or ""."""
    place: str = ""
    """The bucket's name and endpoint, for messages."""
    found: str = ""
    """The identity found in the bucket, or ""."""
    bound: str = ""
    """The identity that the node's log is bound to, or ""."""
    is_active: bool = False

    def uses(self, identity: str) -> bool:
        """Return whether the node uses the bucket with ``identity`` and can upload to it."""
        return self.is_active and not self.reason and self.found == self.bound == identity


class Wait(Struct, frozen=True):
    """No progress is possible now, for the given reason.

    ``is_fault`` means that this node's bucket is unusable or differs from a peer's.
    """

    reason: str
    is_fault: bool = False


class WriteMarker(Struct, frozen=True):
    """Write the object that ties the bucket to this log (history marker), unless it exists."""


class Bind(Struct, frozen=True):
    """Ask all members to commit durably to the bucket that has ``identity``.

    ``is_first`` means that no member has committed yet.
    """

    identity: str
    is_first: bool


class Activate(Struct, frozen=True):
    """Start using the agreed bucket. ``identity`` is its cluster id followed by its history id."""

    identity: str


Step = Wait | WriteMarker | Bind | Activate


def next_step(
    own: BucketStatus, peers: Mapping[str, BucketStatus], *, is_coordinator: bool
) -> Step:
    """Choose this node's next step towards agreeing on one bucket. ``peers`` is by node id."""
    if reason := own.reason or _binding_error(own):
        return Wait(reason, is_fault=True)
    if own.found and any(one.is_active and one.bound == own.found for one in peers.values()):
        # An active peer proves that all members were bound, so offline ones need not be awaited.
        return Activate(own.found)
    faults = {node_id: _peer_error(own, one) for node_id, one in sorted(peers.items())}
    if named := [
        f"node {short_id(node_id)}: {reason}" for node_id, reason in faults.items() if reason
    ]:
        return Wait(f"waiting for {'; and for '.join(named)}", is_fault=markers_differ(own, peers))
    bindings = [one.bound for one in (own, *peers.values())]
    if not own.found:
        return (
            WriteMarker()
            if is_coordinator
            else Wait(f"waiting for the coordinator to mark {own.place}")
        )
    return Activate(own.found) if all(bindings) else Bind(own.found, is_first=not any(bindings))


def is_rollout_incomplete(own: BucketStatus, peers: Mapping[str, BucketStatus]) -> bool:
    """Return whether uploads wait for a peer to start with the cloud tier, and not only for a bucket.

    An offline peer may be restarting for that purpose. It does not count if a bucket has a fault.
    """
    reasons = {one.reason for one in peers.values()} - {""}
    has_fault = bool(own.reason or _binding_error(own)) or markers_differ(own, peers)
    return CLOUD_TIER_OFF in reasons or (reasons == {PEER_OFFLINE} and not has_fault)


def markers_differ(own: BucketStatus, peers: Mapping[str, BucketStatus]) -> bool:
    """Return whether the nodes that could read their bucket found different history markers."""
    return len({one.found for one in (own, *peers.values()) if not one.reason}) > 1


def _peer_error(own: BucketStatus, other: BucketStatus) -> str:
    if other.reason:
        return other.reason
    if other.found != own.found:
        if other.place == own.place:
            return f"it finds other objects in {own.place}; all nodes must reach the same store"
        return f"its {other.place} is not {own.place}; configure the same bucket on all nodes"
    return _binding_error(other)


def _binding_error(status: BucketStatus) -> str:
    """Return an error if a node's bucket lacks the identity marker it committed to, else "".

    The marker is never rewritten, because it could then exist in two buckets.
    """
    if status.bound not in {"", status.found}:
        return (
            f"{status.place} is not the bucket that all nodes agreed on; check SPRAWL_S3_ENDPOINT "
            "and SPRAWL_S3_BUCKET, or restore the bucket's objects"
        )
    return ""
