"""The same scenarios for the Python client, and for the JavaScript client in Node.js and Chromium."""

import time
import uuid

import pytest

from sprawl.client.sync import Client
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.testing import Cluster, Node
from tests.clients.drivers import (
    BROWSER,
    JAVASCRIPT,
    DriverError,
    browser_driver,
    node_driver,
    python_driver,
)
from tests.support.ports import free_port
from tests.support.programs.child_process import wait_for

_FAIR = {"fair": True, "max_in_flight_per_key": 2}


@pytest.fixture(scope="module")
def security(tmp_path_factory, page_port):
    """Return the settings of a node with authentication, and an admin's token."""
    auth_file = tmp_path_factory.mktemp("auth") / "auth.conf"
    token = create_token(auth_file, Principal(name="admin", admin=True))
    return {"authFile": auth_file, "corsOrigins": f"http://127.0.0.1:{page_port}"}, token


@pytest.fixture(scope="module")
def node(tmp_path_factory, security):
    with Node(tmp_path_factory.mktemp("node"), **security[0]) as running:
        yield running


@pytest.fixture(scope="module")
def admin(node, security):
    with Client(node.url, token=security[1]) as opened:
        yield opened


@pytest.fixture(
    scope="module",
    params=[
        "python",
        pytest.param("node", marks=JAVASCRIPT),
        pytest.param("browser", marks=BROWSER),
    ],
)
def driver(request, tmp_path_factory, page_port):
    if request.param != "python":
        request.getfixturevalue("compiled_client")
    start = {
        "python": python_driver,
        "node": node_driver,
        "browser": lambda: browser_driver(tmp_path_factory.mktemp("browser"), page_port),
    }
    with start[request.param]() as started:
        yield started


@pytest.fixture
def client(driver, node, security):
    # Every scenario starts with a node that is down and a token that is rejected.
    driver.open([f"http://127.0.0.1:{free_port()}", node.url], ["expired", security[1]])
    yield driver
    driver.close()


@pytest.fixture
def name():
    return f"t-{uuid.uuid4().hex}"


def started(client):
    return [event[1:] for event in client.events() if event[0] == "start"]


def wait_until_settled(admin, name):
    subscriptions = admin.subscriptions()
    wait_for(
        lambda: list(subscriptions.list(name)) and not subscriptions.get(name).backlog,
        "an empty backlog",
    )


def test_messages_are_read_as_they_were_published(client, name):
    messages = [
        {"data": "\ufeffhé 😀", "key": "ключ", "headers": {"Tenant": "é"}},
        {"hex": "00ff80"},
        {"json": {"n": [1, None]}},
        {"data": ""},
    ]
    ids = [client.publish(name, message) for message in messages]
    ids += client.publish_batch(name, messages)
    read = client.read(name, "earliest", None)["messages"]
    assert [message.pop("id") for message in read] == ids
    plain = {"key": None, "headers": {}, "content_type": None}
    assert read == 2 * [
        plain | {"key": "ключ", "headers": {"Tenant": "é"}, "hex": "\ufeffhé 😀".encode().hex()},
        plain | {"hex": "00ff80"},
        plain | {"hex": b'{"n":[1,null]}'.hex(), "content_type": "application/json"},
        plain | {"hex": ""},
    ]


def test_an_idempotency_key_stores_a_message_once(client, name):
    first = client.publish(name, {"data": "a", "idempotency_key": "k"})
    assert client.publish(name, {"data": "a", "idempotency_key": "k"}) == first
    with pytest.raises(DriverError, match="idempotency_conflict"):
        client.publish_batch(name, [{"data": "b", "idempotency_key": "k"}, {"data": "c"}])
    assert [m["hex"] for m in client.read(name, "earliest", None)["messages"]] == ["61", "63"]


def test_errors_have_the_code_of_the_node(client, name):
    with pytest.raises(DriverError, match="invalid_topic"):
        client.publish("a b", {"data": "x"})
    with pytest.raises(DriverError, match="topic_not_found"):
        client.read(name, "earliest", None)


