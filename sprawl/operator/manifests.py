"""Build the Kubernetes resources that a ``SprawlCluster`` owns."""

import base64
from collections.abc import Mapping
from typing import Final

from sprawl.operator.kafka_listeners import Listener, listeners
from sprawl.operator.model import GROUP, VERSION, Cluster, Json
from sprawl.operator.pod_template import client_ports

LISTENER_SERVICE_LABELS: Final = {"app.kubernetes.io/component": "kafka-listener"}
_SEEDS_COUNT_MAX: Final = 3
_HOSTNAME_ANNOTATION: Final = "external-dns.alpha.kubernetes.io/hostname"


def secret(cluster: Cluster, name: str, data: Mapping[str, str]) -> Json:
    """Return a Secret with the given text values."""
    encoded = {key: base64.b64encode(value.encode()).decode() for key, value in data.items()}
    return _owned_manifest(cluster, "v1", "Secret", name, data=encoded)


def config_map(cluster: Cluster, size: int, ca: str | None) -> Json:
    """Return the seed list, and the connection details that are not secret."""
    seeds = [
        f"{cluster.pod_name(ordinal)}.{cluster.peer_domain}:{cluster.spec['ports']['peer']}"
        for ordinal in range(min(size, _SEEDS_COUNT_MAX))
    ]
    data = {"seeds": ",".join(seeds), "bootstrap-expect": str(len(seeds)), "url": cluster.url}
    data |= {"ca.crt": ca} if ca else {}
    return _owned_manifest(cluster, "v1", "ConfigMap", cluster.config_map, data=data)


def services(cluster: Cluster) -> list[Json]:
    """Return the client service and the headless service that names the pods."""
    ports = [
        {"name": name, "port": port, "targetPort": name}
        for name, port in client_ports(cluster).items()
    ]
    common, options = {"selector": cluster.selector, "ports": ports}, cluster.spec["service"]
    client = _owned_manifest(
        cluster, "v1", "Service", cluster.name, spec=common | {"type": options["type"]}
    )
    if options.get("annotations"):
        client["metadata"]["annotations"] = options["annotations"]
    headless = common | {"clusterIP": "None", "publishNotReadyAddresses": True}
    return [client, _owned_manifest(cluster, "v1", "Service", cluster.peer_service, spec=headless)]


def listener_services(cluster: Cluster, size: int) -> list[Json]:
    """Return a bootstrap service for each named Kafka listener, and one per pod if it is external."""
    pods = [cluster.pod_name(ordinal) for ordinal in range(size)]
    return [
        _listener_service(cluster, listener, pod)
        for listener in listeners(cluster)
        for pod in (None, *(pods if listener.external else ()))
    ]


def _listener_service(cluster: Cluster, listener: Listener, pod: str | None) -> Json:
    host, external = pod or cluster.name, listener.external
    port = external.get("advertisedPort", listener.spec["port"])
    spec = {
        "type": external.get("type", "ClusterIP"),
        "selector": cluster.selector | listener.pod_labels,
        "ports": [{"name": "kafka", "port": port, "targetPort": listener.port_name}],
    }
    if pod:
        spec["selector"] |= {"statefulset.kubernetes.io/pod-name": pod}
        # A node can lead partitions while it is not ready.
        spec["publishNotReadyAddresses"] = True
    service = _owned_manifest(cluster, "v1", "Service", f"{host}-{listener.name}", spec=spec)
    service["metadata"]["labels"] |= LISTENER_SERVICE_LABELS
    if external:
        hostname = {_HOSTNAME_ANNOTATION: f"{host}.{external['domain']}"}
        service["metadata"]["annotations"] = external.get("annotations", {}) | hostname
    return service


def disruption_budget(cluster: Cluster, max_unavailable: int) -> Json:
    """Return the disruption budget, which also applies to the operator's restarts."""
    spec = {
        "maxUnavailable": max_unavailable,
        "selector": {"matchLabels": cluster.selector},
        "unhealthyPodEvictionPolicy": "AlwaysAllow",
    }
    return _owned_manifest(cluster, "policy/v1", "PodDisruptionBudget", cluster.name, spec=spec)


def stateful_set(cluster: Cluster, size: int, template: Json, live: Json | None) -> Json:
    """Return the StatefulSet. ``live`` supplies the claim template's size, which is immutable."""
    storage = cluster.spec["storage"]
    claim = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": storage["size"]}},
    }
    for existing in live["spec"].get("volumeClaimTemplates", []) if live else []:
        claim["resources"] = existing["spec"]["resources"]
    if "storageClassName" in storage:
        claim["storageClassName"] = storage["storageClassName"]
    spec = {
        "replicas": size,
        "serviceName": cluster.peer_service,
        "selector": {"matchLabels": cluster.selector},
        # No pod is ready without a quorum, so they must start together.
        "podManagementPolicy": "Parallel",
        "updateStrategy": {"type": "OnDelete"},
        "persistentVolumeClaimRetentionPolicy": {
            "whenDeleted": storage["deletionPolicy"],
            "whenScaled": "Retain",
        },
        "template": template,
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
    }
    return _owned_manifest(cluster, "apps/v1", "StatefulSet", cluster.name, spec=spec)


def _owned_manifest(
    cluster: Cluster, api_version: str, kind: str, name: str, **body: object
) -> Json:
    owner = {
        "apiVersion": f"{GROUP}/{VERSION}",
        "kind": "SprawlCluster",
        "name": cluster.name,
        "uid": cluster.uid,
        "controller": True,
    }
    metadata = {"name": name, "labels": cluster.labels, "ownerReferences": [owner]}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **body}
