"""Every route of the endpoint table, called with every role."""

from itertools import product

import pytest
from websockets.exceptions import InvalidStatus

from sprawl.edge.endpoints import ENDPOINTS

READERS = {"admin", "consumer", "owner"}
FETCHERS = READERS | {"viewer"}
AUTHENTICATED = FETCHERS | {
    "unprivileged",
    "monitor",
    "observer",
    "manager",
    "producer",
    "outsider",
}
ALLOWED = {
    "public": AUTHENTICATED | {None, "invalid"},
    "authenticated": AUTHENTICATED,
    "monitor": {"admin", "monitor"},
    "admin": {"admin"},
    "describe": FETCHERS | {"observer", "manager", "producer"},
    "publish": {"admin", "producer"},
    "fetch": FETCHERS,
    "read": READERS,
    "follow": READERS | {"producer"},
    "consume": READERS,
    "manage": {"admin", "owner"},
    "own": {"admin", "owner"},
}


class PathValues(dict):
    def __missing__(self, key):
        return "team-missing"


def expected_denial(endpoint, role):
    allowed = ALLOWED[endpoint.permission]
    if endpoint.permission == "consume" and "{name}" in endpoint.path:
        allowed = allowed - {"consumer"}
    if endpoint.permission == "describe" and "{name}" in endpoint.path:
        allowed = allowed - {"manager", "producer", "viewer"}
    if endpoint.permission == "manage" and "{topic}" in endpoint.path:
        allowed = {"admin", "manager"}
    if role in allowed:
        return None
    return 403 if role in AUTHENTICATED else 401


def test_every_route_declares_a_permission():
    assert [e.name for e in ENDPOINTS if e.permission not in ALLOWED] == []


def test_only_probes_and_the_console_are_public():
    public = {(e.method, e.path) for e in ENDPOINTS if e.permission == "public"}
    api = {route for route in public if not route[1].startswith("/console")}
    assert api == {("GET", path) for path in ("/health", "/healthz", "/ready", "/status")}


def test_routes_that_can_destroy_messages_need_an_admin_or_the_topics_manager():
    managed = {e.name for e in ENDPOINTS if e.permission == "manage" and "{topic}" in e.path}
    assert managed == {
        "put_topic",
        "delete_topic",
        "undelete_topic",
        "purge_topic",
        "promote_topic",
    }
    names = {"compact_store", "set_store_tier"}
    assert {e.name for e in ENDPOINTS if e.permission == "admin"} >= names
    host_only = [e for e in ENDPOINTS if e.guard == "local" and e.name not in managed]
    assert {e.permission for e in host_only} <= {"admin", "own"}


@pytest.mark.parametrize("secured", [1, 3], ids=["one-node", "three-nodes"], indirect=True)
def test_every_route_enforces_its_permission(secured):
    wrong = []
    for role, endpoint in product(ALLOWED["public"], ENDPOINTS):
        names_resource = "{topic}" in endpoint.path or "{name}" in endpoint.path
        if role == "outsider" and (not names_resource or endpoint.name == "original_put_offset"):
            # These depend on the body, which test_access_rules covers.
            continue
        # An unknown parameter and a malformed body keep an allowed request from having an effect.
        path = endpoint.path.format_map(PathValues(topic="orders.eu", name="team-a"))
        # This route's handler checks the topic, so the request must reach it. Its group is missing.
        path += "" if endpoint.name == "delete_offsets" else "?probe=1"
        body = b"{" if endpoint.method in ("POST", "PUT") else None
        denial = expected_denial(endpoint, role)
        for node in secured.nodes:
            response = secured.http.request(
                endpoint.method, node.url + path, headers=secured.headers(role), content=body
            )
            if response.status_code == 503 and denial:
                response = secured.call(role, endpoint.method, path, node, content=body)
            status = response.status_code
            if (status if status in (401, 403, 500) else None) != denial:
                wrong.append((role, endpoint.name, node.name, status))
            assert ("www-authenticate" in response.headers) == (status == 401)
    assert wrong == []


@pytest.mark.parametrize("path", ["/v1/topics/orders.eu/messages", "/v1/subscriptions/team-a:pull"])
def test_websocket_handshakes_need_the_read_right(secured, path):
    allowed = FETCHERS if path.startswith("/v1/topics") else READERS - {"consumer"}
    for node in secured.nodes:
        for role in ALLOWED["public"]:
            try:
                with secured.websocket(role, path, node):
                    status = 101
            except InvalidStatus as error:
                status = error.response.status_code
            assert status == (101 if role in allowed else 403 if role in AUTHENTICATED else 401)


def test_unknown_routes_and_methods_need_a_credential(secured):
    for method, path, status in (("GET", "/nowhere", 404), ("PATCH", "/status", 405)):
        assert secured.call(None, method, path).status_code == 401
        assert secured.call("unprivileged", method, path).status_code == status


def test_the_health_port_has_the_same_rules(secured):
    url = f"http://127.0.0.1:{secured.ok(None, 'GET', '/status')['health_port']}"

    def get(role, path, **headers):
        return secured.http.get(url + path, headers=secured.headers(role) | headers)

    assert "system_health" not in get(None, "/health?detailed=true").json()
    assert "system_health" in get("monitor", "/health?detailed=true").json()
    assert [get(role, "/metrics").status_code for role in (None, "consumer")] == [401, 403]
    assert "\nsprawl_client_authentication_enabled 1\n" in get("monitor", "/metrics").text
    upgrade = {"Connection": "upgrade", "Upgrade": "websocket"}
    assert get("consumer", "/v1/topics/secret.pay/messages", **upgrade).status_code == 404


def test_whoami_shows_the_callers_rights(secured):
    caller = secured.ok("owner", "GET", "/v1/whoami")
    assert (caller["authentication"], caller["name"], caller["admin"]) == (True, "owner", False)
    assert (caller["read"], caller["subscriptions"]) == (["orders.*"], ["team-*"])


def test_an_admin_may_use_host_only_routes_through_a_proxy(secured):
    secured.publish("doomed")
    headers = {"X-Forwarded-For": "192.0.2.1", "Host": "broker.example"}
    assert secured.call("admin", "DELETE", "/v1/topics/doomed", headers=headers).status_code == 204


def test_the_audit_log_names_the_caller_of_a_forwarded_request(secured):
    lines = [line for node in secured.nodes for line in node.log.read_text().splitlines()]
    (created,) = [
        line
        for line in lines
        if "put_subscription" in line and "/team-a" in line and "orders.eu" in line
    ]
    assert "owner" in created
    assert "127.0.0.1" in created
