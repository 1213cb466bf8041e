"""The Compose and Kubernetes files in ``deploy/`` are schema-valid and consistent."""

import json
import subprocess
import sys
from pathlib import Path
from stat import S_IMODE
from typing import Any

import jsonschema_rs
import pytest
import yaml

from sprawl.node.network.peer_settings import secret_warnings
from sprawl.settings import Settings, load, parse_flags
from tests.support.compose import Compose

ROOT = Path(__file__).resolve().parents[3]
SCHEMAS = Path(__file__).parent / "schemas"
COMPOSE = Compose(ROOT / "deploy/compose.yaml")
SEEDS = ("sprawl1:7946", "sprawl2:7946", "sprawl3:7946")
RESOURCES: list[dict[str, Any]] = [
    resource
    for path in sorted((ROOT / "deploy/kubernetes").glob("*.yaml"))
    for resource in yaml.safe_load_all(path.read_text())
]


def schema(name: str) -> dict[str, Any]:
    loaded: dict[str, Any] = json.loads((SCHEMAS / f"{name}.json").read_text())
    return loaded


def one(kind: str, name: str = "sprawl") -> dict[str, Any]:
    """Return the resource with this kind and name."""
    (found,) = [r for r in RESOURCES if (r["kind"], r["metadata"]["name"]) == (kind, name)]
    return found


def settings_of(environment: dict[str, str]) -> Settings:
    """Parse the variables as node settings and check that there are no warnings."""
    loaded = load(parse_flags([]), environment)
    assert loaded.warnings == ()
    return loaded.settings


def test_compose_file_matches_schema() -> None:
    jsonschema_rs.validate(schema("compose"), COMPOSE.document)
    with pytest.raises(jsonschema_rs.ValidationError):
        jsonschema_rs.validate(schema("compose"), COMPOSE.document | {"service": {}})


@pytest.mark.parametrize("number", [1, 2, 3])
def test_compose_file_has_expected_nodes_and_ports(number: int) -> None:
    service = COMPOSE.services[f"sprawl{number}"]
    assert service["ports"][:2] == [
        f"127.0.0.1:{18_079 + number}:8080",
        f"127.0.0.1:{17_945 + number}:7946",
    ]
    settings = settings_of(COMPOSE.environment(f"sprawl{number}"))
    assert (settings.node_id, settings.seeds) == (f"node{number}", SEEDS)
    assert settings.bootstrap_expect == len(SEEDS)
    assert (settings.http_port, settings.bind_port) == (8080, 7946)
    assert not settings.has_cloud


def test_compose_file_can_enable_minio() -> None:
    asked = {"SPRAWL_STORAGE_CLOUD_ENABLED": "true", "MINIO_ROOT_PASSWORD": "other"}
    settings = settings_of(COMPOSE.environment("sprawl1", asked))
    assert settings.has_cloud
    store = COMPOSE.environment("minio", asked)
    assert settings.s3_secret_key == store["MINIO_ROOT_PASSWORD"] == "other"
    assert settings.s3_access_key == store["MINIO_ROOT_USER"]


@pytest.mark.parametrize("is_old", [False, True])
def test_compose_file_creates_group_readable_secret(tmp_path: Path, is_old: bool) -> None:
    service, secret = COMPOSE.services["secret"], tmp_path / "cluster"
    assert service["user"] == "0:10001" and "USER 10001:10001" in (ROOT / "Dockerfile").read_text()
    if is_old:
        secret.write_text("the one from before\n")
        secret.chmod(0o644)
    (program,) = service["command"]
    program = program.replace("/secret", str(tmp_path))
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
    assert S_IMODE(secret.stat().st_mode) == 0o440
    assert secret_warnings(settings_of({"SPRAWL_CLUSTER_SECRET_FILE": str(secret)})) == ()


@pytest.mark.parametrize(
    "resource", RESOURCES, ids=lambda r: f"{r['kind']}-{r['metadata']['name']}"
)
def test_kubernetes_resources_match_schema(resource: dict[str, Any]) -> None:
    known = schema("kubernetes")
    validator = jsonschema_rs.validator_for(
        {"$defs": known["$defs"], "$ref": f"#/$defs/{resource['kind']}"}
    )
    validator.validate(resource)
    assert not validator.is_valid(resource | {"specs": {}})


def test_services_select_the_pods() -> None:
    stateful = one("StatefulSet")["spec"]
    template = stateful["template"]
    (container,) = template["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert ports.items() >= {"gossip": 7946, "raft": 7947, "http": 8080, "health": 8081}.items()
    labels = template["metadata"]["labels"]
    assert stateful["replicas"] == 3
    assert stateful["selector"]["matchLabels"] == labels
    assert one("PodDisruptionBudget")["spec"]["selector"]["matchLabels"] == labels
    headless, balancer = one("Service"), one("Service", "sprawl-lb")
    for service in (headless, balancer):
        assert service["spec"]["selector"] == labels
        assert all(
            port.get("targetPort", port["name"]) in ports for port in service["spec"]["ports"]
        )
    assert headless["spec"]["clusterIP"] == "None"
    probes = [container[f"{name}Probe"]["httpGet"] for name in ("readiness", "liveness")]
    assert [(probe["path"], ports[probe["port"]]) for probe in probes] == [
        ("/ready", 8081),
        ("/status", 8080),
    ]


def test_unauthenticated_nodes_are_not_exposed() -> None:
    types = {r["spec"].get("type", "ClusterIP") for r in RESOURCES if r["kind"] == "Service"}
    assert types == {"ClusterIP"}
    ports = [port for service in COMPOSE.services.values() for port in service.get("ports", ())]
    assert {port.partition(":")[0] for port in ports} == {"127.0.0.1"}


def test_pods_discover_each_other() -> None:
    stateful = one("StatefulSet")
    (container,) = stateful["spec"]["template"]["spec"]["containers"]
    known = {"metadata.name": "sprawl-0", "status.podIP": "10.1.2.3"}
    environment = {}
    for variable in container["env"]:
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            environment[variable["name"]] = known[source["fieldRef"]["fieldPath"]]
        else:
            environment[variable["name"]] = variable["value"]
    settings = settings_of(environment)
    name, space = stateful["spec"]["serviceName"], stateful["metadata"]["namespace"]
    assert settings.bootstrap_expect == len(settings.seeds)
    assert settings.seeds == tuple(
        f"{stateful['metadata']['name']}-{ordinal}.{name}.{space}.svc.cluster.local:7946"
        for ordinal in range(stateful["spec"]["replicas"])
    )
    assert (settings.bind_addr, settings.advertise_addr) == ("10.1.2.3", "10.1.2.3")
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    volume, _ = stateful["spec"]["template"]["spec"]["volumes"]
    (item,) = volume["secret"]["items"]
    # The nodes read it through their group. Other users have no access.
    assert volume["secret"]["defaultMode"] == 0o440
    pod = stateful["spec"]["template"]["spec"]["securityContext"]
    assert pod["fsGroup"] == pod["runAsGroup"]
    assert settings.cluster_secret_file == f"{mounts[volume['name']]}/{item['path']}"
    (claim,) = stateful["spec"]["volumeClaimTemplates"]
    assert mounts[claim["metadata"]["name"]] == "/data"
    assert str(settings.directory).startswith("/data")
