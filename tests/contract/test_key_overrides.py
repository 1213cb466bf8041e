"""Pausing one key and giving it its own limits, through HTTP, the clients and ``sprawlctl``."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from sprawl.client.key_overrides import KeyOverride
from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest, NotFound
from sprawl.limits import KEY_OVERRIDES_MAX, OVERRIDDEN_KEY_BYTES_MAX
from tests.support.api.queues import Queue, keys_of
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until


@pytest.fixture
def subscriptions(node):
    with Client(node.url) as client:
        yield client.subscriptions()


@pytest.mark.parametrize(
    ("body", "location", "hint"),
    [
        ({"paused": True}, "/key", "exactly one of key and key_base64"),
        ({"key": "a", "key_base64": "YQ==", "paused": True}, "/key", "exactly one"),
        ({"key": "", "paused": True}, "/key", "1 to 512 bytes, got 0"),
        ({"key": "é" * OVERRIDDEN_KEY_BYTES_MAX, "paused": True}, "/key", "got 1024"),
        ({"key_base64": "?", "paused": True}, "/key_base64", "not base64"),
        ({"key": "a"}, "/paused", "at least one of"),
        ({"key": "a", "paused": None}, "/paused", "true or false"),
        ({"key": "a", "max_in_flight": 2_001}, "/max_in_flight", "between 0 and 2000"),
        ({"key": "a", "max_rate": -1}, "/max_rate", "between 0 and"),
        ({"key": "a", "max_rate": 1e-9}, "/max_rate", "at least 0.00001"),
        ({"key": "a", "pause": True}, "/pause", "pause"),
    ],
)
def test_an_invalid_override_is_rejected(http, body, location, hint):
    path = "/v1/subscriptions/keys-invalid"
    http.put(path, json={"topics": ["keys-invalid"], "order": "none"}).raise_for_status()
    response = http.patch(f"{path}/keys", json=body)
    assert (response.status_code, response.json()["location"]) == (400, location)
    assert hint in response.json()["detail"]
    assert http.get(f"{path}/keys").json() == {"keys": [], "next_page_token": None}


def test_settings_that_would_defeat_an_override_are_rejected(http):
    path = "/v1/subscriptions/keys-conflict"

    def detail(response, status):
        assert response.status_code == status
        return response.json()["detail"]

    http.put(path, json={"topics": ["keys-conflict"], "on_full": "drop_oldest"})
    pause, limit = {"key": "a", "paused": True}, {"key": "a", "max_in_flight": 2}
    assert "set on_full to block" in detail(http.patch(f"{path}/keys", json=pause), 409)
    http.patch(path, json={"on_full": "block"}).raise_for_status()
    assert "set order to none" in detail(http.patch(f"{path}/keys", json=limit), 409)
    http.patch(f"{path}/keys", json=pause).raise_for_status()
    assert "reset the keys" in detail(http.patch(path, json={"on_full": "drop_oldest"}), 400)


@pytest.mark.parametrize(
    ("options", "order"),
    [
        ({"max_in_flight_per_key": 2}, "none"),
        ({"max_rate_per_key": 2}, "key"),
        ({"max_rate_per_key": 2, "order": "none"}, "none"),
        ({"max_rate_per_key": 2, "fair": True}, "key"),
    ],
)
def test_a_limit_per_key_is_enough_by_itself(subscriptions, options, order):
    name = f"keys-implied-{'-'.join(options)}"
    for _ in range(2):
        config = subscriptions.put(name, topics=[name], **options).config
        assert (config.fair, config.order) == (True, order)


def test_an_edit_ends_key_order_only_if_it_says_so(http):
    path, topics = "/v1/subscriptions/keys-edited", {"topics": ["keys-edited"]}
    http.put(path, json=topics)
    rate, limit = {"max_rate_per_key": 2}, {"max_in_flight_per_key": 2}
    for method, target, base in (
        ("PATCH", path, {}),
        ("PATCH", path, {"order": None}),
        ("PUT", f"{path}?replace=true", topics),
    ):
        config = http.request(method, target, json=base | rate).json()["config"]
        assert (config["fair"], config["order"]) == (True, "key")
        rejected = http.request(method, target, json=base | limit)
        assert (rejected.status_code, "set order to none" in rejected.text) == (400, True)
    assert http.get(path).json()["config"] == config
    assert http.patch(path, json=limit | {"order": "none"}).json()["config"]["order"] == "none"
    assert http.put(f"{path}?replace=true", json=topics | limit).json()["config"]["order"] == "none"


def test_a_rate_runs_one_job_of_a_key_at_a_time(node):
    queue = Queue(node, "keys-rate", max_rate_per_key=1_000)
    queue.publish("job", keys="aab")
    assert [one["key"] for one in queue.take(2)] == ["a", "b"]
    assert queue.pull(wait_s=0.1) == []


def test_declaring_a_rate_again_keeps_the_stored_order(subscriptions):
    name, options = "keys-declared", {"topics": ["keys-declared"], "max_rate_per_key": 2}
    subscriptions.put(name, order="none", **options)
    assert subscriptions.put(name, **options).config.order == "none"


def test_overrides_are_merged_listed_and_deleted_with_their_subscription(subscriptions, http):
    name, keys = "keys-listed", [b"../a?b=%2F", "é".encode(), b"\xff\x00"]
    subscriptions.put(name, topics=[name], fair=True, order="none")
    for key in reversed(keys):
        subscriptions.set_key(name, key, max_in_flight=3, max_rate=0.5)
    changed = subscriptions.set_key(name, "é", paused=True, max_rate=None)
    assert changed == KeyOverride(keys[1], 3, None, paused=True)
    assert [one.key for one in subscriptions.list_keys(name)] == keys
    first = http.get(f"/v1/subscriptions/{name}/keys?limit=2").json()
    rest = http.get(f"/v1/subscriptions/{name}/keys?page_token={first['next_page_token']}").json()
    assert [one["key_base64"] for one in rest["keys"]] == ["/wA="]
    assert http.get(f"/v1/subscriptions/{name}/keys?page_token=x").status_code == 400
    assert subscriptions.reset_key(name, "é") == KeyOverride(keys[1], None, None, paused=False)
    assert subscriptions.get(name).key_overrides == 2
    subscriptions.delete(name)
    with pytest.raises(NotFound):
        subscriptions.set_key(name, "é", paused=True)
    assert subscriptions.put(name, topics=[name]).key_overrides == 0


def test_a_change_disturbs_neither_leases_nor_waiting_pulls(node, subscriptions, http):
    queue = Queue(node, "keys-live", max_in_flight_per_key=1)
    queue.publish("job", keys="aaaa")
    leased = queue.take(1)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(queue.pull, max=10, wait_s=30)
        until(lambda: queue.stat("consumers"))
        subscriptions.set_key(queue.name, "a", max_in_flight=3)
        leased += waiting.result()
    assert len(leased) == 3
    subscriptions.set_key(queue.name, "a", paused=True)
    queue.respond("ack", leased)
    assert queue.pull() == []
    (paused,) = http.get(f"{queue.path}/messages").json()["messages"]
    assert http.get(f"{queue.path}/messages/{paused['id']}").json()["reason"] == "its key is paused"


def test_a_key_of_a_default_subscription_can_be_paused(node, subscriptions):
    queue = Queue(node, "keys-default")
    queue.publish("job", keys="aab")
    leased = queue.pull(max=1)
    subscriptions.set_key(queue.name, "a", paused=True)
    queue.respond("ack", leased)
    assert keys_of(queue.pull(max=10)) == ["b"]
    # The application's own settings still match.
    Queue(node, queue.name)
    subscriptions.reset_key(queue.name, "a")
    assert keys_of(queue.pull(max=10)) == ["a"]


def test_due_omits_the_jobs_that_a_limit_withholds(node, subscriptions, http):
    def gauge(name):
        prefix = f'sprawl_subscription_{name}_messages{{subscription="keys-due"}} '
        lines = http.get("/metrics", headers={"Accept": "text/plain"}).text.splitlines()
        return [line.removeprefix(prefix) for line in lines if line.startswith(prefix)]

    queue = Queue(node, "keys-due", max_in_flight_per_key=1)
    queue.publish("job", keys="a" * 200 + "bb")
    until(lambda: gauge("due") + gauge("withheld") == ["2", "200"], "the gauges need no pull")
    assert (queue.stat("backlog"), queue.stat("due")) == (202, 2)
    subscriptions.set_key(queue.name, "a", max_in_flight=10)
    subscriptions.set_key(queue.name, "b", paused=True)
    assert queue.stat("due") == 10
    assert Counter(keys_of(queue.pull(max=100))) == {"a": 10}
    assert queue.stat("due") == 10


@pytest.mark.medium
def test_sprawlctl_sets_lists_and_resets_keys(node):
    def run(command, *words):
        result = ctl(node, "subscription", "key", command, "keys-cli", *words, "-o", "json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    Queue(node, "keys-cli", max_in_flight_per_key=1)
    run("set", "acme", "--max-in-flight", "0", "--max-rate", "2.5")
    expected = {"key": "acme", "max_in_flight": 0, "max_rate": None, "paused": True}
    assert run("set", "acme", "--paused", "--max-rate", "default") == expected
    assert run("ls") == [expected]
    rejected = ctl(node, "subscription", "key", "set", "keys-cli", "acme", "--max-rate", "fast")
    assert "'fast' is neither a number nor default" in rejected.stderr
    assert run("reset", "acme")["paused"] is False
    assert run("ls") == []


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_most_overrides_survive_a_crash(start):
    node = start()
    queue = Queue(node, "many", max_in_flight_per_key=1)
    keys = [f"tenant-{number:05}" for number in range(KEY_OVERRIDES_MAX)]
    with Client(node.url) as client, ThreadPoolExecutor(32) as pool:
        subscriptions = client.subscriptions()
        list(pool.map(lambda key: subscriptions.set_key("many", key, paused=True), keys))
        with pytest.raises(InvalidRequest, match="already has 10,000 key overrides"):
            subscriptions.set_key("many", "another", paused=True)
        subscriptions.set_key("many", keys[0], paused=False, max_in_flight=2)
        node.kill()
        node.start()
        assert [one.key.decode() for one in subscriptions.list_keys("many")] == keys
        queue.publish("job", keys=[keys[0], keys[-1], "another"] * 3)
        assert Counter(keys_of(queue.pull(max=100))) == {keys[0]: 2, "another": 1}
        subscriptions.delete("many")
