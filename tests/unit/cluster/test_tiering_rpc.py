"""Whom the cloud tier of a node asks."""

from unittest.mock import Mock

import pytest

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.tiering_rpc import TieringRpc
from sprawl.errors import Unavailable


async def test_the_members_of_a_last_life_are_not_taken_for_all() -> None:
    state, has_booted = ClusterState("c", table=SlotTable.single("a", 1)), Mock(return_value=False)
    moves = TieringRpc("a", Mock(), lambda: state, None, has_booted=has_booted)
    with pytest.raises(Unavailable, match="who is in the cluster"):
        await moves.sights("")
    has_booted.return_value = True
    assert await moves.sights("") == {}
