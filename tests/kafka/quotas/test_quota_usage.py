"""The data that a quota counts, the reports of its usage, and simultaneous changes at its limit."""

import json
from concurrent.futures import ThreadPoolExecutor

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


def test_simultaneous_undeletes_restore_no_more_partitions_than_the_quota(sprawl):
    def undelete(number, node):
        return team.status("POST", f"/v1/topics/@.t{number}:undelete", node)

    team = Team(sprawl, partitions=4)
    for number in range(8):
        team.call("PUT", f"/v1/topics/@.t{number}", json={"partitions": 2}).raise_for_status()
        team.call("DELETE", f"/v1/topics/@.t{number}").raise_for_status()
    assert at_once(sprawl, undelete, 8) == [200] * 2 + [429] * 6
