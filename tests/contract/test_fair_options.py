"""Validation, editing and persistence of ``fair`` and the limits per key."""

import json

import httpx
import pytest

from sprawl.client.sync import Client
from sprawl.delivery.state.config import read_config
from sprawl.errors import InvalidRequest
from sprawl.limits import SUBSCRIPTION_IN_FLIGHT_MAX
from tests.support.api.queues import Queue
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

_LIMITED = {"fair": True, "order": "none", "max_in_flight_per_key": 3}
_DEFAULTS = {"fair": False, "max_in_flight_per_key": 0, "max_rate_per_key": 0}
_LIMIT = "/max_in_flight_per_key"
_RATE = "/max_rate_per_key"


@pytest.mark.parametrize(
    ("changes", "location", "hint"),
    [
        ({"fair": "yes"}, "/fair", "true or false"),
        ({"fair": None}, "/fair", "true or false"),
        ({"on_full": "drop_oldest"}, "/fair", "set on_full to block or disconnect"),
        ({"max_in_flight_per_key": -1}, _LIMIT, "between 0 and 2000"),
        ({"max_in_flight_per_key": SUBSCRIPTION_IN_FLIGHT_MAX + 1}, _LIMIT, "between 0 and 2000"),
        ({"max_in_flight_per_key": 1.5}, _LIMIT, "integer"),
        ({"fair": False}, _LIMIT, "set fair to true, or"),
        ({"order": "key"}, _LIMIT, "set order to none, or"),
        ({"fair": False, "order": "key"}, _LIMIT, "set fair to true and order to none, or"),
        ({"max_rate_per_key": -1}, _RATE, "between 0 and"),
        ({"max_rate_per_key": 1e-9}, _RATE, "at least 0.00001"),
        (_DEFAULTS | {"max_rate_per_key": 2}, _RATE, "set fair to true, or"),
    ],
)
def test_invalid_options_are_rejected_and_change_nothing(http, changes, location, hint):
    path, body = "/v1/subscriptions/fair-invalid", {"topics": ["fair-invalid"], **_LIMITED}
    before = http.put(path, json=body).json()["config"]
    for target in (f"{path}?replace=true", f"{path}-new"):
        problem = http.put(target, json=body | changes).json()
        assert (problem["code"], problem["location"]) == ("invalid_member", location)
        assert hint in problem["detail"]
    assert http.get(path).json()["config"] == before
    assert http.get(f"{path}-new").status_code == 404


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("fair-ordered", {"fair": True, "order": "key"}),
        ("fair-disconnect", {"fair": True, "on_full": "disconnect"}),
        ("fair-rate", {"fair": True, "order": "key", "max_rate_per_key": 0.5}),
        ("fair-highest", _LIMITED | {"max_in_flight_per_key": SUBSCRIPTION_IN_FLIGHT_MAX}),
    ],
)
def test_options_are_described_and_listed(http, name, options):
    path, body = f"/v1/subscriptions/{name}", {"topics": [name], **options}
    assert [http.put(path, json=body).status_code for _ in range(2)] == [201, 200]
    assert http.get(path).json()["config"].items() >= options.items()
    (listed,) = http.get(f"/v1/subscriptions?prefix={name}").json()["subscriptions"]
    assert listed.items() >= options.items()
    conflict = http.put(path, json=body | _DEFAULTS)
    assert (conflict.status_code, "other fair" in conflict.json()["detail"]) == (409, True)


def test_defaults_are_stored_with_only_the_fields_of_version_0_2_0():
    assert set(read_config("jobs", {"topics": ["jobs"], **_DEFAULTS}).document()) == {
        *("topics", "from", "ack", "lease_s", "max_in_flight", "retry", "max_attempts"),
        *("dead_letter", "order", "idle_expiry_s", "filter", "on_full", "hold_retention"),
    }


