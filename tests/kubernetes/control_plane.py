"""A private Kubernetes control plane on loopback.

Every program gets an explicit kubeconfig and a minimal environment, so none can find another cluster.
"""

import json
import secrets
import ssl
import subprocess
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial

import httpx

from sprawl.security.authority import create_authority, issue
from tests.support.polling import until
from tests.support.ports import free_ports

_CONTROLLERS = (
    "statefulset,deployment,replicaset,disruption,garbagecollector,"
    "persistentvolume-binder,pvc-protection"
)


wait_for = partial(until, timeout_s=420, interval_s=0.3)


class ControlPlane(ExitStack):
    """etcd, the API server with RBAC and an audit log, the controller manager and the scheduler."""

    def __init__(self, programs, directory):
        super().__init__()
        self.programs, self.directory = programs, directory
        self._environment = {"HOME": str(directory), "KUBECONFIG": str(directory / "admin.conf")}

    def start(self):
        port, etcd_port, peer_port = free_ports(3)
        self.url = f"https://127.0.0.1:{port}"
        etcd, peer = f"http://127.0.0.1:{etcd_port}", f"http://127.0.0.1:{peer_port}"
        token = secrets.token_hex()
        self._write_files(token)
        self._spawn(
            f"etcd --data-dir=etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} "
            f"--listen-peer-urls={peer} --initial-advertise-peer-urls={peer} "
            f"--initial-cluster=default={peer} --unsafe-no-fsync"
        )
        self._spawn(
            f"kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={port} "
            "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none "
            "--tls-cert-file=tls.crt --tls-private-key-file=tls.key --token-auth-file=tokens.csv "
            "--service-account-key-file=tls.crt --service-account-signing-key-file=tls.key "
            f"--service-account-issuer={self.url} --authorization-mode=RBAC "
            "--service-cluster-ip-range=10.96.0.0/24 "
            "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition "
            "--audit-policy-file=audit.json --audit-log-path=audit.log"
        )
        client = httpx.Client(
            base_url=self.url,
            verify=ssl.create_default_context(cafile=self.directory / "ca.crt"),
            headers={"Authorization": f"Bearer {token}"},
            timeout=60,
            trust_env=False,
        )
        self.http = self.enter_context(client)
        wait_for(self._is_ready, (self.directory / "kube-apiserver.log").read_text)
        common = "--kubeconfig=admin.conf --secure-port=0 --leader-elect=false"
        self._spawn(
            f"kube-controller-manager {common} --controllers={_CONTROLLERS} "
            "--flex-volume-plugin-dir=plugins --pvclaimbinder-sync-period=2s"
        )
        self._spawn(f"kube-scheduler {common}")

    def write_kubeconfig(self, path, token):
        cluster = {"server": self.url, "certificate-authority": str(self.directory / "ca.crt")}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        path.write_text(json.dumps(config))

    def run(self, program, *arguments, stdin="", status=0):
        """Run kubectl or helm as the administrator, and return its output."""
        result = subprocess.run(
            [self.programs / program, "--kubeconfig", self.directory / "admin.conf", *arguments],
            env=self._environment,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr

    def request(self, method, path, body=None):
        """Return the response body, or None if a GET finds nothing."""
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        response = self.http.request(method, path, json=body, headers=headers)
        if method == "GET" and response.status_code == 404:
            return None
        if response.is_error:
            raise httpx.HTTPStatusError(response.text, request=response.request, response=response)
        return response.json()

    def operator_requests(self):
        """Return the verb, path and status of each request by a service account."""
        lines = (self.directory / "audit.log").read_text().split("\n")[:-1]
        return [
            (e["verb"], e["requestURI"], e["responseStatus"]["code"])
            for e in map(json.loads, lines)
        ]

    def _write_files(self, token):
        authority = create_authority("Test CA", datetime.now(UTC))
        pair = issue(authority, "kube-apiserver", ["127.0.0.1"], datetime.now(UTC), 1)
        policy = {
            "apiVersion": "audit.k8s.io/v1",
            "kind": "Policy",
            "omitStages": ["RequestReceived"],
            "rules": [{"level": "Metadata", "userGroups": ["system:serviceaccounts"]}],
        }
        for name, text in {
            "ca.crt": authority.certificate_pem,
            "tls.crt": pair.certificate_pem,
            "tls.key": pair.key_pem,
            "tokens.csv": f"{token},admin,admin,system:masters\n",
            "audit.json": json.dumps(policy),
        }.items():
            (self.directory / name).write_text(text)
        self.write_kubeconfig(self.directory / "admin.conf", token)

    def _spawn(self, command):
        program, *arguments = command.split()
        with (self.directory / f"{program}.log").open("wb") as log:
            process = subprocess.Popen(
                [self.programs / program, *arguments],
                cwd=self.directory,
                env=self._environment,
                stdout=log,
                stderr=log,
            )
        self.callback(process.wait)
        self.callback(process.kill)

    def _is_ready(self):
        with suppress(httpx.TransportError):
            return self.http.get("/readyz").is_success
        return False
