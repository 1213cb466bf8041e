"""Run three nodes with the commands that ``sprawlctl secure init`` prints."""

import asyncio
import contextlib
import io
import os
import shlex
import ssl
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from sprawl.cli.ctl.app import main
from sprawl.client import Client
from sprawl.errors import NotAllowed
from sprawl.security.authority import KeyPair
from tests.support.polling import until
from tests.support.ports import free_ports
from tests.support.security.tls import returns_ok

ENVIRONMENT = {name: text for name, text in os.environ.items() if not name.startswith("SPRAWL_")}
ENVIRONMENT["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


class SecuredCluster:
    def __init__(self, parent):
        self.folder = parent / "Zoë's cluster"
        ports = free_ports(9)
        self.ports = ports[:6:2]
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            assert (
                main(
                    [
                        "secure",
                        "init",
                        str(self.folder),
                        f"--http-port={ports[0]}",
                        f"--bind-port={ports[6]}",
                    ]
                )
                == 0
            )
        commands = [line.strip(" &") for line in printed.getvalue().splitlines() if line[:1] == " "]
        *self.starts, self.source, self.show, self.create_token, self.renew = commands
        self.token = (self.folder / "admin.token").read_text()
        assert self.token.strip() not in printed.getvalue()

    def run(self, command, status=0):
        """Run a shell command as the administrator and return its output."""
        ended = subprocess.run(
            ["sh", "-ec", f"{self.source}; {command}"],
            env=ENVIRONMENT,
            cwd=self.folder.parent,
            capture_output=True,
            text=True,
            check=False,
        )
        assert ended.returncode == status, ended.stdout + ended.stderr
        return ended.stdout + ended.stderr if status else ended.stdout


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    parent = tmp_path_factory.mktemp("secure")
    cluster, log = SecuredCluster(parent), parent / "nodes.log"
    with contextlib.ExitStack() as stack:
        stderr = stack.enter_context(log.open("ab"))
        for command in cluster.starts:
            process = subprocess.Popen(
                ["sh", "-c", f"exec {command}"], env=ENVIRONMENT, cwd=parent, stderr=stderr
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
        until(lambda: all(returns_ok(port + 1, "/ready") for port in cluster.ports))
        yield cluster
    assert "Traceback" not in log.read_text() and cluster.token.strip() not in log.read_text()


@pytest.mark.long
def test_printed_commands_show_the_cluster_and_renew_its_certificates(cluster):
    assert cluster.run(cluster.show).count("active") == 3
    path = cluster.folder / "node2" / "tls.crt"
    old = path.read_text()
    cluster.run(cluster.renew)
    assert path.read_text() != old
    address, ca_file = ("127.0.0.1", cluster.ports[1]), cluster.folder / "ca.crt"
    until(lambda: ssl.get_server_certificate(address, ca_certs=ca_file) == path.read_text())


async def test_client_publishes_to_the_leader_over_tls(cluster):
    url = f"https://localhost:{cluster.ports[2]}"
    async with Client(url, token=cluster.token, ca_file=cluster.folder / "ca.crt") as client:
        async with asyncio.timeout(60):
            while not (pool := client._caller.pool_for("direct", 0)).is_discovered:
                await client.publish("direct", "x")
        assert pool.address.url.startswith("https://127.0.0.1:")
        await client.publish("direct", "x")
        assert client._caller.pool_for("direct", 0) is pool


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "doctor",
        "diagnose",
        "publish -t legacy -m x",
        "test -c 5",
        "tier status",
        "bench pub --duration 1s",
        'backup create saved -n "${SPRAWL_URL%%,*}"',
    ],
)
def test_command_uses_the_credentials(cluster, command):
    file = shlex.quote(str(cluster.folder / "admin.token"))
    assert cluster.run(f"SPRAWL_TOKEN= SPRAWL_TOKEN_FILE={file} sprawlctl {command}")


@pytest.mark.long
async def test_printed_token_has_only_its_rights_on_every_node(cluster):
    token = cluster.run(cluster.create_token)
    for port in cluster.ports:
        async with (
            Client(
                f"https://127.0.0.1:{port}", token=token, ca_file=cluster.folder / "ca.crt"
            ) as client,
            asyncio.timeout(60),
        ):
            status = 401
            while status == 401:  # Until the node has reloaded the file.
                await asyncio.sleep(0.1)
                with pytest.raises(NotAllowed) as caught:
                    await client.publish("other", "x")
                status = caught.value.status
            await client.publish("app.events", "x")
    assert "hunter2" not in cluster.run("sprawlctl topic ls --token hunter2", status=4)