def test_client_edits_keep_the_options_that_they_omit(node):
    with Client(node.url) as client:
        subscriptions, name = client.subscriptions(), "fair-client"

        def edit(**changes):
            config = subscriptions.edit(name, **changes).config
            return config.fair, config.max_in_flight_per_key

        subscriptions.put(name, topics=[name], **_LIMITED)
        assert edit(max_attempts=2) == (True, 3)
        with pytest.raises(InvalidRequest, match="set max_in_flight_per_key to 0"):
            edit(fair=False)
        assert edit(max_in_flight_per_key=0) == (True, 0)
        assert edit(fair=False) == (False, 0)


@pytest.mark.medium
def test_sprawlctl_sets_keeps_and_clears_the_options(node):
    def run(command, *options):
        result = ctl(node, "subscription", command, "fair-cli", *options, "-o", "json")
        assert result.returncode == 0, result.stderr
        config = json.loads(result.stdout)["config"]
        return config["fair"], config["max_in_flight_per_key"]

    limit = "--max-in-flight-per-key"
    assert run("create", "fair-cli", "--fair", "--order", "none", limit, "3") == (True, 3)
    assert run("edit", "--max-attempts", "2") == (True, 3)
    rejected = ctl(node, "subscription", "edit", "fair-cli", "--no-fair")
    assert rejected.returncode and "set max_in_flight_per_key to 0" in rejected.stderr
    assert run("edit", "--no-fair", limit, "0") == (False, 0)


@pytest.mark.medium
def test_a_throttled_message_is_explained_and_an_edit_releases_it(node, http):
    queue = Queue(node, "fair-throttled", fair=True, order="none")
    result = ctl(node, "subscription", "edit", queue.name, "--max-rate-per-key", "0.001")
    assert result.returncode == 0, result.stderr
    queue.publish("job", keys="aab")
    assert [one["key"] for one in queue.take(2)] == ["a", "b"]
    assert queue.pull(wait_s=0.1) == []
    (waiting,) = http.get(f"{queue.path}/messages?state=waiting").json()["messages"]
    found = http.get(f"{queue.path}/messages/{waiting['id']}").json()
    assert (found["reason"], found["attempts"]) == ("its key is at max_rate_per_key", 0)
    assert found["until"]
    with Client(node.url) as client:
        assert client.subscriptions().edit(queue.name, lease_s=9).config.max_rate_per_key == 0.001
        client.subscriptions().edit(queue.name, max_rate_per_key=0)
    assert [one["id"] for one in queue.take(1)] == [waiting["id"]]


@pytest.mark.medium
@pytest.mark.parametrize("restarts", [False, True])
def test_a_limit_shows_in_the_counts_of_a_stored_backlog_without_a_pull(start, restarts):
    node = start()
    queue = Queue(node, "truncated", fair=True)
    for number in range(5):
        queue.publish(str(number), keys="ab")
    queue.respond("ack", queue.take(2))
    queue.edit(max_attempts=3)
    path = f"{node.url}/v1/topics/{queue.name}"
    httpx.put(f"{path}?mode=update", json={"retention": {"count": 4}}).raise_for_status()
    until(lambda: httpx.get(path).json()["messages"] == 4)
    if restarts:
        assert node.stop() == 0
        node.start()
    stats = httpx.get(node.url + queue.path).json()
    assert (stats["lost"], stats["backlog"], stats["held"]) == (4, 4, 2)
    assert "backlog" not in stats["estimated"]


@pytest.mark.medium
def test_options_survive_a_pause_a_seek_and_a_crash(start):
    node = start()
    limited, cleared = (Queue(node, name, **_LIMITED) for name in ("limited", "cleared"))
    limited.call("pause")
    limited.call("seek", **{"from": "latest"})
    cleared.edit(**_DEFAULTS)
    node.kill()
    node.start()
    assert limited.stat("config").items() >= _LIMITED.items()
    assert not cleared.stat("config").keys() & _DEFAULTS.keys()
