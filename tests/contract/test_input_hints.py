"""Commands explain the input that a new user is likely to get wrong."""

import os
import subprocess
import sys

import httpx
import pytest

from sprawl.client.sync import Client
from sprawl.testing import Node
from tests.support.ports import free_port

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node"), healthPort=free_port()) as node:
        yield node


def run(module, *arguments, **options):
    command = [sys.executable, "-m", module, *arguments]
    # A node warns about the test suite's own variables, which it does not know.
    env = {name: it for name, it in os.environ.items() if not name.startswith("SPRAWL_")}
    env |= options.pop("env", {})
    return subprocess.run(command, capture_output=True, text=True, check=False, env=env, **options)


def pub(node, *arguments, **options):
    return run("sprawl.cli.ctl", "pub", "--nodes", node.url, *arguments, **options)


def test_a_file_name_as_the_payload_suggests_a_redirection(node, tmp_path):
    (tmp_path / "sales.csv").write_text("customer,total\nada,1\n")
    rejected = pub(node, "sales", "sales.csv", "--csv", cwd=tmp_path)
    assert rejected.returncode and "sprawlctl pub sales --csv < sales.csv" in rejected.stderr
    warned = pub(node, "sales", "sales.csv", cwd=tmp_path)
    assert warned.returncode == 0 and "sprawlctl pub sales < sales.csv" in warned.stderr


@pytest.mark.parametrize(
    ("flag", "field", "text"),
    [
        ("csv", "customer", "CUSTOMER,total\nada,1\n"),
        ("lines", "user.id", '{"User":{"ID":"ada"}}\n'),
    ],
)
def test_the_key_field_ignores_letter_case(node, flag, field, text):
    result = pub(node, flag, f"--{flag}", "--key-field", field, input=text)
    assert result.returncode == 0, result.stderr
    with Client(node.url) as client:
        assert [one.key for one in client.read(flag, follow=False)] == [b"ada"]


def test_print_config_warns_of_doubtful_values():
    result = run("sprawl.cli.node", "-printConfig", "-diskMaxSize=50", "-s3Bucket=s3://archive")
    assert result.returncode == 0 and "diskMaxSize = 50" in result.stdout
    assert "-diskMaxSize is only 50 bytes; add a unit" in result.stderr
    assert "give only its name, 'archive'" in result.stderr
    assert "-s3Bucket has no effect: the cloud tier is off" in result.stderr
    assert run("sprawl.cli.node", "-printConfig", "-diskMaxSize=50GB").stderr == ""


@pytest.mark.parametrize(
    ("endpoint", "warns"),
    [
        ("store.invalid:9000", True),
        ("http://store.invalid:9000", False),
        ("store.invalid:443", False),
        ("localhost:9000", False),
    ],
)
def test_print_config_reports_an_endpoint_that_needs_a_scheme(endpoint, warns):
    values = {"ENDPOINT": endpoint, "ACCESS_KEY": "key", "SECRET_KEY": "secret"}
    env = {f"SPRAWL_S3_{name}": value for name, value in values.items()}
    result = run("sprawl.cli.node", "-printConfig", "-cloudEnabled=true", env=env)
    assert result.returncode == 0 and ("has no scheme" in result.stderr) is warns


def test_a_node_does_not_start_if_its_endpoint_needs_a_scheme(tmp_path):
    values = {"ENDPOINT": "store.invalid:9000", "ACCESS_KEY": "key", "SECRET_KEY": "secret"}
    env = {f"SPRAWL_S3_{name}": value for name, value in values.items()}
    data = tmp_path / "data"
    result = run("sprawl.cli.node", "-cloudEnabled=true", f"-diskStoragePath={data}", env=env)
    assert result.returncode == 2 and "write https://store.invalid:9000, or" in result.stderr
    assert not data.exists()


def test_a_browser_is_directed_to_the_console_from_either_port(node):
    headers = {"Accept": "text/html,*/*;q=0.8"}
    assert httpx.get(node.url, headers=headers).headers["location"] == "console/"
    health = httpx.get(f"http://127.0.0.1:{node.settings['healthPort']}/", headers=headers)
    assert f"/console/ on the node's HTTP port, {node.settings['httpPort']}" in health.text