def test_untrusted_certificate_is_explained_and_not_retried(cluster):
    output = cluster.run("SPRAWL_CA_FILE= sprawlctl publish -t t -m x", status=1)
    assert output.count("cannot verify the certificate") == 3 and "retrying" not in output


def test_init_keeps_secrets_private_and_never_overwrites(tmp_path, capsys):
    def contents():
        return {path: path.read_bytes() for path in tmp_path.rglob("*.*")}

    arguments = ["secure", "init", str(tmp_path), "--hosts", "A.test, 192.0.2.1,[2001:db8::1]"]
    assert main(arguments) == 0
    before = contents()
    assert (
        b'"a.test:7946,192.0.2.1:7946,[2001:db8::1]:7946"' in before[tmp_path / "node1/sprawl.toml"]
    )
    assert b"bootstrapExpect = 3" in before[tmp_path / "node3/sprawl.toml"]
    assert {path.suffix for path in before if path.stat().st_mode & 0o077} <= {".crt", ".toml"}
    assert main(arguments) == 1
    assert "never overwritten" in capsys.readouterr().err and contents() == before


@pytest.mark.parametrize(
    "option",
    [
        "--hosts=https://a.test",
        "--hosts=0.0.0.0",
        "--hosts=localhost,a.test",
        "--http-port=65535",
        "--bind-port=8081",
        "--config-dir=etc/sprawl",
        "--config-dir=/etc/sprawl",  # The three default nodes share a host.
    ],
)
def test_init_writes_nothing_for_a_bad_option(tmp_path, option):
    assert main(["secure", "init", str(tmp_path / "new"), option]) != 0
    assert not list(tmp_path.iterdir())


def test_added_nodes_get_free_ports_and_every_certificate_lists_them(tmp_path):
    assert main(["secure", "init", str(tmp_path), "--hosts=a.test", "--name=lb.test"]) == 0
    for host in ("B.test", "a.test"):
        assert main(["secure", "add-node", str(tmp_path), "--host", host]) == 0
    nodes = sorted(tmp_path.glob("node*"))
    settings = [tomllib.loads((node / "sprawl.toml").read_text()) for node in nodes]
    assert [(one["httpPort"], one["bindPort"], one["seeds"]) for one in settings[1:]] == [
        (8080, 7946, "a.test:7946"),
        (8082, 7947, "a.test:7946,b.test:7946"),
    ]
    for node in nodes:
        pair = KeyPair.from_pem((node / "tls.crt").read_text(), (node / "tls.key").read_text())
        assert {"a.test", "b.test", "lb.test"} <= set(pair.hosts)
        assert not (node / "tls.key").stat().st_mode & 0o077


@pytest.mark.parametrize(
    ("host", "error"),
    [
        ("a.test", "cannot share /etc/sprawl"),
        ("localhost", "mix loopback"),
        ("b.test:8080", "omit the scheme and port"),
        ("b.test", "ca.key"),
    ],
)
def test_a_failed_add_node_changes_nothing(tmp_path, capsys, host, error):
    def contents():
        return {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")}

    assert (
        main(["secure", "init", str(tmp_path), "--hosts=a.test", "--config-dir=/etc/sprawl"]) == 0
    )
    (tmp_path / "ca.key").unlink()
    before = contents()
    assert main(["secure", "add-node", str(tmp_path), "--host", host]) != 0
    assert error in capsys.readouterr().err and contents() == before


def test_admin_env_follows_added_and_removed_nodes(tmp_path):
    def secure(command, *options):
        return main(["secure", command, str(tmp_path), *options])

    def urls():
        return shlex.split(env.read_text())[1].removeprefix("SPRAWL_URL=")

    env = tmp_path / "admin.env"
    assert secure("init", "--hosts=2001:db8::1,b.test", "--config-dir=/etc/sprawl") == 0
    other_lines = env.read_text().splitlines()[1:]
    assert secure("remove-node", "--node-id=node2") == 0
    assert urls() == "https://[2001:db8::1]:8080"
    assert (tmp_path / "removed/node2/tls.key").exists()
    for rejected in ("node1", "node2", ".."):
        assert secure("remove-node", f"--node-id={rejected}") != 0
    assert secure("add-node", "--host=c.test") == 0
    assert urls() == "https://[2001:db8::1]:8080,https://c.test:8080"
    assert sorted(path.name for path in tmp_path.glob("node*")) == ["node1", "node3"]
    assert env.read_text().splitlines()[1:] == other_lines

    env.write_text("export SPRAWL_URL=https://lb.test\n")
    assert secure("add-node", "--host=d.test") == 0
    assert urls() == "https://lb.test"
