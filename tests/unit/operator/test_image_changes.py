"""The operator rolls a new image only onto a cluster that supports a rolling upgrade."""

from copy import deepcopy
from unittest.mock import AsyncMock

import pytest

from sprawl.common.features import BASE_FEATURE_LEVEL, BASE_RELEASE
from sprawl.operator import clusters
from sprawl.operator.kube import Kube
from sprawl.operator.node_api import NodeApi

_OLD, _NEW = "sprawl:old", "sprawl:new"
_UNFINALIZED = BASE_FEATURE_LEVEL - 1
_SPEC = {
    "image": _OLD,
    "imagePullPolicy": "Never",
    "resources": {},
    "replicas": 3,
    "service": {"type": "ClusterIP"},
    "storage": {"deletionPolicy": "Retain", "size": "1Gi"},
    "ports": {"http": 8080, "health": 8081, "peer": 7946, "admin": 8082},
    "tls": {"enabled": False},
    "kafka": {"enabled": False},
    "authentication": {"enabled": False},
}


class Deployment:
    """A mock Kubernetes API with three pods, and their nodes. A pod's revision is its image."""

    def __init__(self, monkeypatch, version, level):
        self.version, self.level = version, level
        self.phase, self.stateful_set = "Running", None
        self.container = {"state": {"running": {}}}
        metadata = {"name": "c", "namespace": "default", "uid": "uid", "generation": 1}
        self.resource = {
            "apiVersion": "v1",
            "kind": "SprawlCluster",
            "metadata": metadata,
            "spec": deepcopy(_SPEC),
        }
        self.kube = kube = AsyncMock(Kube)
        kube.secret.return_value = {}
        kube.get.side_effect = lambda kind, _: self.stateful_set if kind == "StatefulSet" else None
        kube.select.side_effect = lambda kind, _: self._pods() if kind == "Pod" else []
        kube.apply.side_effect, kube.update.side_effect = self._apply, self._update
        nodes = AsyncMock(NodeApi)
        nodes.request.side_effect = self._respond
        monkeypatch.setattr(NodeApi, "load", AsyncMock(return_value=nodes))

    @property
    def images(self):
        pod = self.stateful_set["spec"]["template"]["spec"]
        return {one["image"] for one in (*pod["initContainers"], *pod["containers"])}

    async def reconcile(self, **spec):
        """Change the spec, run one step, and return the Ready condition."""
        self.resource["spec"] |= spec
        await clusters.reconcile(self.kube, None, self.resource)
        return self.resource["status"]["conditions"][0]

    def _pods(self):
        ready = {
            "type": "Ready",
            "status": str(self.phase == "Running"),
            "lastTransitionTime": "2020-01-01T00:00:00Z",
        }
        labels = {"controller-revision-hash": _OLD}
        return [
            {
                "metadata": {"name": f"c-{n}", "uid": str(n), "labels": labels},
                "spec": {},
                "status": {
                    "phase": self.phase,
                    "podIP": f"n{n}",
                    "conditions": [ready],
                    "containerStatuses": [self.container],
                },
            }
            for n in range(3 if self.phase else 0)
        ]

    def _apply(self, manifest):
        if manifest["kind"] == "StatefulSet":
            self.stateful_set = manifest
            manifest["metadata"]["generation"] = 1
            manifest["status"] = {"observedGeneration": 1, "updateRevision": min(self.images)}
        return manifest

    def _update(self, resource, changes):
        status = resource.get("status", {}) | changes["status"]
        resource["status"] = {key: value for key, value in status.items() if value is not None}

    def _respond(self, address, _method, path):
        if path == "/v1/cluster:upgrade":
            self.level = BASE_FEATURE_LEVEL
        level = {"feature_level": self.level} if self.level else {}
        members = [{"node_id": f"n{n}", "liveness": "alive", "replicas": 9} for n in range(3)]
        return {
            "node_id": address,
            "problems": [],
            "cluster_id": "id",
            "version": self.version,
            "upgrade": "pending" if self.level == _UNFINALIZED else "none",
            "members": [member | level for member in members],
        }


@pytest.fixture
def deploy(monkeypatch):
    async def start(version, level):
        deployment = Deployment(monkeypatch, version, level)
        assert (await deployment.reconcile())["reason"] == "Reconciled"
        return deployment

    return start


async def test_a_finalized_cluster_takes_a_new_image(deploy):
    deployment = await deploy(BASE_RELEASE, BASE_FEATURE_LEVEL)
    assert (await deployment.reconcile(image=_NEW))["reason"] == "Restarting"
    assert deployment.images == {_NEW}


@pytest.mark.parametrize(
    ("version", "level"), [(BASE_RELEASE, _UNFINALIZED), ("0.6.0", 12), ("0.5.0", None)]
)
async def test_an_older_cluster_keeps_its_image_and_reports_why(deploy, version, level):
    deployment = await deploy(version, level)
    ready = await deployment.reconcile(image=_NEW)
    assert (ready["status"], ready["reason"]) == ("False", "UpgradeRefused")
    assert ready["message"].startswith(f"image {_NEW} is not applied")
    assert f"below feature level {BASE_FEATURE_LEVEL}" in ready["message"]
    assert f"set spec.finalizeVersion to {BASE_RELEASE}" in ready["message"]
    assert deployment.kube.create.call_args.args[1]["type"] == "Warning"
    assert deployment.images == {_OLD}
    deployment.kube.evict.assert_not_called()
    assert (await deployment.reconcile(image=_OLD))["reason"] == "Reconciled"


async def test_added_pods_do_not_get_a_refused_image(deploy):
    deployment = await deploy(BASE_RELEASE, _UNFINALIZED)
    ready = await deployment.reconcile(image=_NEW, replicas=4)
    assert ready["message"].startswith(f"scaling up to 4 pods; image {_NEW} is not applied")
    assert (deployment.stateful_set["spec"]["replicas"], deployment.images) == (4, {_OLD})


async def test_finalization_releases_a_refused_image(deploy):
    deployment = await deploy(BASE_RELEASE, _UNFINALIZED)
    await deployment.reconcile(image=_NEW, finalizeVersion=BASE_RELEASE)
    assert (deployment.level, deployment.images) == (BASE_FEATURE_LEVEL, {_OLD})
    await deployment.reconcile()
    assert (await deployment.reconcile())["reason"] == "Restarting"
    assert deployment.images == {_NEW}


async def test_a_full_stop_releases_a_refused_image(deploy):
    deployment = await deploy("0.5.0", None)
    await deployment.reconcile(image=_NEW)
    deployment.phase, deployment.stateful_set["spec"]["replicas"] = None, 0
    assert (await deployment.reconcile())["reason"] == "Scaling"
    assert (deployment.stateful_set["spec"]["replicas"], deployment.images) == (3, {_NEW})


async def test_an_image_that_crashes_after_a_full_stop_can_be_corrected(deploy):
    deployment = await deploy("0.5.0", None)
    deployment.container = {"state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    await deployment.reconcile(image=_NEW)
    assert deployment.images == {_NEW}


async def test_the_image_of_a_cluster_that_has_never_run_can_be_corrected(monkeypatch):
    deployment = Deployment(monkeypatch, "", None)
    deployment.phase = "Pending"
    await deployment.reconcile()
    await deployment.reconcile(image=_NEW)
    assert deployment.images == {_NEW}
