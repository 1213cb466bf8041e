"""Indirect routes to a forbidden topic are closed, and ordinary applications still work."""

import json

import pytest

from sprawl.client.sync import Client
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until

SUB = "/v1/subscriptions/"
SECRET = {"topic": "secret.pay"}
ORDERS = {"topics": ["orders.eu"]}
FORBIDDEN = (
    *(
        ("GET", f"/v1/topics/{topic}/messages", None)
        for topic in (">", "*.*", "orders.>", "*.eu", "orders", "%73ecret.pay", "orders.eu.x")
    ),
    ("POST", "/publish", SECRET | {"payload": "x"}),
    ("POST", "/publish/", SECRET | {"payload": "x"}),
    ("POST", "/subscribe", SECRET),
    ("POST", "/subscribe", ORDERS | {"id": "secret-sub"}),
    ("POST", "/subscribe", ORDERS | {"group_id": "secret-group"}),
    ("POST", "/unsubscribe", {"id": "secret-temp"}),
    ("DELETE", "/subscribe/secret-temp", None),
    ("POST", "/consumer-groups", SECRET | {"group_id": "new"}),
    ("PUT", "/consumer-groups/secret-group", ORDERS),
    ("GET", "/consumer-groups/secret-group", None),
    ("DELETE", "/consumer-groups/secret-group", None),
    ("DELETE", "/consumer-groups/only-offsets", None),
    ("POST", "/offsets", SECRET | {"group_id": "new", "offset": 0}),
    ("PUT", "/offsets/secret.pay/new", {"offset": 0}),
    ("PUT", "/offsets/orders.eu/secret-group", {"offset": 0}),
    ("PUT", SUB + "new", {"topics": ["orders.eu", ">"]}),
    ("PUT", SUB + "secret-sub?replace=true", ORDERS),
    ("PUT", SUB + "new", ORDERS | {"dead_letter": "secret.pay"}),
    ("PUT", SUB + "taken", ORDERS),
    ("PUT", SUB + "new", ORDERS | {"hold_retention": True}),
    ("PUT", SUB + "new", ORDERS | {"push": {"url": "https://hook.invalid/"}}),
    ("POST", SUB + "secret-sub:pull", {}),
    ("POST", SUB + "secret-sub:ack", {"ack_ids": ["a"]}),
    ("GET", "/v1/topics/secret.absent", None),
)


@pytest.fixture
def with_secrets(secured):
    secured.ok("admin", "PUT", "/consumer-groups/secret-group", json=SECRET)
    secured.ok("admin", "PUT", "/offsets/secret.pay/only-offsets", json={"offset": 0})
    secured.ok("admin", "POST", "/subscribe", json=SECRET | {"id": "secret-temp"})
    assert secured.subscribe("admin", "shared", "orders.eu", dead_letter="secret.dlq").is_success
    secured.publish("taken.dead")
    return secured


def test_indirect_access_is_forbidden(with_secrets):
    for node in with_secrets.nodes:
        for method, path, body in FORBIDDEN:
            response = with_secrets.call("app", method, path, node, json=body)
            assert response.status_code == 403, (method, path, body, response.text)
            assert "secret.pay" not in response.text or "ecret.pay" in f"{path}{body}"


def test_forbidden_names_are_hidden(with_secrets):
    paths = (
        "/v1/topics",
        "/topics",
        "/v1/subscriptions",
        "/consumer-groups",
        "/store",
        "/dht?detailed=true",
        "/metrics",
        SUB + "shared",
    )
    for node in with_secrets.nodes:
        for path in paths:
            until(lambda n=node, p=path: "secret" in with_secrets.call("admin", "GET", p, n).text)
            text = json.dumps(with_secrets.ok("app", "GET", path, node=node))
            assert "secret" not in text, path
            assert "orders.eu" in text or path == "/consumer-groups"


@pytest.mark.parametrize("kind", ["topics", "subscriptions"])
def test_pages_skip_forbidden_entries(with_secrets, kind):
    with_secrets.publish("orders.paged")
    everything = with_secrets.ok("app", "GET", f"/v1/{kind}")[kind]
    names, token = [], ""
    while token is not None:
        assert "secret" not in token
        page = with_secrets.ok("app", "GET", f"/v1/{kind}?limit=1&page_token={token}")
        (entry,), token = page[kind], page["next_page_token"]
        names.append(entry["name"])
    assert len(names) > 1
    assert names == [entry["name"] for entry in everything]


