"""Create, scale, update, repair and delete clusters."""

import pytest

from tests.kubernetes.control_plane import wait_for
from tests.kubernetes.kubelet import IMAGE
from tests.kubernetes.resources import CORE, Resource

pytestmark = [pytest.mark.long, pytest.mark.needs("kubernetes"), pytest.mark.timeout(900)]

_JSON_LOGS = [{"name": "SPRAWL_LOG_FORMAT", "value": "json"}]


def test_smoke(plane, kubelet, create_cluster):
    cluster = create_cluster("smoke")
    topic = Resource(plane, "SprawlTopic", "orders", cluster="smoke", partitions=4)
    cluster.wait()
    topic.wait()
    assert cluster.secret()["url"].startswith("https://smoke.default.svc:")
    assert cluster.request("GET", "/v1/topics", token="wrong").status_code == 401
    assert len(cluster.call("GET", "/v1/topics/orders")["partitions"]) == 4
    variables = [kubelet.find(f"smoke-{n}").environment for n in range(3)]
    assert {(v["SPRAWL_ZONE"], v["SPRAWL_HOST_LABEL"]) for v in variables} == {
        (z, f"host-{z}") for z in "abc"
    }
    row = plane.run("kubectl", "get", "sprawlclusters", "--no-headers").split()
    assert row[:6] == ["smoke", "3", "3", "3", "True", "Reconciled"]

    before = cluster.pod_uids()
    with cluster.publishing():
        plane.run("kubectl", "annotate", "pod/smoke-0", "sprawl.io/restart=true")
        wait_for(lambda: cluster.pod_uids() - before, cluster.summary)
        cluster.wait()
    assert len(cluster.pod_uids() & before) == 2
    topic.wait()
    cluster.wait_passes(1)
    assert [r for r in cluster.wait_passes(2) if r[0] not in ("get", "list", "watch")] == []


def test_grow_update_and_shrink_while_the_operator_is_killed(plane, kubelet, create_cluster):
    cluster = create_cluster("life")

    def kill_operator_after(*reasons):
        for reason in reasons:
            wait_for(lambda reason=reason: reason in cluster.events(), cluster.summary)
            kubelet.find("sprawl-operator").kill()
        cluster.wait()

    kill_operator_after("Waiting")
    first_pods, first_members = cluster.pod_uids(), cluster.member_ids()
    with cluster.publishing() as ready_counts:
        plane.run("kubectl", "scale", "sprawlcluster/life", "--replicas=5")
        kill_operator_after("Scaling")
        grown = cluster.pod_uids()
        assert first_pods < grown and len(cluster.member_ids()) == 5

        ready_counts.clear()
        cluster.change(env=_JSON_LOGS)
        kill_operator_after("Restarting")
        assert cluster.pod_uids().isdisjoint(grown) and min(ready_counts) == 4
        assert all("SPRAWL_LOG_FORMAT" in kubelet.find(f"life-{n}").environment for n in range(5))

        cluster.change(replicas=3)
        kill_operator_after("ScalingDown", "Decommissioning", "RemovingMember")
        assert cluster.member_ids() == first_members
        assert len(cluster.owned("pods")) == len(cluster.owned("persistentvolumeclaims")) == 3

    cluster.change(replicas=4)
    assert len(cluster.wait().member_ids()) == 4


def test_bad_template_stops_at_one_pod_and_reverting_recovers(create_cluster):
    cluster = create_cluster("bad", image="sprawl:typo").wait("ImagePullBackOff")
    cluster.change(image=IMAGE)
    before = cluster.wait().pod_uids()
    with cluster.publishing():
        for change, fault in (
            ({"image": "sprawl:typo"}, "ImagePullBackOff"),
            ({"env": [{"name": "SPRAWL_LOG_LEVEL", "value": "loud"}]}, "CrashLoopBackOff"),
        ):
            cluster.change(**change)
            cluster.wait(f"bad-2: {fault}").wait_passes(3)
            cluster.change(image=IMAGE, env=None)
            assert len(cluster.wait().pod_uids() & before) == 2


def test_node_with_a_lost_volume_is_replaced(plane, create_cluster):
    cluster = create_cluster("lost").wait()
    before = cluster.member_ids()
    with cluster.publishing():
        volume = cluster.owned("persistentvolumeclaims")[0]["spec"]["volumeName"]
        plane.request(
            "PATCH", f"/api/v1/persistentvolumes/{volume}", {"metadata": {"finalizers": None}}
        )
        plane.request("DELETE", f"/api/v1/persistentvolumes/{volume}")
        plane.request("DELETE", f"{CORE}/pods/lost-0", {"gracePeriodSeconds": 0})
        wait_for(lambda: "RemovingMember" in cluster.events(), cluster.summary)
        after = cluster.wait().member_ids()
    assert len(after) == 3 and len(after & before) == 2


def test_single_node_grows_and_a_deleted_claim_is_replaced(plane, create_cluster):
    cluster = create_cluster("grown", replicas=1).wait()
    first = cluster.member_ids()
    with cluster.publishing():
        cluster.change(replicas=2)
        before = cluster.wait().pod_uids()
        cluster.change(env=_JSON_LOGS)
        assert cluster.wait().pod_uids().isdisjoint(before)
        cluster.change(replicas=3)
        cluster.wait()
        plane.run("kubectl", "delete", "pvc/data-grown-0", "pod/grown-0")
        wait_for(lambda: "RemovingMember" in cluster.events(), cluster.summary)
        after = cluster.wait().member_ids()
    assert len(after) == 3 and after.isdisjoint(first)


def test_volumes_outlive_a_cluster_unless_the_spec_deletes_them(create_cluster):
    cluster = create_cluster("kept").wait()
    cluster.call("POST", "/v1/topics/orders/messages", content="hello")
    cluster.delete()
    wait_for(lambda: not cluster.owned("pods") and not cluster.owned("secrets"))

    cluster = create_cluster("kept", storage={"size": "20Gi", "deletionPolicy": "Delete"}).wait()
    assert cluster.read("orders") == ["hello"]
    claims = cluster.owned("persistentvolumeclaims")
    assert [claim["spec"]["resources"]["requests"]["storage"] for claim in claims] == ["20Gi"] * 3
    cluster.delete()
    wait_for(lambda: not cluster.owned("persistentvolumeclaims"))


def test_autoscaling_follows_the_predictor_after_the_cooldown(create_cluster):
    thresholds = {"MIN_CONFIDENCE": "0", "MEM_SCALE_UP": "0.01", "MEM_SCALE_DOWN": "0"}
    env = [
        {"name": f"SPRAWL_{name}_THRESHOLD", "value": value} for name, value in thresholds.items()
    ]
    cluster = create_cluster("auto", env=env, autoscaling={"maxReplicas": 4}).wait()
    wait_for(lambda: "add_nodes" in cluster.request("GET", "/v1/capacity").text)
    cluster.wait_passes(2)
    assert cluster.get()["spec"]["replicas"] == 3
    cluster.change(autoscaling={"cooldownSeconds": 1})
    wait_for(lambda: cluster.get()["spec"]["replicas"] == 4, cluster.summary)
    assert len(cluster.wait().member_ids()) == 4
