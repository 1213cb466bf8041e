"""Writes to a mock Kubernetes API."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from lightkube.resources.policy_v1 import PodDisruptionBudget

from sprawl.operator.clusters import _health, reconcile
from sprawl.operator.kube import Kube
from sprawl.operator.manifests import disruption_budget, services
from sprawl.operator.model import RESTART_ANNOTATION, ZONE_LABEL, Cluster, ReconcileError
from sprawl.operator.pod_template import pod_template
from sprawl.operator.state import Pod, State, View

_SPEC = {
    "image": "sprawl",
    "imagePullPolicy": "Never",
    "resources": {},
    "replicas": 3,
    "storage": {"deletionPolicy": "Retain"},
    "ports": {"http": 8080, "health": 8081, "peer": 7946},
    "tls": {"enabled": False},
    "kafka": {"enabled": False},
    "authentication": {"enabled": True, "secretName": "missing"},
    "pod": {"annotations": {RESTART_ANNOTATION: "true"}},
}
_METADATA = {"name": "c", "namespace": "default", "uid": "uid"}
_CLUSTER = Cluster(**_METADATA, spec=_SPEC)


def patches_while_paused(resources, pods=()):
    kube = AsyncMock(Kube)
    kube.get.side_effect = lambda kind, _: resources.get(kind)
    kube.select.return_value, kube.secret.return_value = pods, {}
    with pytest.raises(ReconcileError, match="Secret missing"):
        asyncio.run(reconcile(kube, None, {"metadata": _METADATA, "spec": _SPEC}))
    return [call.args[2] for call in kube.patch.call_args_list]


def test_missing_secret_does_not_block_a_change_to_retain():
    field = "persistentVolumeClaimRetentionPolicy"
    foreign = {"metadata": {}, "spec": {"replicas": 3, field: {"whenDeleted": "Delete"}}}
    owned = foreign | {"metadata": {"labels": _CLUSTER.labels}}
    assert patches_while_paused({"StatefulSet": foreign}) == []
    [patch] = patches_while_paused({"StatefulSet": owned})
    assert patch == {"spec": {field: {"whenDeleted": "Retain"}}}


@pytest.mark.parametrize(
    ("phase", "zone", "restarts"),
    [("Running", "a", True), ("Pending", "a", False), ("Running", "", False)],
)
def test_node_that_started_without_its_zone_is_restarted(phase, zone, restarts):
    pod = {
        "metadata": {"name": "c-0", "uid": "1"},
        "spec": {"nodeName": "host"},
        "status": {"phase": phase},
    }
    [patch] = patches_while_paused({"Node": {"metadata": {"labels": {ZONE_LABEL: zone}}}}, [pod])
    assert (RESTART_ANNOTATION in patch["metadata"]["annotations"]) == restarts


def test_new_pod_does_not_inherit_a_restart_request():
    assert RESTART_ANNOTATION not in pod_template(_CLUSTER, "")["metadata"]["annotations"]


def test_resource_is_reapplied_after_a_spec_change_but_not_a_status_change():
    client, manifest = AsyncMock(), disruption_budget(_CLUSTER, 1)
    kube = Kube(client, "default")
    for version, generation, writes in (("1", 1, 1), ("2", 1, 1), ("3", 2, 2)):
        metadata = manifest["metadata"] | {"resourceVersion": version, "generation": generation}
        live = PodDisruptionBudget.from_dict({"metadata": metadata})
        client.get.return_value = client.patch.return_value = live
        asyncio.run(kube.apply(manifest))
        assert client.patch.call_count == writes


@pytest.mark.parametrize(
    ("code", "is_degraded"),
    [("quota_nearly_reached", False), ("credential_expiring", False), ("disk_full", True)],
)
def test_only_a_problem_of_the_cluster_degrades_it(code, is_degraded):
    view = View("id", {}, problems=frozenset({code}))
    pod = Pod(ordinal=0, is_running=True, is_ready=True, ready_s=60, is_outdated=False, view=view)
    available, degraded = _health(State(size=1, pods={0: pod}, claims={}, since_scaling_s=100))
    assert (available.holds, degraded.holds) == (True, is_degraded)


def test_the_sqs_port_is_on_the_pods_and_the_client_service():
    spec = _SPEC | {"sqs": {"enabled": True, "port": 9324}, "service": {"type": "ClusterIP"}}
    cluster = Cluster(**_METADATA, spec=spec)
    (node,) = pod_template(cluster, "")["spec"]["containers"]
    assert {"name": "SPRAWL_SQS_PORT", "value": "9324"} in node["env"]
    assert {"name": "sqs", "containerPort": 9324} in node["ports"]
    assert {"name": "sqs", "port": 9324, "targetPort": "sqs"} in services(cluster)[0]["spec"][
        "ports"
    ]
    assert "SQS" not in str(pod_template(_CLUSTER, ""))


@pytest.mark.parametrize("has_tls", [False, True])
def test_without_tls_the_services_names_get_plain_queue_urls(has_tls):
    spec = _SPEC | {"sqs": {"enabled": True, "port": 9324}, "authentication": {"enabled": True}}
    cluster = Cluster(**_METADATA, spec=spec | {"tls": {"enabled": has_tls}})
    (node,) = pod_template(cluster, "")["spec"]["containers"]
    values = {one["name"]: one.get("value") for one in node["env"]}
    assert (cluster.host in values.get("SPRAWL_SQS_PLAIN_HOSTS", "").split(",")) != has_tls
