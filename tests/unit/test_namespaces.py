"""The network of namespaces that tests put nodes in."""

import socket
import subprocess
import sys

import pytest

from tests.support.system.namespaces import Network


@pytest.mark.needs("namespaces")
def test_the_host_is_reachable_without_a_new_address():
    with Network(1) as network:
        (space,) = network.spaces
        host = space.address.rpartition(".")[0] + ".1"
        with socket.create_server((host, 0)) as server:
            program = f"import socket; socket.create_connection({server.getsockname()}, 30)"
            subprocess.run([*space.command, sys.executable, "-c", program], check=True)
        for device in (space.name, space.name.partition("-")[0]):
            assert subprocess.check_output(["ip", "-oneline", "address", "show", device]) == b""
