"""Use the pytest plugin from a separate project, as an application would."""

import os
import subprocess
import sys

import psutil
import pytest

from sprawl.testing import Node

PROJECT = """
import pytest
from sprawl.client.sync import Client
from sprawl.errors import NotFound

pytestmark = pytest.mark.sprawl(autoCreateTopics=False)

@pytest.mark.sprawl(autoCreateTopics=True)
def test_node_restart(sprawl_node):
    with Client(sprawl_node.url) as client:
        client.publish("orders", "kept")
        sprawl_node.stop()
        assert not sprawl_node.is_running
        sprawl_node.start()
        assert [m.text for m in client.read("orders", follow=False)] == ["kept"]

def test_node_is_empty_and_configured(sprawl_node):
    with Client(sprawl_node.url) as client, pytest.raises(NotFound):
        client.publish("orders", "rejected")
    pytest.fail("deliberate failure")

def test_cluster(sprawl_cluster):
    with Client(sprawl_cluster.urls, timeout_s=120, tries_max=100) as client:
        client.topics().put("orders")
        for node in sprawl_cluster.nodes:
            node.kill()
            assert client.publish("orders", node.url).replicas_count >= 2
            node.start()
        assert [m.text for m in client.read("orders", follow=False)] == sprawl_cluster.urls
"""


def run_project(directory, selection):
    (directory / "test_app.py").write_text(PROJECT)
    command = [sys.executable, "-m", "pytest", "-p", "sprawl.testing.plugin", "-k", selection]
    command += ["-Werror", "--strict-markers", f"--basetemp={directory / 'tmp'}"]
    # A node that inherited either setting would not start.
    inherited = {"SPRAWL_LOG_LEVEL": "invalid", "AI_DEBUG": "invalid"}
    environment = (
        os.environ | inherited | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    )
    result = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, check=False
    )
    running = [" ".join(p.info["cmdline"] or ()) for p in psutil.process_iter(["cmdline"])]
    assert not [line for line in running if str(directory) in line]
    return result.stdout + result.stderr


@pytest.mark.long
def test_node_fixture_is_isolated_and_reports_its_log(tmp_path):
    output = run_project(tmp_path, "test_node_restart or test_node_is_empty")
    assert "1 failed, 1 passed" in output, output
    assert "Failed: deliberate failure" in output
    assert output.count("Sprawl log of http://127.0.0.1:") == 1


@pytest.mark.long
def test_replicated_fixture_survives_the_loss_of_each_node(tmp_path):
    output = run_project(tmp_path, "test_cluster")
    assert " 1 passed, 2 deselected in" in output, output


def test_startup_error_names_the_invalid_setting(tmp_path):
    with pytest.raises(RuntimeError, match="noSuchFlag"), Node(tmp_path, noSuchFlag=1):
        pass
