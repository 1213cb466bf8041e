"""The program behind ``make demo``."""

import os
import signal
import subprocess
import sys

import httpx
import psutil
import pytest

from tests.console.page import wait_for


@pytest.mark.long
@pytest.mark.parametrize(
    ("send", "number"),
    [(os.killpg, signal.SIGINT), (os.kill, signal.SIGTERM)],
    ids=["ctrl-c", "term"],
)
def test_the_demo_serves_traffic_and_cleans_up(pytestconfig, tmp_path, send, number):
    with subprocess.Popen(
        [sys.executable, pytestconfig.rootpath / "scripts/demo.py"],
        env={**os.environ, "TMPDIR": str(tmp_path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as demo:
        try:
            url = next(line for line in demo.stdout if "Console:" in line).split()[1]
            nodes = psutil.Process(demo.pid).children()
            with httpx.Client(
                base_url=url.removesuffix("console/"), timeout=60, trust_env=False
            ) as http:
                assert "<title>Sprawl" in http.get(url).text
                wait_for(lambda: http.get("v1/subscriptions/billing").json().get("dead_letters"))
        finally:
            send(demo.pid, number)
        output, _ = demo.communicate(timeout=90)
    assert demo.returncode == 0 and "Traceback" not in output, output
    assert [node.is_running() for node in nodes] == [False] * 3
    assert list(tmp_path.glob("sprawl-demo-*")) == []
