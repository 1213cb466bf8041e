"""The pods of the operator and of the plain manifest start and pass their probes."""

import re

import pytest
import yaml

from sprawl.security.redaction import TOKEN_PREFIX
from sprawl.security.rules import hash_token
from tests.support.cloud import servers
from tests.support.cloud.credentials_server import (
    ROLE_ARN,
    credentials_server,
    restricted_credentials,
)
from tests.support.polling import until
from tests.support.ports import free_ports
from tests.support.programs.local_pod import ROOT, render, running
from tests.support.security import pki

pytestmark = [pytest.mark.long, pytest.mark.needs("openssl")]
AUTH_FILE = f"token shop publish=orders sha256={hash_token(TOKEN_PREFIX + 'a' * 43)}\n"


@pytest.fixture
def ports():
    return dict(zip(("http", "health", "peer", "kafka", "admin"), free_ports(5), strict=True))


@pytest.fixture
def files(tmp_path):
    return pki.generate("openssl", tmp_path / "pki")


@pytest.fixture
def supplied(files):
    data = {name: (files.folder / name).read_text() for name in ("tls.crt", "tls.key", "ca.crt")}
    return data | {"auth.conf": AUTH_FILE}


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("has_authentication", [False, True])
def test_options_give_a_node_that_starts(tmp_path, ports, supplied, has_tls, has_authentication):
    own, off = {"secretName": "mine"}, {"enabled": False}
    spec = {
        "ports": ports,
        "tls": own | {"dnsNames": ["*.example.test"], "validityDays": 1} if has_tls else off,
        "authentication": own if has_authentication else off,
        "kafka": {"enabled": True},
        "pushSecretName": "mine",
        "caSecretName": "mine",
        "env": [{"name": "SPRAWL_LOG_LEVEL", "value": "info"}],
    }
    with running(*render(spec, {"mine": supplied}), tmp_path) as http:
        response = http.get(f"http{'s' * has_tls}://127.0.0.1:{ports['http']}/v1/topics")
        assert response.status_code == (401 if has_authentication else 200)


@pytest.mark.needs("minio")
@pytest.mark.parametrize("mode", ["web-identity", "instance-role"])
def test_a_role_from_an_endpoint_with_a_private_ca_reaches_the_bucket(
    tmp_path, ports, files, supplied, mode
):
    with (
        servers.minio(tmp_path / "minio") as place,
        credentials_server(
            restricted_credentials(place, "messages"), tmp_path, files.server_context()
        ) as server,
    ):
        cloud = {"endpoint": place.url, "bucket": "messages", "credentials": mode}
        cloud["credentialsEndpoint"] = server.url
        if mode == "web-identity":
            cloud["roleArn"] = ROLE_ARN
        pod, secrets = render(
            {"ports": ports, "cloud": cloud, "caSecretName": "mine"}, {"mine": supplied}
        )
        with running(pod, secrets, tmp_path) as http:
            http.base_url = f"https://127.0.0.1:{ports['http']}"
            http.headers["Authorization"] = f"Bearer {secrets['events-admin']['token']}"
            until(lambda: http.post("/v1/topics/orders/messages", content=b"hello").is_success)
            move = {"topic": "orders", "tier": "cloud"}
            until(lambda: http.post("/store/tiers", json=move).is_success)
            until(lambda: http.get("/v1/tiers").json()["tiers"][-1]["segments"])
            until(lambda: http.get("/v1/tiers").json()["tiers"][-1]["atomic_fencing"])


@pytest.mark.parametrize("enabled", ["", "AUTH", "AUTH|TLS"])
def test_plain_manifest_passes_its_probes(tmp_path, ports, supplied, enabled):
    text = (ROOT / "deploy/kubernetes/sprawl.yaml").read_text()
    text = re.sub(rf"# (- {{ name: SPRAWL_({enabled})_)", r"\1", text)
    scheme = "https" if "TLS" in enabled else "http"
    text = text.replace("scheme: HTTP", f"scheme: {scheme.upper()}")
    *_, stateful_set = yaml.safe_load_all(text)
    secrets = {"sprawl-cluster": {"secret": "s" * 32}, "sprawl-access": supplied}
    overrides = {
        "SPRAWL_HTTP_PORT": str(ports["http"]),
        "SPRAWL_HEALTH_PORT": str(ports["health"]),
        "SPRAWL_BIND_PORT": str(ports["peer"]),
        "SPRAWL_CLUSTER_SEEDS": "",
        "SPRAWL_BOOTSTRAP_EXPECT": "1",
    }
    with running(stateful_set["spec"]["template"]["spec"], secrets, tmp_path, overrides) as http:
        response = http.get(f"{scheme}://127.0.0.1:{ports['http']}/v1/topics")
        assert response.status_code == (401 if enabled else 200)
