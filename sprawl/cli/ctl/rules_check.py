"""The ``doctor`` check that all cluster members enforce the same access rules."""

from collections import defaultdict

from msgspec import Struct

from sprawl.cli.ctl.responses import read
from sprawl.errors import Conflict


class _Load(Struct):
    rules_digest: str = ""


class _Member(Struct):
    node_id: str
    load: _Load | None = None


class _Cluster(Struct):
    members: list[_Member]


def compare_rules(cluster: object) -> str:
    """Describe the rules in a ``/v1/cluster?load`` response, or return "" if there are none.

    Raises Conflict if they differ between members.
    """
    members = read(cluster, _Cluster).members
    groups = defaultdict[str, list[str]](list)
    for member in members:
        if member.load is not None:
            groups[member.load.rules_digest].append(member.node_id)
    if not any(groups):
        return ""
    parts = [f"{key or 'no authentication'} on {', '.join(ids)}" for key, ids in groups.items()]
    if silent := [member.node_id for member in members if member.load is None]:
        parts.append(f"no response from {', '.join(silent)}")
    if len(groups) > 1:
        raise Conflict(
            f"access rules differ: {'; '.join(parts)}; "
            "give every node the same auth file and JWT settings"
        )
    return "; ".join(parts)
