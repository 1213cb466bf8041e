"""Run the node container of a pod as a local process, without a control plane."""

import os
import re
import subprocess
import sys
from collections import defaultdict
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import httpx
import yaml

from sprawl.operator import credentials
from sprawl.operator.model import Cluster
from sprawl.operator.pod_template import pod_template
from tests.support.polling import until

ROOT = Path(__file__).resolve().parents[3]
TOKEN = "identity-token"
"""The content of every projected service account token."""

_CRD = yaml.safe_load((ROOT / "deploy/helm/sprawl/crds/sprawlclusters.yaml").read_text())
SPEC_SCHEMA = _CRD["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
_FIELDS = {"status.podIP": "127.0.0.1", "metadata.name": "events-0", "spec.nodeName": "host"}


def with_defaults(value, schema=SPEC_SCHEMA):
    """Fill in the CRD's defaults, as the API server does. An unknown field raises KeyError."""
    if "properties" not in schema:
        return value
    fields = schema["properties"]
    defaults = {name: field["default"] for name, field in fields.items() if "default" in field}
    return {name: with_defaults(one, fields[name]) for name, one in (defaults | value).items()}


def render(spec, supplied=None):
    """Return the pod spec and the Secrets for a ``SprawlCluster`` and the user's Secrets."""
    cluster = Cluster("events", "default", "uid", with_defaults({"image": "sprawl"} | spec))
    supplied = supplied or {}
    found = {
        name: {key: text.encode() for key, text in supplied.get(name, {}).items()}
        for name in credentials.input_names(cluster)
    }
    secrets = credentials.desired_secrets(cluster, found, datetime.now(UTC))
    return pod_template(cluster, "digest")["spec"], supplied | secrets


@contextmanager
def running(pod, secrets, folder, overrides=None):
    """Start the node on loopback with only the pod's variables, and wait for all of its probes."""
    container, files = pod["containers"][0], defaultdict(dict)
    for volume in pod["volumes"]:
        if "secret" in volume:
            data = secrets.get(volume["secret"]["secretName"], {})
            paths = {item["key"]: item["path"] for item in volume["secret"].get("items", ())}
            files[volume["name"]] = {paths.get(key, key): text for key, text in data.items()}
        for source in volume.get("projected", {}).get("sources", ()):
            files[volume["name"]][source["serviceAccountToken"]["path"]] = TOKEN
    mounts = {mount["mountPath"]: folder / mount["name"] for mount in container["volumeMounts"]}
    for directory in mounts.values():
        directory.mkdir()
        for name, text in files[directory.name].items():
            (directory / name).write_text(text)

    def resolve(variable):
        match variable.get("valueFrom"):
            case {"fieldRef": reference}:
                return _FIELDS.get(reference["fieldPath"], "")
            case {"secretKeyRef": reference}:
                return secrets[reference["name"]][reference["key"]]
            case {"configMapKeyRef": _}:
                return ""  # A single node needs no seeds.
        text = variable["value"].replace("$(POD)", _FIELDS["metadata.name"])
        return re.sub(f"^({'|'.join(mounts)})", lambda match: str(mounts[match[1]]), text)

    environment = {variable["name"]: resolve(variable) for variable in container["env"]}
    environment |= {"PATH": os.defpath, "SPRAWL_HTTP_ADDR": "127.0.0.1"} | (overrides or {})
    log = folder / "node.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(
            [Path(sys.executable).with_name("sprawl")],
            env=environment,
            stdout=output,
            stderr=output,
        ) as process,
        # Like the kubelet's probes, these send no token and do not verify certificates.
        httpx.Client(verify=False, trust_env=False, timeout=60) as http,
    ):

        def passes(probe):
            assert process.poll() is None, log.read_text()
            port = environment[f"SPRAWL_{probe['port'].upper()}_PORT"]
            url = f"{probe.get('scheme', 'HTTP').lower()}://127.0.0.1:{port}{probe['path']}"
            try:
                return http.get(url).status_code == 200
            except httpx.TransportError:
                return False

        try:
            for kind in ("startup", "readiness", "liveness"):
                until(lambda kind=kind: passes(container[f"{kind}Probe"]["httpGet"]))
            yield http
        finally:
            process.terminate()
