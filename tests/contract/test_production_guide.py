"""Run the commands of ``docs/production.md`` against five containers with systemd.

The containers have no route to a package registry, so three things are stand-ins: ``ssh`` enters a
container, ``apt-get`` uses this machine's programs, and the wheel refers to the built repository.
"""

import shlex
import shutil
import sys
import sysconfig
from contextlib import ExitStack, closing

import httpx
import pytest

from tests.support.polling import until
from tests.support.programs.shell import ROOT
from tests.support.programs.transcript import Command, Session, parse_steps
from tests.support.programs.wheel import write_wheel
from tests.support.system.containers import boot
from tests.support.system.namespaces import Network

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("systemd-containers", "prometheus", "curl"),
    pytest.mark.timeout(900),
]

PYTHON = f"python{sysconfig.get_python_version()}"
HOST_FILES = {
    "etc/pip.conf": "[global]\nno-index = true\n",
    # Installing pip into each virtual environment would double the test's CPU time.
    f"opt/bin/{PYTHON}": f"""#!/bin/sh -e
{sys.base_prefix}/bin/{PYTHON} "$@" --without-pip
echo "exec $3/bin/python /mnt/packages/pip/__pip-runner__.py" '"$@"' >"$3/bin/pip"
chmod +x "$3/bin/pip"
""",
    "opt/bin/apt-get": """#!/bin/sh -e
[ "$*" = "install -y prometheus" ] || exit 0
useradd --system prometheus
install -d -o prometheus /var/lib/prometheus
mkdir -p /etc/prometheus /etc/default
touch /etc/default/prometheus
cp /lib/systemd/system/prometheus.service /etc/systemd/system/
""",
}


@pytest.fixture
def hosts(tmp_path):
    """Yield the containers by address."""
    with Network(5) as network, ExitStack() as stack:
        yield {
            space.address: stack.enter_context(boot(tmp_path / space.address, space, HOST_FILES))
            for space in network.spaces
        }


@pytest.fixture
def workstation(tmp_path, hosts):
    with closing(Session(tmp_path)) as session:
        workspace = session.workspace
        workspace.ports = {port: port for port in workspace.ports}
        workspace.environment["no_proxy"] = "*"
        shutil.copytree(ROOT / "deploy", workspace.directory / "deploy")
        write_wheel(workspace.directory, {"sprawl.pth": b"/mnt/source\n/mnt/packages\n"})
        cases = "".join(
            f'root@{address}) exec {shlex.join(host.shell)} "$2" ;;\n'
            for address, host in hosts.items()
        )
        ssh = tmp_path / "tools/ssh"
        ssh.write_text(f"#!/bin/sh\ncase $1 in\n{cases}esac\nexit 255\n")
        ssh.chmod(0o755)
        yield session


def test_page_leads_to_a_monitored_cluster_with_renewed_certificates(hosts, workstation):
    *addresses, prometheus = hosts
    nodes = [hosts[address] for address in addresses]
    page = (ROOT / "docs/production.md").read_text().replace("interval: 15s", "interval: 2s")
    page = page.replace("10.0.0.", prometheus.rpartition(".")[0] + ".")
    installation, renewal = page.split("## Renew the certificates")

    def run(line, output=""):
        workstation.perform(Command(line, output))

    def count(query):
        url = f"http://{prometheus}:9090/api/v1/query"
        response = httpx.get(url, params={"query": query}, timeout=60, trust_env=False)
        return len(response.json()["data"]["result"])

    for step in parse_steps(installation):
        workstation.perform(step)
    run("sprawlctl secure renew prod --days 1 && sh push.sh")
    warning = "certificates warning the first expires in 24 h; renew on node1, node2, node3, node4"
    run("sprawlctl doctor", f"…\n… {warning}\n…")
    until(lambda: count('ALERTS{alertname="SprawlCertificateExpiring"}') == 4, interval_s=1)

    for step in parse_steps(renewal):
        workstation.perform(step)
    expiry = 'sprawl_certificate_expiry_timestamp_seconds{certificate=~"server|peer"}'
    renewed = f"{expiry} > time() + 364 * 86400"
    until(lambda: count(renewed) == 8, interval_s=1)

    for node in nodes:
        assert node.run("systemctl show --value -p NRestarts sprawl") == "0\n"
        assert not {"ca.key", "admin.token"} & {path.name for path in node.root.rglob("*")}
        assert "Traceback" not in (node.root / "var/log/sprawl.log").read_text()
    nodes[0].run("systemctl reload sprawl && systemctl stop sprawl && ! systemctl is-failed sprawl")
    run("sh push.sh")
    run("sprawlctl doctor")
    for address in (addresses[0], addresses[3]):
        run(f"sprawlctl sub orders --from earliest --end -n https://{address}:8080", "… paid")
