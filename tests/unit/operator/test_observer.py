"""The source of the node count that autoscaling follows."""

from types import SimpleNamespace

import pytest

from sprawl.operator.node_api import NodeError
from sprawl.operator.observer import query_recommended_nodes
from sprawl.operator.state import Pod, View

_PODS = [Pod(ordinal=n, address=str(n), view=View("id", {})) for n in range(4)]


def node_api(capacity):
    """``capacity`` is a node count or an error code."""

    async def request(_address, _method, path):
        assert path == "/v1/capacity"
        if isinstance(capacity, str):
            raise NodeError("failed", capacity)
        return {"recommended_nodes": capacity}

    return SimpleNamespace(request=request)


@pytest.mark.parametrize(("capacity", "expected"), [(5, 5), ("not_available", None), ("", None)])
async def test_the_advice_is_that_of_the_capacity_plan(capacity, expected):
    assert await query_recommended_nodes(node_api(capacity), _PODS) == expected


@pytest.mark.parametrize("pods", [[], [*_PODS, Pod(ordinal=4)]])
async def test_there_is_no_advice_until_every_node_responds(pods):
    assert await query_recommended_nodes(node_api(9), pods) is None
