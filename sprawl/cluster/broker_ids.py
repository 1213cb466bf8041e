"""Assign the numbers by which Kafka clients know the nodes.

The Raft state machine calls these functions, so their results must never change.
"""

import re
from collections.abc import Collection, Mapping
from itertools import count
from typing import Final

from xxhash import xxh3_64_intdigest

# As in Kafka, generated ids leave the lower ones to operators who number their nodes.
_FIRST_GENERATED_ID: Final = 1_001
_FORMER_MEMBERS_MAX: Final = 1_024
_NUMERIC_ID: Final = re.compile(r"0|[1-9][0-9]{0,8}")


def derived_broker_id(node_id: str) -> int:
    """Return the id of a member that was not assigned one: its node id, or a hash of that.

    Releases up to 0.3.0 use this for every member.
    """
    if _NUMERIC_ID.fullmatch(node_id):
        return int(node_id)
    # The Java client derives the ids of coordinator connections from the upper half of the range.
    return xxh3_64_intdigest(node_id.encode()) % 1_000_000_000


def derived_broker_ids(*node_ids: str) -> dict[str, int]:
    """Return the derived id of each node id that is not empty."""
    return {node_id: derived_broker_id(node_id) for node_id in node_ids if node_id}


def assign_broker_id(
    assigned: Mapping[str, int], node_id: str, members: Collection[str] = ()
) -> dict[str, int]:
    """Return ``assigned`` with the ids of all ``members``, and with one for ``node_id``.

    Former members keep their ids, so a node that rejoins with an empty disk is the same broker.
    """
    ids = {**assigned, **derived_broker_ids(*sorted(set(members).difference(assigned)))}
    if node_id not in ids:
        used = set(ids.values())
        if _NUMERIC_ID.fullmatch(node_id) and int(node_id) not in used:
            ids[node_id] = int(node_id)
        else:
            ids[node_id] = next(one for one in count(_FIRST_GENERATED_ID) if one not in used)
    former = [name for name in ids if name != node_id and name not in members]
    for name in former[:-_FORMER_MEMBERS_MAX]:
        del ids[name]
    return ids
