"""A node in a network namespace, which its host reaches through the gateway as with Docker."""

import subprocess
import sys

import httpx
import pytest

from tests.support.polling import until
from tests.support.system.command import run
from tests.support.system.namespaces import Network

DELETE = "import httpx, sys; print(httpx.delete(sys.argv[1], trust_env=False).status_code)"


@pytest.mark.long
@pytest.mark.needs("namespaces")
@pytest.mark.parametrize("flags", [[], ["-trustGateway"]])
def test_only_a_trusted_gateway_may_delete_a_topic(tmp_path, flags):
    with Network(2) as network:
        container, neighbour = network.spaces
        gateway = container.address.rpartition(".")[0] + ".1"
        run("ip", "-n", container.name, "route", "add", "default", "via", gateway)
        url = f"http://{container.address}:8080/v1/topics/t"
        command = [*container.command, f"{sys.prefix}/bin/sprawl", f"-dataDir={tmp_path}", *flags]
        command.append("-httpAddr=0.0.0.0")  # The image sets it.

        def create_topic():
            try:
                return httpx.put(url, json={}, trust_env=False).is_success
            except httpx.TransportError:
                return False

        with subprocess.Popen(command) as node:
            try:
                until(create_topic)
                delete = [*neighbour.command, sys.executable, "-c", DELETE, url]
                assert subprocess.check_output(delete, text=True, timeout=60) == "403\n"
                response = httpx.delete(url, trust_env=False, timeout=60)
                assert response.is_success if flags else response.status_code == 403
            finally:
                node.kill()
