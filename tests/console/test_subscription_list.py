"""The subscription list's `names` and `stats`, and what a caller is told that it may do."""

import pytest

from tests.console.api import Api


@pytest.fixture(scope="module")
def tokens(secure_node):
    with Api(secure_node, secure_node.token) as admin:
        admin.ok("PUT", "subscriptions/hidden", topics=["payroll"])
    rights = {"read": ["shop"], "publish": ["shop"]}
    users = {name: secure_node.create_user(name, **rights) for name in ("creator", "reader")}
    with Api(secure_node, users["creator"]) as api:
        api.ok("PUT", "subscriptions/packing", topics=["shop"])
        api.publish("shop", ["a", "b"])
    return users | {
        "partner": secure_node.create_user("partner", **rights, subscriptions=["pack*"])
    }


def test_named_subscriptions_have_their_statistics_if_the_caller_may_see_them(secure_node, tokens):
    with Api(secure_node, tokens["reader"]) as api:
        for query in ("names=packing,hidden,missing,packing&stats=true", "stats=true"):
            (found,) = api.ok("GET", f"subscriptions?{query}")["subscriptions"]
            assert (found["name"], found["stats"]["backlog"]) == ("packing", 2)


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("names=a,,b", "must be tokens"),
        ("names=a&prefix=a", "cannot be combined with prefix"),
        ("stats=true&limit=101", "limit"),
        (f"stats=true&names={'a,' * 100}a", "names has 101 items"),
    ],
    ids=range(4),
)
def test_an_invalid_list_is_rejected(admin, query, cause):
    response = admin.get(f"/v1/subscriptions?{query}")
    assert response.status_code == 400
    assert cause in response.json()["detail"]


@pytest.mark.parametrize(("user", "count"), [("reader", 0), ("creator", 4), ("partner", 5)])
def test_the_authorized_operations_are_the_requests_that_pass(secure_node, tokens, user, count):
    path = "/v1/subscriptions/packing"
    requests = {
        "consume": ("GET", "/messages"),
        "change_messages": ("POST", ":retry"),
        "list_dead_letters": ("GET", "/dead-letters"),
        "manage": ("POST", ":resume"),
        "own": ("DELETE", "?dry_run=true"),
    }
    with Api(secure_node, tokens[user]) as api:
        passed = [
            n for n, (verb, end) in requests.items() if api.request(verb, path + end).is_success
        ]
        assert api.get(path).json()["authorized_operations"] == passed
    assert len(passed) == count


def test_only_a_consumer_reads_a_redriven_copy(secure_node, tokens):
    with Api(secure_node, tokens["creator"]) as api, Api(secure_node, tokens["reader"]) as reader:
        api.ok("PUT", "subscriptions/again", topics=["shop"], **{"from": "earliest"})
        api.dead_letter("again", 2)
        api.ok("POST", "subscriptions/again:redrive")
        copy = api.ok("GET", "subscriptions/again/messages")["messages"][0]["id"]
        for suffix in ("", ":explain", ":status"):
            assert api.get(f"/v1/messages/{copy}{suffix}").status_code == 200
            assert reader.get(f"/v1/messages/{copy}{suffix}").status_code == 403
        api.delete(
            "/v1/subscriptions/again", headers={"Authorization": f"Bearer {secure_node.token}"}
        )
