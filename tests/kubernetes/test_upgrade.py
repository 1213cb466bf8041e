"""Upgrade from the previous release, roll back, and finalize."""

import pytest

import sprawl
from sprawl.common.features import BASE_FEATURE_LEVEL, SUPPORTED_FEATURE_LEVEL
from tests.compat.builds import release, with_release
from tests.compat.versions import CURRENT, PREVIOUS
from tests.kubernetes.control_plane import wait_for

__all__ = ["release"]

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("kubernetes", "older-revision"),
    pytest.mark.timeout(1_800),
    with_release(PREVIOUS),
]

OLD_IMAGE, OLD, OLD_LEVEL = "sprawl:previous", PREVIOUS, BASE_FEATURE_LEVEL
NEW_IMAGE, NEW, NEW_LEVEL = "sprawl:next", sprawl.__version__, SUPPORTED_FEATURE_LEVEL


@pytest.fixture(autouse=True)
def images(kubelet, release):
    kubelet.images |= {OLD_IMAGE: release, NEW_IMAGE: CURRENT}


def wait_for_status(cluster, version, level, upgrade):
    def status():
        found = cluster.get()["status"]
        return found["version"], found.get("featureLevel"), found["upgrade"]

    cluster.wait()
    wait_for(lambda: status() == (version, level, upgrade), status)


def test_reverting_the_image_rolls_back_until_the_upgrade_is_finalized(plane, create_cluster):
    # The value remains from an earlier upgrade, and must not finalize this one.
    cluster = create_cluster("events", image=OLD_IMAGE, finalizeVersion=OLD)
    wait_for_status(cluster, OLD, OLD_LEVEL, "None")
    with cluster.publishing():
        cluster.change(image=NEW_IMAGE)
        wait_for(lambda: cluster.get()["status"]["version"] == f"{OLD},{NEW}", cluster.summary)
        assert cluster.get()["status"]["upgrade"] == "InProgress"
        wait_for_status(cluster, NEW, OLD_LEVEL, "Pending")
        cluster.wait(f"set spec.finalizeVersion to {NEW}")
        assert [r for r in cluster.wait_passes(2) if r[0] not in ("get", "list", "watch")] == []
        row = plane.run("kubectl", "get", "sprawlclusters", "--no-headers", "-o", "wide").split()
        assert row[5:9] == ["Reconciled", NEW, str(OLD_LEVEL), "Pending"]
        assert row[10] == ",".join(f"events-{n}={NEW}/{OLD_LEVEL}" for n in range(3))

        cluster.change(image=OLD_IMAGE)
        wait_for_status(cluster, OLD, OLD_LEVEL, "None")
        assert "FinalizingUpgrade" not in cluster.events()

        cluster.change(image=NEW_IMAGE, finalizeVersion=NEW)
        cluster.wait()
        assert cluster.call("GET", "/v1/cluster")["feature_level"] == NEW_LEVEL
        wait_for_status(cluster, NEW, NEW_LEVEL, "None")
        assert cluster.get()["status"]["nodes"] == [
            {"pod": f"events-{n}", "version": NEW, "featureLevel": NEW_LEVEL} for n in range(3)
        ]

        before = cluster.pod_uids()
        cluster.change(image=OLD_IMAGE)
        cluster.wait("events-2: CrashLoopBackOff").wait_passes(3)
        cluster.change(image=NEW_IMAGE)
        assert len(cluster.wait().pod_uids() & before) == 2


def test_a_single_node_without_authentication_is_finalized_through_the_sidecar(
    plane, create_cluster
):
    cluster = create_cluster("open", image=OLD_IMAGE, replicas=1, authentication={"enabled": False})
    wait_for_status(cluster, OLD, OLD_LEVEL, "None")
    cluster.change(image=NEW_IMAGE)
    wait_for_status(cluster, NEW, OLD_LEVEL, "Pending")
    patch = f"spec: {{finalizeVersion: {NEW}}}"
    plane.run("kubectl", "patch", "sprawlcluster/open", "--type=merge", "-p", patch)
    wait_for_status(cluster, NEW, NEW_LEVEL, "None")
