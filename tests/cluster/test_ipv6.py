"""The clustering guide's commands, with IPv6 seeds and no other address setting."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest

from tests.support.nodes.sprawlctl import ctl_at
from tests.support.polling import until
from tests.support.ports import free_ports

pytestmark = pytest.mark.long

DOCKERFILE = Path(__file__).parents[2] / "Dockerfile"


def is_ready(url):
    with suppress(httpx.TransportError):
        return httpx.get(f"{url}/ready", trust_env=False).is_success


def test_ipv6_seeds_form_a_cluster_whose_addresses_work_in_commands(tmp_path):
    peers, http, health = (free_ports(3) for _ in range(3))
    # Without a secret, the nodes advertise a loopback address.
    seeds = ",".join(f"[::1]:{port}" for port in peers)
    environment = {name: it for name, it in os.environ.items() if not name.startswith("SPRAWL_")}
    environment |= {"SPRAWL_ENABLE_AI": "false", "SPRAWL_ASSUME_DURABLE_DISK": "true"}
    with ExitStack() as stack:
        for index in range(3):
            command = [f"{sys.prefix}/bin/sprawl", f"-nodeId=n{index}", f"-seeds={seeds}"]
            command += [f"-bindPort={peers[index]}", f"-httpPort={http[index]}"]
            command += [f"-healthPort={health[index]}", f"-diskStoragePath={tmp_path}/n{index}"]
            command += ["-httpAddr=::"] if index == 2 else []
            log = stack.enter_context((tmp_path / f"n{index}.log").open("wb"))
            process = stack.enter_context(subprocess.Popen(command, env=environment, stderr=log))
            stack.callback(process.kill)
        until(lambda: all(is_ready(f"http://[::1]:{port}") for port in http), interval_s=0.5)
        first = f"http://127.0.0.1:{http[0]}"
        assert is_ready(first)
        assert f"HTTP server listening on [::]:{http[0]}" in (tmp_path / "n0.log").read_text()
        printed = [line.split()[1] for line in ctl_at(first, "cluster").stdout.splitlines()[1:4]]
        assert printed == [f"[::1]:{port}" for port in http]
        for address in printed:
            done = ctl_at(address, "pub", "orders", address)
            assert done.returncode == 0, done.stderr
        for words in ("topic show orders", "slots", "tier status", "health", "subscription ls"):
            done = ctl_at(",".join(printed), *words.split())
            assert done.returncode == 0, done.stderr
        check = json.loads(re.search(r"HEALTHCHECK .*\n *CMD (.*)", DOCKERFILE.read_text())[1])
        for port in (health[0], health[2]):
            variables = {"SPRAWL_HEALTH_PORT": str(port)}
            subprocess.run([sys.executable, *check[1:]], env=variables, check=True, timeout=60)