def test_a_read_resumes_from_its_cursor(client, admin, name):
    admin.topics().put(name, partitions=3)
    ids = client.publish_batch(name, [{"data": str(n), "key": str(n)} for n in range(1_200)])
    first = client.read(name, "earliest", 7)
    rest = client.read(name, f"cursor:{first['cursor']}", None)["messages"]
    assert len(first["messages"]) == 7
    assert sorted(message["id"] for message in first["messages"] + rest) == sorted(ids)


def test_a_read_reports_messages_that_were_removed(client, admin, name):
    admin.publish_batch(name, ["read", "removed"])
    cursor = client.read(name, "earliest", 1)["cursor"]
    admin.topics().purge(name)
    with pytest.raises(DriverError, match="offset_expired"):
        client.read(name, f"cursor:{cursor}", None)


def test_following_from_latest_returns_only_new_messages(client, admin, name):
    admin.publish(name, "old")
    client.follow(name, "latest")
    admin.publish(name, "new")
    assert wait_for(client.events, "a message") == [["read", "new"]]


def test_a_worker_acks_retries_and_dead_letters(client, admin, name):
    admin.publish_batch(name, ["ok", "fail 1", "fail 9", "term"])
    client.start_worker(name, {"retry": [0.01], "max_attempts": 3, "concurrency": 2})
    wait_until_settled(admin, name)
    attempts = {"fail 1": 2, "fail 9": 3, "ok": 1, "term": 1}
    assert sorted(started(client)) == [[t, n + 1] for t in attempts for n in range(attempts[t])]
    reasons = {m.text: m.headers["dead-letter-reason"] for m in admin.dead_letters(name).list()}
    assert reasons["term"] == "bad input" and reasons["fail 9"].endswith("Error: no disk")


def test_a_delayed_job_waits(client, admin, name):
    client.publish(name, {"data": "later", "delay_s": 600})
    client.publish(name, {"data": "now"})
    client.start_worker(name, {"concurrency": 2})
    assert wait_for(lambda: started(client), "a job") == [["now", 1]]
    assert admin.subscriptions().get(name).delayed == 1


def test_a_job_that_times_out_fails_and_frees_its_capacity(client, admin, name):
    admin.publish_batch(name, ["sleep 600", "ok"])
    client.start_worker(name, {"timeout_s": 0.2, "max_attempts": 1})
    wait_until_settled(admin, name)
    (letter,) = admin.dead_letters(name).list()
    assert letter.text == "sleep 600"
    assert letter.headers["dead-letter-reason"].startswith("TimeoutError: the handler did not")


@pytest.mark.long
def test_a_stopping_worker_extends_the_lease_and_finishes(client, admin, name):
    admin.publish(name, "sleep 7")
    client.start_worker(name, {"lease_s": 3, "concurrency": 2})
    wait_for(lambda: started(client), "a job")
    time.sleep(3.5)
    client.stop_worker()
    assert (started(client), admin.subscriptions().get(name).backlog) == ([["sleep 7", 1]], 0)


def test_the_drain_timeout_releases_jobs_without_using_an_attempt(client, admin, name):
    admin.publish_batch(name, ["sleep 600"] * 3)
    client.start_worker(name, {"drain_timeout_s": 0.05, "concurrency": 2})
    wait_for(lambda: len(started(client)) == 2, "two jobs")
    assert admin.subscriptions().get(name).in_flight == 2
    client.stop_worker()
    with admin.subscription(name) as jobs:
        assert [message.attempt for message in jobs.fetch(10, 0)] == [1, 1, 1]


def test_changed_settings_need_update(client, admin, name):
    admin.subscriptions().put(name, topics=[name], max_attempts=2, lease_s=7, headers={"a": "b"})
    admin.publish(name, "ok", headers={"a": "b"})
    client.start_worker(name, {"max_attempts": 5})
    assert wait_for(client.events, "an error") == [["error", "subscription_conflict"]]
    client.start_worker(name, {"max_attempts": 5, "update": True})
    wait_for(lambda: started(client), "a job")
    config = admin.subscriptions().get(name).config
    assert (config.max_attempts, config.lease_s, config.filter) == (5, 7, {"headers": {"a": "b"}})


