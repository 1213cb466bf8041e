"""The source of the node count that autoscaling follows."""

from types import SimpleNamespace

import pytest

from sprawl.operator.node_api import NodeError
from sprawl.operator.observer import query_recommended_nodes
from sprawl.operator.state import Pod, View

_PODS = [Pod(ordinal=n, address=str(n), view=View("id", {})) for n in range(4)]
_BUSY = {"cpu": "scale_up"}
_IDLE = {"cpu": "scale_down", "message_rate": "scale_down"}


def node_api(capacity, advice):
    """``capacity`` is a node count or an error code. A node whose advice is None fails."""

    async def request(address, _method, path):
        if path == "/v1/capacity":
            if isinstance(capacity, str):
                raise NodeError("failed", capacity)
            return {"recommended_nodes": capacity}
        if (own := advice[int(address)]) is None:
            raise NodeError("failed", "unavailable")
        return {"recommendations": [{"resource": r, "recommendation": a} for r, a in own.items()]}

    return SimpleNamespace(request=request)


@pytest.mark.parametrize(
    ("capacity", "advice", "expected"),
    [
        (4, [_BUSY] * 4, 4),
        ("not_available", [_BUSY] * 4, None),
        ("", [_BUSY] * 4, None),
        ("not_found", [_BUSY, _BUSY, {}, None], 5),
        ("not_found", [_BUSY, _IDLE, _IDLE, _IDLE], 4),
        ("not_found", [_IDLE] * 4, 3),
        ("not_found", [_IDLE, _IDLE, _IDLE, None], 4),
    ],
)
async def test_only_older_nodes_are_scaled_by_their_recommendations(capacity, advice, expected):
    assert await query_recommended_nodes(node_api(capacity, advice), _PODS) == expected


@pytest.mark.parametrize("pods", [[], [*_PODS, Pod(ordinal=4)]])
async def test_there_is_no_advice_until_every_node_responds(pods):
    assert await query_recommended_nodes(node_api(9, []), pods) is None
