"""Run the manual's multi-step procedures as written, with temporary paths and free ports."""

import secrets
from contextlib import closing

import httpx
import pytest

from tests.support.programs.shell import ROOT, Workspace, blocks_of

pytestmark = pytest.mark.needs("curl")

PORTS = [(8080, 8081, 7946), (8082, 8083, 7947), (8084, 8085, 7948)]


@pytest.fixture
def shell(tmp_path):
    with closing(Workspace(tmp_path, [port for node in PORTS for port in node])) as workspace:
        yield workspace


def examples(page, language="sh"):
    return blocks_of((ROOT / "docs" / page).read_text(), language)


def start(shell, command, node=0):
    http, health, peer = PORTS[node]
    addresses = "-httpAddr=127.0.0.1 -bindAddr=127.0.0.1"
    ports = f"-httpPort={http} -healthPort={health} -bindPort={peer}"
    return shell.start(f"{command.strip()} {addresses} {ports}")


def wait_ready(shell, process, node=0):
    probe = f"curl -f http://localhost:{PORTS[node][0]}/ready"
    process.until(lambda: shell.run(probe).status == 0, "a ready node")
    return process


def run(shell, script):
    result = shell.run(f"set -e\n{script}")
    assert result.status == 0, result
    return result.stdout


def publish(shell, payload):
    run(shell, f"curl -f -d {payload} http://localhost:8080/v1/topics/orders/messages")


def payloads(shell, port=8080):
    page = httpx.get(f"{shell.url(port)}/v1/topics/orders/messages", timeout=60).json()
    assert "messages" in page, page
    return [message["payload"] for message in page["messages"]]


def test_backup_and_restore(shell):
    script = examples("backup.md")[0].replace("/backups/", "").replace("/var/lib/sprawl", "copy")
    *steps, restart = script.splitlines()
    original = wait_ready(shell, start(shell, "sprawl"))
    publish(shell, "saved")
    # The restore must name the peer port, because the test replaces the default one.
    run(shell, "\n".join(steps) + " --bindPort 7946")
    original.interrupted()
    wait_ready(shell, start(shell, restart))
    assert payloads(shell) == ["saved"]


def test_undelete(shell):
    plain, renaming = [block for block in examples("topics.md") if "undelete" in block]
    wait_ready(shell, start(shell, "sprawl"))
    delete = "curl -f -X DELETE http://localhost:8080/v1/topics/orders"
    publish(shell, "old")
    run(shell, delete)
    assert "orders" in run(shell, plain)
    assert payloads(shell) == ["old"]
    run(shell, delete)
    publish(shell, "new")
    run(shell, renaming)
    assert len(httpx.get(f"{shell.url(8080)}/v1/topics").json()["topics"]) == 2


def test_batch_publishes(shell):
    (script,) = [block for block in examples("http.md") if "orders.ndjson" in block]
    (shell.directory / "orders.ndjson").write_text('{"payload":"line"}\n')
    wait_ready(shell, start(shell, "sprawl"))
    run(shell, f"URL=http://localhost:8080/v1/topics/orders/messages\n{script}")
    assert payloads(shell) == ["text", '{"total":3}', "line"]


def test_three_nodes_form_a_cluster(shell):
    (shell.directory / "secret").write_text(secrets.token_hex(32) + "\n")
    script = examples("clustering.md")[0].replace("/etc/sprawl/", "")
    for number, (*_, peer) in enumerate(PORTS, 1):
        script = script.replace(f"node{number}:7946", f"127.0.0.1:{peer}")
    nodes = [start(shell, f"{script.strip()} -diskStoragePath=data{n}", n) for n in range(3)]
    for number, process in enumerate(nodes):
        wait_ready(shell, process, number)
    run(shell, "sprawlctl pub orders shared")
    nodes[2].until(
        lambda: "shared" in shell.run("curl localhost:8084/v1/topics/orders/messages").stdout,
        "the message",
    )