@pytest.mark.parametrize(
    ("stored", "wanted"), [({}, _FAIR), (_FAIR, {"fair": False, "max_in_flight_per_key": 0})]
)
def test_a_worker_turns_fair_delivery_on_and_off(client, admin, name, stored, wanted):
    admin.subscriptions().put(name, topics=[name], order="none", **stored)
    client.start_worker(name, wanted)
    assert wait_for(client.events, "an error") == [["error", "subscription_conflict"]]
    # After the update, the same settings no longer conflict.
    for count, options in enumerate((wanted | {"update": True}, wanted), 1):
        client.start_worker(name, options)
        admin.publish(name, "ok")
        wait_for(lambda count=count: len(started(client)) == count, "a job")
        client.stop_worker()
    config = admin.subscriptions().get(name).config
    assert {field: getattr(config, field) for field in wanted} == wanted


def test_a_fair_worker_serves_a_small_tenant_before_a_large_backlog(client, admin, name):
    backlog = [{"data": f"large {number}", "key": "large"} for number in range(100)]
    client.publish_batch(name, [*backlog, {"data": "small", "key": "small"}])
    client.start_worker(name, {"concurrency": 1, "order": "none", **_FAIR})
    wait_until_settled(admin, name)
    texts = [text for text, _ in started(client)]
    assert texts.index("small") <= 2
    assert [text for text in texts if text != "small"] == [one["data"] for one in backlog]


def test_a_request_returns_the_result_or_the_error(client, admin, name):
    with pytest.raises(DriverError, match="timeout: no reply"):
        client.request(name, "early", 0.1)
    client.start_worker(name, {})
    assert client.request(name, "hello", 60) == {"echo": "hello"}
    assert admin.request(name, "from Python", timeout_s=60) == {"echo": "from Python"}
    with pytest.raises(DriverError, match=r"handler_failed: \w*Error: no disk"):
        client.request(name, "fail 1", 60)
    with pytest.raises(DriverError, match="handler_failed: Terminated: bad input"):
        client.request(name, "term", 60)
    wait_until_settled(admin, name)
    assert [letter.text for letter in admin.dead_letters(name).list()] == ["fail 1", "term"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, security):
    folder = tmp_path_factory.mktemp("cluster")
    settings = security[0] | {"clusterSecretFile": folder / "secret"}
    settings["clusterSecretFile"].write_text(uuid.uuid4().hex * 2)
    settings["clusterSecretFile"].chmod(0o600)
    with Cluster(folder, nodes=4, **settings) as running:
        yield running


@pytest.mark.long
def test_nothing_is_lost_or_stored_twice_while_a_node_dies(driver, cluster, security, name):
    count, keys, token = 3_000, 7, security[1]
    cluster.start()
    with Client(cluster.urls[1:], token=token, timeout_s=120, tries_max=100) as admin:
        wait_for(
            lambda: all(len(row["isr"]) >= 3 for row in admin.get("/v1/slots")["slots"]),
            "three replicas in sync",
        )
        admin.topics().put(name, partitions=8)
        driver.open(cluster.urls, [token])
        try:
            driver.follow(name, "earliest")
            driver.start_worker(name, {"concurrency": 8, "lease_s": 3})
            driver.start_producer(name, count, keys)
            wait_for(lambda: len(started(driver)) > 100, "some jobs")
            cluster.nodes[0].kill()
            driver.finish_producer()
            wait_until_settled(admin, name)
            wait_for(lambda: len(driver.events()) - len(started(driver)) >= count, "all messages")
            assert {int(text) for text, _ in started(driver)} == set(range(count))
            followed = [int(event[1]) for event in driver.events() if event[0] == "read"]
            stored = [int(message.text) for message in admin.read(name, follow=False)]
            for numbers in (followed, stored):
                by_key = sorted(numbers, key=lambda n: n % keys)
                assert by_key == [n for key in range(keys) for n in range(key, count, keys)]
            assert driver.request(name, "hello", 60) == {"echo": "hello"}
        finally:
            driver.close()
