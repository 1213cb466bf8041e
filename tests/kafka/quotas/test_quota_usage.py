"""The data that a quota counts, the reports of its usage, and simultaneous changes at its limit."""

import json
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
from websockets.sync.client import connect

from sprawl.cli.ctl.app import main
from tests.support.kafka.deployment import eventually, unique
from tests.support.kafka.teams import Team


def create_publisher(sprawl, **quotas):
    team = Team(sprawl, **quotas)
    sprawl.call("PATCH", f"/v1/users/{team.name}", json={"manage": []}).raise_for_status()
    return team


def at_once(sprawl, request, count):
    """Call ``request(number, node)`` on all nodes, and return the sorted statuses."""
    nodes = [sprawl.nodes[number % len(sprawl.nodes)] for number in range(count)]
    with ThreadPoolExecutor(count) as pool:
        return sorted(pool.map(request, range(count), nodes))


def test_a_quota_without_manage_counts_the_published_topics(sprawl, capsys):
    def ctl(token, *words):
        assert main([*words, "-n", sprawl.nodes[0].url, "--token", token]) == 0
        return capsys.readouterr().out

    def publish(topic):
        return team.status("POST", f"/v1/topics/@.{topic}/messages", content="x" * 600)

    team = create_publisher(sprawl, partitions=2, stored_bytes=1_024)
    assert [publish("a"), publish("b")] == [201, 201]
    eventually(lambda: publish("a") == 507)
    assert publish("c") == 429
    eventually(lambda: team.whoami(sprawl.nodes[0])["usage"]["partitions"] == 2)
    (row,) = (one for one in ctl(sprawl.token, "token", "list").splitlines() if team.name in one)
    for text in (row, ctl(sprawl.token, "token", "show", team.name), ctl(team.token, "whoami")):
        assert "2 of 2 partitions" in text
    shown = json.loads(ctl(sprawl.token, "token", "show", team.name, "-o", "json"))
    assert shown["usage"]["partitions"] == 2


def test_a_quota_that_cannot_be_measured_is_rejected_or_reported(sprawl):
    def problems():
        found = sprawl.call("GET", "/health?detailed=true").json()["problems"]
        return [one["detail"] for one in found if one["code"] == "quota_unmeasurable"]

    body = {"name": unique("all"), "publish": [">"], "quotas": {"stored_bytes": 1}}
    rejected = sprawl.call("POST", "/v1/users", json=body)
    assert rejected.status_code == 400 and "wildcard" in rejected.text
    team = create_publisher(sprawl, stored_bytes=1)
    path = f"/v1/users/{team.name}"
    # A change of rights is never rejected, even if it repeats the quota.
    change = {"publish": [">"], "quotas": {"stored_bytes": 1}}
    sprawl.call("PATCH", path, json=change).raise_for_status()
    eventually(lambda: team.name in str(problems()))
    sprawl.call("DELETE", path).raise_for_status()
    eventually(lambda: not problems())


def test_simultaneous_publishes_create_no_more_partitions_than_the_quota(sprawl):
    def publish(number, node):
        return team.status("POST", f"/v1/topics/@.t{number}/messages", node, content="x")

    team = Team(sprawl, partitions=3)
    assert at_once(sprawl, publish, 16) == [201] * 3 + [429] * 13


@pytest.mark.parametrize("path", ["chunked", "ndjson", "websocket", "schedule", "dead-letter"])
def test_no_kind_of_publish_creates_more_partitions_than_the_quota(sprawl, path):
    def publish(number, node):
        topic = f"{team.name}.t{number}"
        url = f"{node.url}/v1/topics/{topic}/messages"
        if path == "websocket":
            with connect(f"ws{url[4:]}", additional_headers=team.headers) as socket:
                barrier.wait()
                socket.send(json.dumps({"publish": {"payload": "x"}}))
                socket.recv(60)
            return 0
        barrier.wait()
        if path == "schedule":
            body = {"topic": topic, "every_s": 2, "payload": "x"}
            team.call("PUT", f"/v1/schedules/@-{number}", node, json=body).raise_for_status()
        elif path == "dead-letter":
            body = {"ack_ids": [ack_ids[number]]}
            team.call("POST", f"/v1/subscriptions/@-{number}:term", node, json=body)
        else:
            media_type = "application/x-ndjson" if path == "ndjson" else "text/plain"
            headers = team.headers | {"Content-Type": media_type}
            sprawl.http.post(url, headers=headers, content=iter([b'{"payload": "x"}\n']))
        return 0

    team, count, ack_ids = Team(sprawl, partitions=4), 12, []
    barrier, source = Barrier(count), f"{team.name}.source"
    team.call("POST", f"/v1/topics/{source}/messages", content="x").raise_for_status()
    if path == "dead-letter":
        for number in range(count):
            queue, topic = f"/v1/subscriptions/@-{number}", f"{team.name}.t{number}"
            body = {"topics": [source], "from": "earliest", "dead_letter": topic, "lease_s": 600}
            team.call("PUT", queue, json=body).raise_for_status()
            pulled = team.call("POST", f"{queue}:pull", json={"wait_s": 20}).json()
            ack_ids.append(pulled["messages"][0]["ack_id"])

    at_once(sprawl, publish, count)
    for node in sprawl.nodes:
        eventually(lambda node=node: team.whoami(node)["usage"]["partitions"] >= 4)
    paths = [f"/v1/topics/@.t{number}" for number in range(count)]
    assert [team.status("GET", one) for one in paths].count(200) == 3


def test_simultaneous_undeletes_restore_no_more_partitions_than_the_quota(sprawl):
    def undelete(number, node):
        return team.status("POST", f"/v1/topics/@.t{number}:undelete", node)

    team = Team(sprawl, partitions=4)
    for number in range(8):
        team.call("PUT", f"/v1/topics/@.t{number}", json={"partitions": 2}).raise_for_status()
        team.call("DELETE", f"/v1/topics/@.t{number}").raise_for_status()
    assert at_once(sprawl, undelete, 8) == [200] * 2 + [429] * 6
