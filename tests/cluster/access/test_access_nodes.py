"""Failed logins, the peer ports, and clusters in which only some nodes authenticate."""

import httpx
import pytest

from sprawl.limits import FAILED_LOGINS_BURST
from tests.cluster.access.conftest import Secured
from tests.cluster.access.test_access_connections import dial, statuses
from tests.cluster.conftest import until
from tests.faults.node import StartFailed

SECRET = {"SPRAWL_CLUSTER_SECRET": "s" * 32}


@pytest.fixture
def own(tmp_path):
    with httpx.Client(timeout=60) as http:
        yield Secured(tmp_path / "auth", http)


def test_failed_logins_are_limited_without_locking_out_the_address(nodes, own):
    node = nodes.start("a", SPRAWL_AUTH_FILE=str(own.path))
    count = FAILED_LOGINS_BURST * 2
    guesses = (own.head(None, "GET /v1/whoami", f"Authorization: Bearer {n}") for n in range(count))
    with dial(node, b"".join(guesses) + own.head("nobody", "GET /v1/whoami")) as connection:
        *failed, valid = statuses(connection, count + 1)
    assert set(failed[:FAILED_LOGINS_BURST]) == {401}
    assert 429 in failed
    assert valid == 200


@pytest.mark.parametrize("setting", ["seeds", "insecure"])
def test_a_cluster_with_authentication_needs_a_secret(nodes, own, setting):
    seeds = [nodes.make("seed")] if setting == "seeds" else []
    insecure = str(setting == "insecure")
    with pytest.raises(StartFailed, match="needs a cluster secret"):
        nodes.start("a", *seeds, SPRAWL_AUTH_FILE=str(own.path), SPRAWL_INSECURE=insecure)


@pytest.mark.long
def test_a_node_without_a_secret_accepts_no_peers(nodes, own):
    node = nodes.start("a", SPRAWL_AUTH_FILE=str(own.path))
    joiner = nodes.make("b", node)
    before = len(node.log.read_text())
    joiner.start("/status")
    until(lambda: "secret" in node.log.read_text()[before:])
    assert own.ok(None, "GET", "/status", node=node)["cluster_members"] == ["a"]
    assert not joiner.is_ready()


@pytest.mark.long
@pytest.mark.parametrize("authenticating", ["leader", "proxy"])
def test_rules_hold_if_either_node_of_a_forwarded_request_has_them(nodes, own, authenticating):
    for name in ("leader", "proxy"):
        rules = {"SPRAWL_AUTH_FILE": str(own.path)} if name == authenticating else {}
        own.nodes.append(nodes.start(name, *own.nodes, **SECRET, **rules))
    until(own.is_replicated)
    for role, status in ((None, 401), ("app", 403), ("admin", 201)):
        assert own.call(role, "PUT", "/v1/topics/orders.eu", json={}).status_code == status
    unrestricted = own.nodes[authenticating == "leader"]
    caller = own.ok(None, "GET", "/v1/whoami", node=unrestricted)
    assert (caller["authentication"], caller["name"], caller["admin"]) == (False, None, True)
