"""A reader can change only the subscriptions that it created or was granted by name."""

import re

import httpx
import pytest

from sprawl.delivery.groups.names import group_subscription_name
from sprawl.security.principal import Principal
from tests.cluster.access.conftest import Secured
from tests.support.nodes.sharded import leader_first
from tests.support.polling import until

SUB = "/v1/subscriptions/"


def changes(name):
    return (
        ("POST", f"{SUB}{name}:pause", {}),
        ("POST", f"{SUB}{name}:resume", {}),
        ("POST", f"{SUB}{name}:seek", {"from": "latest"}),
        ("POST", "/subscribe", {"id": name, "topic": "orders.added"}),
        # Together, these two delete a permanent subscription.
        ("PUT", f"{SUB}{name}?replace=true", {"topics": ["orders.eu"], "idle_expiry_s": 600}),
        ("POST", "/unsubscribe", {"id": name}),
    )


@pytest.mark.parametrize(("creator", "manager"), [("admin", "owner"), ("app", "app")])
def test_another_reader_may_neither_consume_nor_change_a_subscription(secured, creator, manager):
    name = f"team-of-{creator}" if manager == "owner" else f"jobs-of-{creator}"
    assert secured.subscribe(creator, name, "orders.eu").status_code == 201
    for node in secured.nodes:
        for method, path, body in changes(name):
            assert secured.call("consumer", method, path, node, json=body).status_code == 403, path
    for denied in (
        secured.subscribe("consumer", name, "orders.eu"),
        secured.call("consumer", "POST", f"{SUB}{name}:pull", json={"wait_s": 0}),
    ):
        assert denied.status_code == 403 and f"--subscription {name}" in denied.text
    assert secured.ok(manager, "POST", f"{SUB}{name}:pull", json={"wait_s": 30})["messages"]
    for method, path, body in changes(name):
        secured.ok(manager, method, path, json=body)


@pytest.mark.parametrize(("role", "topic"), [("consumer", "orders.eu"), ("outsider", "other.a")])
def test_granted_and_internal_names_cannot_be_taken(secured, role, topic):
    shared = group_subscription_name("team-new")
    for path, body in (
        *((SUB + name, {"topics": [topic]}) for name in ("team-new", shared)),
        *(("/subscribe", {"topic": topic, "id": name}) for name in ("team-new", shared)),
        ("/subscribe", {"topic": topic, "id": "~redrive." + "0" * 19}),
        ("/subscribe", {"topic": topic, "group_id": "team-new"}),
        ("/consumer-groups/team-new", {"topic": topic}),
        (f"/offsets/{topic}/team-new", {"offset": 0}),
    ):
        method = "POST" if path == "/subscribe" else "PUT"
        assert secured.call(role, method, path, json=body).status_code == 403, (path, body)
    assert secured.subscribe("owner", "team-new", "orders.eu").status_code == 201
    secured.ok("owner", "DELETE", SUB + "team-new")


def test_only_an_admin_changes_a_retention_hold(secured):
    assert secured.subscribe("owner", "team-held", "orders.eu").is_success
    assert secured.subscribe("admin", "team-held", "orders.eu", hold_retention=True).is_success
    for method, path, body in changes("team-held"):
        assert secured.call("owner", method, path, json=body).status_code == 403, path


def test_legacy_subscriptions_are_shared_only_within_a_group(secured):
    mine = {"id": secured.ok("app", "POST", "/subscribe", json={"topic": "orders.eu"})["id"]}
    assert secured.call("consumer", "POST", "/unsubscribe", json=mine).status_code == 403
    secured.ok("app", "POST", "/unsubscribe", json=mine)
    secured.add(Principal("member", read=("orders.*",), subscriptions=("*",)))
    for role in ("app", "member"):
        secured.ok(role, "POST", "/subscribe", json={"topic": f"orders.{role}", "group_id": "both"})
    joining = {"topic": "orders.app", "group_id": "both"}
    denied = secured.call("consumer", "POST", "/subscribe", json=joining)
    assert denied.status_code == 403
    shared = re.search(r"needs the grant --subscription (group-\w+)", denied.text)[1]
    secured.add(Principal("named", read=("orders.*",), subscriptions=("both", shared)))
    secured.ok("named", "POST", "/subscribe", json=joining)


@pytest.mark.long
@pytest.mark.parametrize("names", ["a", "abc"])
def test_the_creator_survives_a_replacement_and_a_crash(nodes, tmp_path, names):
    with httpx.Client(timeout=60) as http:
        own = Secured(tmp_path / "auth", http)
        settings = {"SPRAWL_AUTH_FILE": str(own.path), "SPRAWL_CLUSTER_SECRET": "s" * 32}
        for name in names:
            own.nodes.append(nodes.start(name, *own.nodes, **settings))
        until(own.is_replicated)
        if len(names) > 1:
            own.nodes = leader_first(own.nodes, "jobs", own.headers("admin"))
        assert own.subscribe("consumer", "jobs", "orders.eu").status_code == 201
        assert own.subscribe("admin", "jobs", "orders.*").status_code == 200
        own.nodes[0].kill()
        own.nodes[0].start()
        until(lambda: own.call("consumer", "POST", f"{SUB}jobs:pause").is_success)
        assert own.call("app", "POST", f"{SUB}jobs:resume").status_code == 403
