"""Declarative topics, subscriptions and users."""

import base64

import pytest

from tests.kubernetes.control_plane import wait_for
from tests.kubernetes.resources import CORE, Resource

pytestmark = [pytest.mark.long, pytest.mark.needs("kubernetes"), pytest.mark.timeout(900)]

_TOPIC = {
    "partitions": 2,
    "ttlSeconds": 0,
    "retention": {"ageSeconds": 600, "bytes": 0, "count": 9},
    "durability": "default",
    "discard": "new",
    "dedupWindowSeconds": 5,
    "cleanupPolicy": "delete",
    "tombstoneRetentionSeconds": 86_400,
    "minCompactionLagSeconds": 0,
    "partitioner": "xxh3",
    "maxMessageBytes": 1_000,
}
_SUBSCRIPTION = {
    "topics": ["orders", "refunds.>"],
    "from": "earliest",
    "ack": "explicit",
    "leaseSeconds": 1.5,
    "maxInFlight": 7,
    "retry": [1, 2.5],
    "maxAttempts": 3,
    "deadLetter": "failed",
    "order": "none",
    "fair": True,
    "maxInFlightPerKey": 2,
    "maxRatePerKey": 0.5,
    "onFull": "block",
    "holdRetention": True,
    "filter": {"headers": {"name": "a", "tenantId": "b"}},
}


def test_drift_conflicts_and_deletion(plane, create_cluster):
    topic = Resource(plane, "SprawlTopic", "orders", cluster="one", **_TOPIC).wait(
        "ClusterNotFound"
    )
    subscription = Resource(plane, "SprawlSubscription", "billing", cluster="one", **_SUBSCRIPTION)
    cluster = create_cluster("one", replicas=1).wait()
    for resource, path, query, drift in (
        (topic, "/v1/topics/orders", "", {"retention": {"age_s": 1_000}}),
        (subscription, "/v1/subscriptions/billing", "?replace=true", {"topics": ["other"]}),
    ):
        resource.wait().wait_passes(2)
        assert "Updated" not in resource.events()
        config = cluster.call("GET", path)["config"]
        cluster.call("PUT", path + query, json=drift)
        wait_for(lambda resource=resource: "Updated" in resource.events())
        assert cluster.call("GET", path)["config"] == config
    assert config["filter"] == _SUBSCRIPTION["filter"] and config["lease_s"] == 1.5

    cluster.call("POST", "/v1/topics/orders/messages", content="hello")
    topic.change(partitions=1)
    assert "partitions" in topic.wait("RequestRejected").summary()
    duplicate = Resource(
        plane,
        "SprawlTopic",
        "second",
        cluster="one",
        name="orders",
        partitions=8,
        deletionPolicy="Delete",
    )
    duplicate.wait("NameConflict").delete()
    topic.delete()
    subscription.change(deletionPolicy="Delete")
    subscription.wait().delete()
    assert cluster.request("GET", "/v1/subscriptions/billing").status_code == 404
    assert cluster.read("orders") == ["hello"]

    orphan = Resource(plane, "SprawlTopic", "orphan", cluster="one", deletionPolicy="Delete").wait()
    cluster.delete()
    orphan.delete()


@pytest.mark.parametrize("has_tls", [True, False])
def test_host_only_requests_without_authentication(plane, create_cluster, has_tls):
    cluster = create_cluster(
        f"open{has_tls:d}", replicas=1, tls={"enabled": has_tls}, authentication={"enabled": False}
    ).wait()
    topic = Resource(
        plane, "SprawlTopic", "orders", cluster=cluster.name, deletionPolicy="Delete"
    ).wait()
    assert cluster.request("DELETE", "/v1/topics/orders", port="admin").status_code == 401
    topic.delete()
    assert cluster.request("GET", "/v1/topics/orders").status_code == 404


def test_a_user_follows_its_spec_and_secret(plane, create_cluster):
    def read_token():
        found = wait_for(lambda: plane.request("GET", f"{CORE}/secrets/shop-token"))
        return base64.b64decode(found["data"]["token"]).decode()

    def whoami(token):
        return cluster.request("GET", "/v1/whoami", token=token).json()

    cluster = create_cluster("users", replicas=1).wait()
    spec = {"cluster": "users", "publish": ["b", "a.>"], "quotas": {"requestRate": 100}}
    user = Resource(plane, "SprawlUser", "shop", **spec).wait()
    user.wait_passes(2)
    assert not {"Updated", "Rotated"} & set(user.events())
    first = read_token()
    assert whoami(first)["quotas"]["requests_per_s"] == 100

    user.change(publish=None, read=["a.>"], subscriptions=["team:*"])
    user.wait()
    assert (whoami(first)["publish"], whoami(first)["read"]) == ([], ["a.>"])
    Resource(plane, "SprawlUser", "twin", cluster="users", name="shop").wait(
        "NameConflict"
    ).delete()
    Resource(plane, "SprawlUser", "sprawl-admin", cluster="users").wait("auth file").delete()

    plane.request("DELETE", f"{CORE}/secrets/shop-token")
    wait_for(lambda: "Rotated" in user.events())
    tokens = {first, read_token()}
    assert [whoami(token)["name"] for token in tokens] == ["shop", "shop"]
    Resource(plane, "SprawlUser", "twin", cluster="users", name="shop").wait("NameConflict")
    user.delete()
    assert {whoami(token)["code"] for token in tokens} == {"unauthenticated"}
