"""Whether replicas that began without a cloud tier may begin with one.

In: what each member with a disk tier sees. Out: the next step of the node that has asked. Invariants: nobody is
pledged before all see one bucket; nobody begins before all are pledged to it. No I/O. Source:
docs/design/cloud.md, Turning it on.
"""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

from sprawl.model import short_id


class Sight(NamedTuple):
    """What a node says of its bucket; a claim is a cluster id and a history, in hex."""

    why: str = ""
    """Why it cannot tell; empty when it can."""
    place: str = ""
    """The bucket, as people know it."""
    found: str = ""
    """The claim that lies there; empty: none."""
    pledged: str = ""
    """The claim to which its log is bound; empty: none."""
    has_begun: bool = False

    def uses(self, claim: str) -> bool:
        """Whether it has begun with a claim, and finds that."""
        return self.has_begun and self.found == self.pledged == claim


class Wait(Struct, frozen=True):
    """Nothing can be done now."""

    why: str


class Mark(Struct, frozen=True):
    """Put a new history into the bucket, unless one is there."""


class Bind(Struct, frozen=True):
    """Have all pledge themselves to a claim; ``is_first`` when nobody has yet."""

    claim: str
    is_first: bool


class Begin(Struct, frozen=True):
    """Go on as a replica whose objects lie under a claim."""

    claim: str


Step = Wait | Mark | Bind | Begin


def next_step(own: Sight, others: Mapping[str, Sight], *, is_home: bool) -> Step:
    """What a node does that has heard all other members, by their ids."""
    if why := own.why or _broken(own):
        return Wait(why)
    if own.found and any(one.has_begun and one.pledged == own.found for one in others.values()):
        # All were pledged then, so nobody who is away by now is waited for.
        return Begin(own.found)
    faults = {node_id: _fault(own, one) for node_id, one in sorted(others.items())}
    if named := [f"node {short_id(node_id)}: {why}" for node_id, why in faults.items() if why]:
        return Wait(f"it waits for {'; and for '.join(named)}")
    pledges = [one.pledged for one in (own, *others.values())]
    if not own.found:
        return Mark() if is_home else Wait(f"it waits for the home to mark {own.place}")
    return Begin(own.found) if all(pledges) else Bind(own.found, is_first=not any(pledges))


def _fault(own: Sight, other: Sight) -> str:
    if other.why:
        return other.why
    if other.found != own.found:
        return f"its {other.place} is not {own.place} as seen here, give all the same one"
    return _broken(other)


def _broken(sight: Sight) -> str:
    """Says so where a bucket lacks the claim of the log: put again, that might lie in two."""
    if sight.pledged not in {"", sight.found}:
        return (
            f"{sight.place} is not the one that all nodes had agreed on, name that with "
            "MINIO_ENDPOINT and SPRAWL_S3_BUCKET, or bring its objects back"
        )
    return ""
