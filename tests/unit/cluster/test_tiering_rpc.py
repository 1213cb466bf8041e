"""Which peers the cloud tier queries."""

from unittest.mock import Mock

import pytest

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.tiering_rpc import TieringRpc
from sprawl.errors import Unavailable


async def test_member_list_from_the_previous_boot_is_not_trusted() -> None:
    state, has_booted = ClusterState("c", table=SlotTable.single("a", 1)), Mock(return_value=False)
    moves = TieringRpc("a", Mock(), lambda: state, None, has_booted=has_booted)
    with pytest.raises(Unavailable, match="members are not known yet"):
        await moves.bucket_statuses("")
    has_booted.return_value = True
    assert await moves.bucket_statuses("") == {}
