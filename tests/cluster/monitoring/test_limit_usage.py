"""A limit shows in metrics and in ``doctor`` before it is reached, and then rejects only its user."""

import json

import httpx
import pytest

from sprawl.cli.ctl.app import main
from sprawl.limits import READ_TOPICS_MAX, TTL_HISTORY_MAX
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.cluster.monitoring.conftest import call, values
from tests.support.api.calls import ask, retry_unavailable, store
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

SCHEDULE = {"every_s": 3_600, "payload": "x"}


def start_node(nodes, **settings):
    node = nodes.make("n0", **settings)
    node.program = "small-tables"
    node.start()
    return node


def put(node, path, body, **more):
    url = f"{node.url}/v1/{path}"
    return retry_unavailable(lambda: httpx.put(url, json=body, timeout=60, **more))


def ratio(node, limit):
    (value,) = values([node], "limit_usage_ratio", limit=limit)
    return value


def warnings(node, **more):
    problems = ask(node, "/health", **more)["problems"]
    return [one["detail"] for one in problems if one["code"] == "limit_nearly_reached"]


@pytest.mark.medium
def test_doctor_names_each_limit_with_its_user_and_other_topics_are_not_rejected(nodes, capsys):
    node = start_node(nodes)

    def create(name, topic):
        subscription = put(node, f"subscriptions/{name}", {"topics": [topic]})
        schedule = put(node, f"schedules/{name}", {"topic": topic, **SCHEDULE})
        return subscription.status_code, schedule.status_code

    assert {create(f"s{number}", "clicks") for number in range(15)} == {(201, 201)}
    assert ratio(node, "subscriptions_max") == ratio(node, "schedules_max") == 0.75
    assert main(["doctor", "-n", node.url]) == 0
    assert create("s15", "clicks") == (201, 201)
    until(lambda: len(warnings(node)) == 2)
    assert main(["doctor", "-n", node.url]) == 1
    output = capsys.readouterr().out
    for limit in ("subscriptions_max", "schedules_max"):
        assert (
            f"WARNING limit_nearly_reached on n0: {limit} is 80% used (16 of 20); "
            "the largest user is topic clicks, with 16"
        ) in output
    assert "sprawlctl subscription ls" in output

    assert {create(f"s{number}", "clicks") for number in range(16, 20)} == {(201, 201)}
    assert create("s20", "clicks") == (429, 429)
    # Rejected requests must not use up the reserve.
    for _ in range(30):
        assert httpx.post(f"{node.url}/subscribe", json={"topics": ["clicks"]}).status_code == 429
    call(node, "POST", "/subscribe", json={"topics": ["orders"]})
    assert put(node, "schedules/billing", {"topic": "orders", **SCHEDULE}).status_code == 201
    for number in range(6):
        call(node, "DELETE", f"/v1/subscriptions/s{number}")
        call(node, "DELETE", f"/v1/schedules/s{number}")
    until(lambda: not warnings(node))


@pytest.mark.medium
def test_only_an_admin_sees_which_credential_uses_a_limit(nodes, tmp_path):
    def headers_of(name, **rights):
        token = create_token(tmp_path / "auth.conf", Principal(name=name, **rights))
        return {"Authorization": f"Bearer {token}"}

    admin, monitor = headers_of("admin", admin=True), headers_of("watch", monitor=True)
    greedy, modest = (headers_of(name, read=(">",), publish=(">",)) for name in ("app", "other"))
    node = start_node(nodes, SPRAWL_AUTH_FILE=str(tmp_path / "auth.conf"))

    def create(name, headers):
        return put(node, f"subscriptions/{name}", {"topics": [name]}, headers=headers).status_code

    assert [create(f"s{number}", greedy) for number in range(21)] == [201] * 20 + [429]
    assert create("billing", modest) == 201
    for number in range(8):
        put(node, f"schedules/s{number}", {"topic": "t", **SCHEDULE}, headers=greedy)
    expected = [
        "subscriptions_max is 105% used (21 of 20); the largest user is credential app, with 20",
        "schedules_per_credential_max is 80% used (8 of 10); the largest user is credential app",
    ]
    until(lambda: warnings(node, headers=admin) == expected)
    assert [one.partition("; ")[2] for one in warnings(node, headers=monitor)] == [
        "an admin credential sees the largest user"
    ] * 2


@pytest.mark.medium
def test_an_open_pattern_read_counts_its_live_topics(nodes):
    node, count = start_node(nodes), READ_TOPICS_MAX * 7 // 8
    accept = {"Accept": "text/event-stream"}
    with (
        httpx.Client(base_url=f"{node.url}/v1/topics", timeout=60) as http,
        http.stream("GET", "/t.*/messages", headers=accept),
    ):
        for number in range(count):
            http.put(f"/t.{number}", json={"partitions": 2}).raise_for_status()
        until(lambda: ratio(node, "read_topics_max") == 0.875)
        assert ratio(node, "read_partitions_max") == pytest.approx(0.875 / 4, abs=1e-3)
        until(lambda: any(one.endswith("is pattern t.*") for one in warnings(node)))
        for number in range(READ_TOPICS_MAX // 8):
            http.delete(f"/t.{number}").raise_for_status()
        assert ratio(node, "read_topics_max") == 0.75


@pytest.mark.medium
def test_ttl_changes_and_connections_have_a_usage(nodes):
    node = start_node(nodes, SPRAWL_CONNECTIONS_PER_ADDRESS_MAX="100")
    store(node, "t", "x")
    for ttl_s in range(1_000, 1_007):
        call(node, "PUT", "/v1/topics/t", json={"ttl_s": ttl_s})
    assert ratio(node, "ttl_history_max") == round(8 / TTL_HISTORY_MAX, 4)
    until(lambda: ratio(node, "connections_per_address_max") == 0.01)


@pytest.mark.long
@pytest.mark.no_failover
def test_doctor_reports_a_limit_of_any_of_four_nodes(nodes, capsys):
    cluster = start_sharded(nodes, 4, "small-tables")
    for number in range(40):
        created = put(cluster[0], f"schedules/s{number}", {"topic": "clicks", **SCHEDULE})
        assert created.status_code == 201
    for number in range(40, 200):
        if full := [node for node in cluster if ratio(node, "schedules_max") >= 0.8]:
            break
        put(cluster[0], f"schedules/s{number}", {"topic": "clicks", **SCHEDULE})

    def reported_nodes(node):
        main(["doctor", "-n", node.url, "-o", "json"])
        rows = json.loads(capsys.readouterr().out)
        return {row["node"] for row in rows if "user is topic clicks" in row["detail"]}

    assert 0 < len(full) < len(cluster)
    for node in cluster:
        until(lambda node=node: reported_nodes(node) == {one.name for one in full})
