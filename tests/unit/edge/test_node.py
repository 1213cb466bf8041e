"""``/v1/node`` and the clock of a node."""

from unittest.mock import ANY

import httpx
import pytest

from sprawl.edge.app import build_app
from sprawl.edge.request.call import Context
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.application_transport import ApplicationTransport
from tests.support.fakes.plain_node import PlainView


@pytest.mark.parametrize(("peer", "status"), [("127.0.0.1", 200), ("10.0.0.7", 403)])
async def test_suspect_clock_is_reported_and_only_accepted_locally(
    context: Context, view: PlainView, peer: str, status: int
) -> None:
    view.wall_ns = view.clock_ns + 600 * SECOND_NS
    transport = ApplicationTransport(build_app(context), peer)
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost:8080") as http:
        clock = (await http.get("/v1/node")).json()["clock"]
        assert clock["suspect"] and clock["difference_s"] == 600.0
        assert (await http.get("/metrics")).json()["node_id"]
        text = (await http.get("/metrics", headers={"accept": "text/plain"})).text
        assert "sprawl_clock_suspect 1" in text
        response = await http.post("/v1/node/clock:accept")
        assert response.status_code == status
        after = (await http.get("/v1/node")).json()["clock"]
    assert after["suspect"] == (status == 403)
    if status == 200:
        assert response.json() == after | {"dry_run": False, "effects": ANY}
