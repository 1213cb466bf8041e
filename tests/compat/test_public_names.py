"""Every public name of each release still exists."""

from contextlib import closing
from pathlib import Path

import pytest

import sprawl
from sprawl.edge.endpoints import ENDPOINTS
from tests.compat.cases import FROZEN, RELEASES
from tests.compat.http_names import http_names, kafka_names, start_sampled_node
from tests.compat.javascript_names import javascript_names
from tests.compat.python_names import python_names
from tests.compat.resource_names import resource_names
from tests.support.nodes.cluster import Nodes

_ROOT = Path(__file__).resolve().parents[2]


def _releases_since(first):
    versions = list(RELEASES)
    return versions[versions.index(first) :]


def _assert_present(version, file, current):
    missing = sorted(set((FROZEN / version / file).read_text().splitlines()) - set(current))
    assert not missing, "\n".join([f"removed or changed since {version}:", *missing])


@pytest.mark.parametrize("version", RELEASES)
def test_error_codes_settings_commands_and_client_signatures(version):
    _assert_present(version, "python-names.txt", python_names(implied=True))


@pytest.mark.parametrize("version", RELEASES)
def test_routes_fields_metrics_and_kafka_versions(version, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        node = start_sampled_node(nodes, version)
        _assert_present(version, "http-names.txt", http_names(node, version))
        if version != "0.1.0":
            _assert_present(version, "kafka-names.txt", kafka_names(node))


def test_since_is_the_first_release_with_the_endpoint():
    names = {v: set((FROZEN / v / "http-names.txt").read_text().splitlines()) for v in RELEASES}
    stated = {f"route {e.method} {e.path}": e.since for e in ENDPOINTS}
    assert stated == {
        route: next((v for v in RELEASES if route in names[v]), sprawl.__version__)
        for route in stated
    }


@pytest.mark.medium
@pytest.mark.parametrize("version", _releases_since("0.2.0"))
def test_custom_resources_and_chart_values(version):
    _assert_present(version, "resource-names.txt", resource_names(_ROOT))


@pytest.mark.medium
@pytest.mark.needs("javascript-client")
@pytest.mark.parametrize("version", _releases_since("0.3.0"))
def test_javascript_exports_methods_arguments_and_options(version):
    _assert_present(version, "javascript-names.txt", javascript_names(_ROOT, implied=True))
