"""Failed logins, the peer ports, and clusters in which only some nodes authenticate."""

import httpx
import pytest
from websockets.exceptions import ConnectionClosed

from sprawl.limits import FAILED_LOGINS_BURST
from sprawl.security.auth_file import revoke_token
from tests.cluster.access.conftest import Secured
from tests.cluster.access.raw_connections import dial, statuses
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sharded import leader_first
from tests.support.polling import until
from tests.support.security.tls import TlsNode

SECRET = {"SPRAWL_CLUSTER_SECRET": "s" * 32}


@pytest.fixture
def own(tmp_path):
    with httpx.Client(timeout=60) as http:
        yield Secured(tmp_path / "auth", http)


def test_failed_logins_are_limited_without_locking_out_the_address(nodes, own):
    node = nodes.start("a", SPRAWL_AUTH_FILE=str(own.path))
    count = FAILED_LOGINS_BURST * 2
    guesses = (own.head(None, "GET /v1/whoami", f"Authorization: Bearer {n}") for n in range(count))
    with dial(node, b"".join(guesses) + own.head("unprivileged", "GET /v1/whoami")) as connection:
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
@pytest.mark.no_failover
def test_rules_hold_if_either_node_of_a_forwarded_request_has_them(nodes, own, authenticating):
    rules = {"SPRAWL_AUTH_FILE": str(own.path)}
    leader = nodes.start("leader", **SECRET, **(rules if authenticating == "leader" else {}))
    proxy = nodes.start("proxy", leader, **SECRET, **rules)
    own.nodes += leader, proxy
    until(own.is_replicated)
    if authenticating == "leader":
        # Without the rules, the proxy could not have joined.
        proxy.stop()
        proxy.settings |= {"SPRAWL_AUTH_FILE": "", "SPRAWL_DISABLE_AUTHENTICATION": "true"}
        proxy.start()
        until(own.is_replicated)
    for role, status in ((None, 401), ("app", 403), ("admin", 201)):
        assert own.call(role, "PUT", "/v1/topics/orders.eu", json={}).status_code == status
    unrestricted = own.nodes[authenticating == "leader"]
    caller = own.ok(None, "GET", "/v1/whoami", node=unrestricted)
    assert (caller["authentication"], caller["name"], caller["admin"]) == (False, None, True)


@pytest.mark.long
def test_a_certificate_identity_crosses_the_peer_link(nodes, own, tmp_path):
    own.path.write_text(own.path.read_text() + "certificate worker read=orders.*\n")
    settings = SECRET | {"SPRAWL_AUTH_FILE": str(own.path)}
    leader = nodes.start("leader", **settings)
    settings |= {"SPRAWL_CLUSTER_SEEDS": f"127.0.0.1:{leader.bind_port}"}
    with TlsNode(tmp_path, SPRAWL_TLS_CLIENT_CA=tmp_path / "ca.crt", **settings) as proxy:
        proxy.start()
        context = proxy.ca.context()
        context.load_cert_chain(*proxy.ca.issue("worker"))
        with httpx.Client(verify=context, timeout=60) as own.http:
            own.nodes.append(proxy)
            assert own.subscribe(None, "mine", "orders.eu").status_code == 201
            assert own.subscribe(None, "theirs", "secret.pay").status_code == 403
    until(lambda: "cert:worker" in leader.log.read_text())


@pytest.mark.long
def test_a_stream_keeps_its_rights_across_a_failover(nodes, own):
    for name in "abc":
        own.nodes.append(nodes.start(name, *own.nodes, SPRAWL_AUTH_FILE=str(own.path), **SECRET))
    until(own.is_replicated)
    own.nodes = leader_first(own.nodes, "orders.eu", own.headers("admin"))
    leader = own.nodes[0]
    own.publish("orders.eu", "before")
    with own.websocket("consumer", "/v1/topics/orders.eu/messages", own.nodes[-1]) as stream:
        stream.send('{"credit":{"messages":10,"bytes":100000}}')
        assert "before" in stream.recv(30)
        leader.kill()
        until(
            lambda: (
                own.ok("admin", "GET", "/v1/topics/orders.eu")["partitions"][0]["leader"]
                != leader.name
            )
        )
        own.publish("orders.eu", "after")
        assert "after" in stream.recv(30)
        stream.send('{"publish":{"payload":"x"}}')
        assert '"forbidden"' in stream.recv(30)
        revoke_token(own.path, "consumer")
        with pytest.raises(ConnectionClosed):
            stream.recv(20)
