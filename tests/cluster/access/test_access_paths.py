"""Percent-encoding a path bypasses neither quotas nor routing."""

import re

import pytest

from sprawl.edge.endpoints import ENDPOINTS
from tests.support.api.raw_http import Wire, exchange

pytestmark = pytest.mark.medium


def escaped_paths(template):
    """Yield the path with the first letter of each literal word escaped in turn."""
    path = re.sub(r"\{.*?\}", "0", template)
    for word in re.finditer("[a-z]+", path):
        at = word.start()
        yield f"{path[:at]}%{ord(path[at]):02x}{path[at + 1 :]}"


def test_no_endpoint_is_served_under_an_escaped_literal(secured):
    lines = [f"{one.method} {path}" for one in ENDPOINTS for path in escaped_paths(one.path)]
    assert "POST /v1/%74ransactions" in lines
    with Wire(secured.nodes[-1].port) as wire:
        for line in lines:
            response = exchange(wire, secured.head("admin", line))
            assert response.status == 400, line
            assert line.startswith("HEAD") or b"percent-encoding" in response.body, line


@pytest.mark.parametrize("verb", ["rebalance?dry_run=true", "upgrade", "accept-data-loss"])
def test_the_colon_of_a_cluster_operation_may_be_escaped(secured, verb):
    for node in secured.nodes:
        expected = secured.call("admin", "POST", f"/v1/cluster:{verb}", node).status_code
        path = f"/v1/cluster%3A{verb}"
        assert secured.call("admin", "POST", path, node).status_code == expected != 400
        assert secured.call("outsider", "POST", path, node).status_code == 403


def test_a_name_and_the_colon_after_it_may_be_escaped(secured):
    assert secured.subscribe("owner", "team-escaped", "orders.escaped").is_success
    path = "/v1/subscriptions/%74eam-escaped%3Apull"
    for node in secured.nodes:
        assert secured.ok("owner", "POST", path, node=node) == {"messages": []}
        assert secured.call("outsider", "POST", path, node).status_code == 403
        with secured.websocket("owner", path, node) as socket:
            assert socket.ping().wait(60)
    secured.ok("owner", "DELETE", "/v1/subscriptions/team-escaped")
