"""The FastAPI example, and the Express example on the package that ``npm pack`` builds."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager

import httpx
import pytest

from sprawl.client.sync import Client
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.testing import Node
from tests.support.ports import free_port
from tests.support.programs.child_process import wait_for
from tests.support.programs.shell import ROOT
from tests.support.programs.transcript import parse_steps
from tests.support.security.tls import TlsNode

pytestmark = pytest.mark.long
JAVASCRIPT = pytest.mark.needs("javascript-client")


@pytest.fixture
def node(tmp_path):
    with Node(tmp_path / "node") as running:
        yield running


@contextmanager
def serving(command, port, log, node, cwd):
    environment = os.environ | {"SPRAWL_URL": node.url, "PORT": str(port)}
    with (
        log.open("w") as output,
        subprocess.Popen(command, env=environment, cwd=cwd, stdout=output, stderr=output) as app,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60) as http,
    ):

        def is_up():
            assert app.poll() is None, log.read_text()
            try:
                return http.get("/").status_code == 404
            except httpx.TransportError:
                return False

        try:
            wait_for(is_up, "the app")
            yield http
            http.close()
            app.send_signal(signal.SIGINT)
            assert app.wait(60) == 0, log.read_text()
        finally:
            app.kill()


@pytest.mark.parametrize("framework", ["fastapi", pytest.param("express", marks=JAVASCRIPT)])
def test_example_queues_delays_and_waits_for_jobs(request, framework, node, tmp_path):
    port, log, cwd = free_port(), tmp_path / "app.log", ROOT / "examples"
    command = [sys.executable, "-m", "uvicorn", "--port", str(port), "fastapi_app:app"]
    if framework == "express":
        cwd = request.getfixturevalue("project")
        command = ["node", shutil.copy(ROOT / "examples/express_app.mjs", cwd)]
    with serving(command, port, log, node, cwd) as http:
        queued = http.post("/emails", json={"to": "a@example.com", "subject": "one"})
        assert (queued.status_code, queued.json()["offset"]) == (202, 0)
        wait_for(lambda: "sent one to a@example.com" in log.read_text(), "the first email")
        http.post("/emails?delay_s=600", json={"to": "b@example.com", "subject": "two"})
        sent = http.post("/emails/now", json={"to": "c@example.com", "subject": "three"})
        assert sent.json() == {"sent_to": "c@example.com"}
        failed = http.post("/emails/now", json={"to": "nobody", "subject": "four"})
        assert failed.status_code == 422 and "nobody is not an address" in failed.json()["detail"]
    with Client(node.url) as client:
        details = client.subscriptions().get("mailer")
    assert (details.delayed, details.in_flight) == (1, 0)


@JAVASCRIPT
def test_manual_program_compiles_and_prints_the_documented_output(project, compiled_client, node):
    section = (ROOT / "docs/client.md").read_text().split("\n## JavaScript\n")[1]
    program, command = parse_steps(section)
    (project / program.name).write_text(program.text.replace("http://localhost:8080", node.url))
    output = subprocess.check_output(command.line.split(), cwd=project, text=True, timeout=60)
    assert output == command.output
    options = {"module": "nodenext", "strict": True, "checkJs": True, "noEmit": True, "types": []}
    config = {"compilerOptions": options, "include": [program.name]}
    (project / "tsconfig.json").write_text(json.dumps(config))
    subprocess.run([compiled_client / "node_modules/.bin/tsc"], cwd=project, check=True)


@JAVASCRIPT
def test_the_environment_configures_tls_and_a_token_file(project, tmp_path):
    token = create_token(tmp_path / "auth.conf", Principal(name="app", publish=("t",)))
    (tmp_path / "token").write_text(token + "\n")
    program = """
        import { Client } from "sprawl-client";
        console.log((await Client.fromEnv().call("GET", "/v1/whoami")).name);
    """
    with TlsNode(tmp_path, SPRAWL_AUTH_FILE=tmp_path / "auth.conf") as node:
        node.start()
        environment = os.environ | {
            "SPRAWL_URL": node.url,
            "SPRAWL_CA_FILE": str(node.ca.file),
            "SPRAWL_TOKEN_FILE": str(tmp_path / "token"),
        }
        command = ["node", "--input-type=module", "--eval", program]
        assert (
            subprocess.check_output(command, cwd=project, env=environment, timeout=50) == b"app\n"
        )
