"""Build the pod template. It does not depend on the cluster's size, so scaling restarts no pod."""

from typing import Final

from sprawl.operator.cloud import TOKEN_MOUNT, TOKEN_VOLUME, cloud_variables, needs_token
from sprawl.operator.credentials import CA_BUNDLE, CLOUD_KEYS
from sprawl.operator.kafka_listeners import listener_variables, listeners
from sprawl.operator.model import (
    GROUP,
    RESTART_ANNOTATION,
    ZONE_ANNOTATION,
    ZONE_LABEL,
    Cluster,
    Json,
)

_USER_ID: Final = 10001
_DATA_PATH: Final = "/data"
_TMP_PATH: Final = "/tmp"  # noqa: S108 # a private volume
_SECRETS_PATH: Final = "/etc/sprawl"
_PUSH_SECRETS: Final = "/etc/push"
_SECRETS_MOUNT: Final = {"name": "secrets", "mountPath": _SECRETS_PATH, "readOnly": True}
_HELPER_RESOURCES: Final = {
    "requests": {"cpu": "100m", "memory": "128Mi"},
    "limits": {"cpu": "100m", "memory": "128Mi"},
}
_SCHEDULING: Final = (
    "imagePullSecrets",
    "nodeSelector",
    "priorityClassName",
    "serviceAccountName",
    "tolerations",
)
# A pod cannot read its host's labels, so the operator copies the zone to an annotation. The wait is
# bounded because pods must be able to start while the operator is down.
_AWAIT_ZONE: Final = (
    f'n=60; until grep -q "^{ZONE_ANNOTATION}=" /etc/pod/annotations || [ "$n" = 0 ]; '
    "do sleep 1; n=$((n - 1)); done"
)


def client_ports(cluster: Cluster) -> dict[str, int]:
    """Return the ports of the client service by name."""
    names = ["http", "kafka"] if cluster.spec["kafka"]["enabled"] else ["http"]
    ports = {name: cluster.spec["ports"][name] for name in names}
    # Helm does not upgrade CRDs, so the field may be missing.
    sqs = cluster.spec.get("sqs", {})
    return ports | ({"sqs": sqs["port"]} if sqs.get("enabled") else {})


def pod_template(cluster: Cluster, cloud_digest: str) -> Json:
    """Return a template that meets the restricted Pod Security Standard."""
    pod, push = cluster.spec.get("pod", {}), cluster.spec.get("pushSecretName")
    await_zone = _container(cluster, "await-zone") | {
        "command": ["sh", "-c", _AWAIT_ZONE],
        "volumeMounts": [{"name": "pod", "mountPath": "/etc/pod"}],
    }
    annotations = {"path": "annotations", "fieldRef": {"fieldPath": "metadata.annotations"}}
    sidecars = [] if cluster.has_authentication else [_admin_proxy(cluster)]
    labels = pod.get("labels", {}) | cluster.labels
    for listener in listeners(cluster):
        labels |= listener.pod_labels
    return {
        "metadata": {
            "labels": labels,
            "annotations": _annotations(pod, cloud_digest),
        },
        "spec": {
            **{key: pod[key] for key in _SCHEDULING if key in pod},
            "enableServiceLinks": False,
            "automountServiceAccountToken": False,
            "terminationGracePeriodSeconds": 60,
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": _USER_ID,
                "runAsGroup": _USER_ID,
                "fsGroup": _USER_ID,
                "fsGroupChangePolicy": "OnRootMismatch",
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "topologySpreadConstraints": [
                {
                    "maxSkew": 1,
                    "topologyKey": ZONE_LABEL,
                    "whenUnsatisfiable": "ScheduleAnyway",
                    "labelSelector": {"matchLabels": cluster.selector},
                }
            ],
            "affinity": _host_anti_affinity(cluster) | pod.get("affinity", {}),
            "initContainers": [await_zone],
            "containers": [_node_container(cluster), *sidecars],
            "volumes": [
                {
                    "name": "secrets",
                    "secret": {"secretName": cluster.node_secret, "defaultMode": 0o440},
                },
                {"name": "pod", "downwardAPI": {"items": [annotations]}},
                {"name": "tmp", "emptyDir": {}},
                {
                    "name": "push",
                    **(
                        {"secret": {"secretName": push, "defaultMode": 0o440}}
                        if push
                        else {"emptyDir": {}}
                    ),
                },
                *([TOKEN_VOLUME] if needs_token(cluster) else []),
            ],
        },
    }


def _annotations(pod: Json, cloud_digest: str) -> Json:
    annotations: Json = pod.get("annotations", {}) | {f"{GROUP}/cloud-keys": cloud_digest}
    if RESTART_ANNOTATION in annotations:
        # Otherwise, every new pod would request another restart.
        annotations[f"{GROUP}/restarted"] = annotations.pop(RESTART_ANNOTATION)
    return annotations


def _host_anti_affinity(cluster: Cluster) -> Json:
    """Prefer separate hosts. A second spread constraint would ignore hosts without a zone."""
    term = {
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": {"matchLabels": cluster.selector},
    }
    preferred = [{"weight": 100, "podAffinityTerm": term}]
    return {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}


def _container(cluster: Cluster, name: str) -> Json:
    return {
        "name": name,
        "image": cluster.spec["image"],
        "imagePullPolicy": cluster.spec["imagePullPolicy"],
        "resources": _HELPER_RESOURCES,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }


def _node_container(cluster: Cluster) -> Json:
    ports = cluster.spec["ports"]
    tcp = client_ports(cluster) | {"health": ports["health"], "peer": ports["peer"]}
    tcp |= {listener.port_name: listener.spec["port"] for listener in listeners(cluster)}
    scheme = "HTTPS" if cluster.has_tls else "HTTP"
    alive = {"httpGet": {"path": "/status", "port": "http", "scheme": scheme}, "timeoutSeconds": 5}
    return _container(cluster, "sprawl") | {
        "resources": cluster.spec["resources"],
        "env": _environment_variables(cluster),
        "ports": [
            *({"name": name, "containerPort": port} for name, port in tcp.items()),
            {"name": "gossip", "containerPort": ports["peer"], "protocol": "UDP"},
        ],
        # Let services remove the endpoint before the node stops accepting connections.
        "lifecycle": {"preStop": {"exec": {"command": ["sleep", "5"]}}},
        # Reading the index of a large log takes minutes.
        "startupProbe": alive | {"periodSeconds": 2, "failureThreshold": 1_800},
        "livenessProbe": alive | {"periodSeconds": 10, "failureThreshold": 6},
        "readinessProbe": {
            "httpGet": {"path": "/ready", "port": "health"},
            "periodSeconds": 2,
            "timeoutSeconds": 3,
        },
        "volumeMounts": [
            {"name": "data", "mountPath": _DATA_PATH},
            {"name": "tmp", "mountPath": _TMP_PATH},
            {"name": "push", "mountPath": _PUSH_SECRETS, "readOnly": True},
            _SECRETS_MOUNT,
            *([TOKEN_MOUNT] if needs_token(cluster) else []),
        ],
    }


def _admin_proxy(cluster: Cluster) -> Json:
    ports = cluster.spec["ports"]
    return _container(cluster, "admin-proxy") | {
        "command": ["/app/venv/bin/python", "-m", "sprawl.operator.admin_proxy"],
        "args": ["$(POD_IP)", str(ports["admin"]), str(ports["http"]), _SECRETS_PATH],
        "env": [{"name": "POD_IP", "valueFrom": _field_ref("status.podIP")}],
        "ports": [{"name": "admin", "containerPort": ports["admin"]}],
        "volumeMounts": [_SECRETS_MOUNT],
    }


def _field_ref(path: str) -> Json:
    return {"fieldRef": {"fieldPath": path}}


def _environment_variables(cluster: Cluster) -> list[Json]:
    """Return the node's environment.

    The node id is left unset, so it lives on the volume: an empty volume joins as a new member.
    """
    spec, ports = cluster.spec, cluster.spec["ports"]
    sources = {
        "SPRAWL_BIND_ADDR": _field_ref("status.podIP"),
        "SPRAWL_ADVERTISE_ADDR": _field_ref("status.podIP"),
        "SPRAWL_HOST_LABEL": _field_ref("spec.nodeName"),
        "SPRAWL_ZONE": _field_ref(f"metadata.annotations['{ZONE_ANNOTATION}']"),
        "SPRAWL_CLUSTER_SEEDS": {"configMapKeyRef": {"name": cluster.config_map, "key": "seeds"}},
        "SPRAWL_BOOTSTRAP_EXPECT": {
            "configMapKeyRef": {"name": cluster.config_map, "key": "bootstrap-expect"}
        },
        "POD": _field_ref("metadata.name"),
    }
    values = {
        "SPRAWL_BIND_PORT": ports["peer"],
        "SPRAWL_HTTP_PORT": ports["http"],
        "SPRAWL_HEALTH_PORT": ports["health"],
        "SPRAWL_PUSH_SECRETS_DIR": _PUSH_SECRETS,
        "SPRAWL_DATA_DIR": _DATA_PATH,
        "SPRAWL_CLUSTER_SECRET_FILE": f"{_SECRETS_PATH}/cluster.secret",
    }
    if cluster.has_tls:
        values["SPRAWL_TLS_CERT"] = f"{_SECRETS_PATH}/server-tls.crt"
        values["SPRAWL_TLS_KEY"] = f"{_SECRETS_PATH}/server-tls.key"
        values["SPRAWL_CLUSTER_TLS_DIR"] = _SECRETS_PATH
    if cluster.has_authentication:
        values["SPRAWL_AUTH_FILE"] = f"{_SECRETS_PATH}/auth.conf"
    if spec["kafka"]["enabled"]:
        values["SPRAWL_KAFKA_PORT"] = ports["kafka"]
        values["SPRAWL_KAFKA_ADVERTISE_ADDR"] = f"$(POD).{cluster.peer_domain}"
    if sqs_port := client_ports(cluster).get("sqs"):
        values["SPRAWL_SQS_PORT"] = sqs_port
        if cluster.has_authentication and not cluster.has_tls:
            values["SPRAWL_SQS_PLAIN_HOSTS"] = ",".join(cluster.dns_names)
    if "caSecretName" in spec:
        values["SSL_CERT_FILE"] = f"{_SECRETS_PATH}/{CA_BUNDLE}"
    values |= listener_variables(cluster) | cloud_variables(cluster)
    if keys_secret := spec.get("cloud", {}).get("secretName"):
        for variable, key in CLOUD_KEYS.items():
            sources[variable] = {"secretKeyRef": {"name": keys_secret, "key": key}}
    managed: list[Json] = [
        *({"name": name, "valueFrom": source} for name, source in sources.items()),
        *({"name": name, "value": str(value)} for name, value in values.items()),
    ]
    # The schema rejects overrides of the variables that the operator depends on.
    return list({entry["name"]: entry for entry in (*managed, *spec.get("env", []))}.values())