def test_message_ids_and_cursors_do_not_reach_a_forbidden_topic(secured):
    key = {"Idempotency-Key": "same"}
    secured.publish("orders.ids", "mine", headers=key)
    hidden = secured.publish("secret.pay", "hidden", headers=key)["id"]
    for prefix in ("/v1/messages/", "/messages/"):
        response = secured.call("consumer", "GET", prefix + hidden)
        assert (response.status_code, "secret" in response.text) == (403, False)
        assert secured.ok("consumer", "GET", prefix + "same")["payload"] == "mine"
    cursor = secured.ok("admin", "GET", "/v1/topics/secret.pay/messages?limit=1")["cursor"]
    start = {"from": f"cursor:{cursor}"}
    for response in (
        secured.call("consumer", "GET", "/v1/topics/orders.*/messages", params=start),
        secured.subscribe("consumer", "by-cursor", "orders.*", **start),
        secured.call("consumer", "POST", SUB + "by-cursor:pull", json={"wait_s": 0}),
    ):
        assert "secret" not in response.text
        assert "hidden" not in response.text


def test_ack_ids_are_bound_to_their_subscription(secured):
    pulled = secured.ok("admin", "POST", SUB + "secret-sub:pull", json={"wait_s": 30})
    acks = {"ack_ids": [pulled["messages"][0]["ack_id"]]}
    assert secured.ok("owner", "POST", SUB + "team-a:ack", json=acks)["results"] != ["ok"]
    assert secured.ok("admin", "POST", SUB + "secret-sub:ack", json=acks)["results"] == ["ok"]


def test_a_body_cannot_redirect_a_publish(secured):
    item = b'{"topic":"secret.new","payload":"x"}'
    for node in secured.nodes:
        for kind, body in (
            ("x-ndjson", item),
            ("vnd.sprawl.messages+json", b'{"messages":[%b]}' % item),
        ):
            secured.call(
                "app",
                "POST",
                "/v1/topics/orders.eu/messages",
                node,
                {"Content-Type": f"application/{kind}"},
                content=body,
            )
        for body in (iter([item[:9], item[9:]]), b'{"topic":"orders.eu",' + item[1:]):
            assert secured.call("app", "POST", "/publish", node, content=body).status_code == 403
    assert secured.call("admin", "GET", "/v1/topics/secret.new").status_code == 404


def test_websocket_publishes_need_the_publish_right(secured):
    for node in secured.nodes:
        for role, expected in (("consumer", '"forbidden"'), ("app", '"receipt"')):
            with secured.websocket(role, "/v1/topics/orders.eu/messages", node) as socket:
                socket.send('{"publish":{"payload":"x"}}')
                assert expected in socket.recv(30)


def test_subscription_rights_restrict_names_and_allow_deletion(secured):
    assert secured.subscribe("owner", "elsewhere", "orders.eu").status_code == 403
    assert secured.subscribe("owner", "team-b", "orders.eu").status_code == 201
    assert secured.call("consumer", "DELETE", SUB + "team-b").status_code == 403
    assert secured.call("owner", "DELETE", SUB + "team-b").status_code == 204


def test_a_read_right_is_enough_for_the_legacy_consumer_api(secured):
    body = {"topic": "orders.legacy", "group_id": "readers"}
    secured.ok("consumer", "POST", "/consumer-groups", json=body)
    subscribed = secured.ok("consumer", "POST", "/subscribe", json=body)
    secured.ok("producer", "POST", "/publish", json={"topic": "orders.legacy", "payload": "x"})
    assert secured.ok("consumer", "POST", subscribed["pull"], json={"wait_s": 30})["messages"]
    secured.ok("consumer", "POST", "/offsets", json=body | {"offset": 1})
    secured.ok("consumer", "POST", "/unsubscribe", json={"id": subscribed["id"]})
    secured.ok("consumer", "DELETE", "/consumer-groups/readers")


def test_minimal_rights_run_a_work_queue(secured):
    url, tokens = secured.nodes[-1].url, secured.tokens
    with Client(url, token=tokens["producer"]) as client, client.producer() as producer:
        producer.publish("orders.jobs", b"one")
    run_ctl(
        "pub", "orders.jobs", "two", "-n", url, "--token", tokens["producer"]
    ).check_returncode()
    with (
        Client(url, token=tokens["consumer"]) as client,
        client.subscription("jobs", topics=["orders.jobs"], from_="earliest") as jobs,
    ):
        messages = iter(jobs)
        next(messages).ack()
        next(messages).term()
    dead = "/v1/topics/jobs.dead/messages"
    until(lambda: '"two"' in secured.call("admin", "GET", dead).text)
    assert secured.call("consumer", "GET", dead).status_code == 403
