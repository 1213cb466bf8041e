"""A running client uses a certificate that was renewed on disk for its next connection."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from sprawl.client import sync
from sprawl.errors import ConnectionFailed
from tests.support.programs.shell import ROOT
from tests.support.security.tls import Authority, TlsNode

pytestmark = pytest.mark.long

# Publishes once for each line of input, and prints whether that succeeded.
PUBLISHER = f"""
import {{ createInterface }} from "node:readline";
import {{ Client }} from "{ROOT}/clients/js/dist/node.js";
const client = Client.fromEnv({{ timeoutMs: 2_000 }});
console.log("ready");
for await (const _ of createInterface({{ input: process.stdin }})) {{
  console.log(await client.publish("t", "x").then(() => "stored", () => "failed"));
}}
await client.close();
"""


@pytest.fixture
def clients(tmp_path):
    return Authority(tmp_path, "clients")


@pytest.fixture
def tls_node(tmp_path, clients):
    with TlsNode(tmp_path, SPRAWL_TLS_CLIENT_CA=clients.file) as node:
        node.start()
        yield node


@pytest.fixture
def ca_file(tmp_path, tls_node):
    """The client's own copy of the node's CA certificate."""
    return Path(shutil.copy(tls_node.ca.file, tmp_path / "trusted.pem"))


def check_renewal(node, clients, files, ca_file, publish):
    """Renew the expired certificate in ``files``, and then leave other renewals half done."""
    assert not publish()
    assert clients.issue("app") == files
    assert publish()
    clients.issue("next")[0].replace(files[0])
    node.stop()
    node.start()
    assert publish()
    clients.issue("app")
    ca_file.write_text(ca_file.read_text()[:100])
    node.stop()
    node.start()
    assert publish()


def test_python_client_reloads_its_certificate(tls_node, clients, ca_file):
    cert, key = clients.issue("app", age_days=40)
    with sync.Client(tls_node.url, ca_file=ca_file, cert_file=cert, key_file=key) as client:

        def publish():
            try:
                return client.publish("t", "x")
            except ConnectionFailed:
                return None

        check_renewal(tls_node, clients, (cert, key), ca_file, publish)


@pytest.mark.needs("javascript-client")
@pytest.mark.usefixtures("compiled_client")
def test_javascript_client_reloads_its_certificate(tls_node, clients, ca_file):
    cert, key = clients.issue("app", age_days=40)
    environment = os.environ | {
        "SPRAWL_URL": tls_node.url,
        "SPRAWL_CA_FILE": str(ca_file),
        "SPRAWL_CERT_FILE": str(cert),
        "SPRAWL_KEY_FILE": str(key),
    }
    command = ["node", "--input-type=module", "-e", PUBLISHER]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=environment, **pipes) as program:

        def publish():
            print(file=program.stdin, flush=True)
            return program.stdout.readline() == "stored\n"

        assert program.stdout.readline() == "ready\n"
        check_renewal(tls_node, clients, (cert, key), ca_file, publish)
