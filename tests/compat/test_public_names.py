"""Every name that the last release documents still exists, or has an upgrade step."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.compat.http_names import http_names, kafka_names, start_sampled_node
from tests.compat.javascript_names import javascript_names
from tests.compat.public_names import CHANGELOG, PINNED, unexplained_removals
from tests.compat.python_names import python_names
from tests.compat.resource_names import resource_names
from tests.support.nodes.cluster import Nodes

_ROOT = Path(__file__).resolve().parents[2]


def _assert_present(kind, current):
    pinned = (PINNED / f"{kind}-names.txt").read_text().splitlines()
    missing = unexplained_removals(pinned, current, CHANGELOG.read_text())
    advice = f"restore these, or name them under Upgrading in {CHANGELOG.relative_to(_ROOT)}:"
    assert not missing, "\n".join([advice, *missing])


def test_error_codes_settings_commands_and_client_signatures():
    _assert_present("python", python_names(implied=True))


def test_routes_fields_metrics_and_kafka_versions(tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        node = start_sampled_node(nodes)
        _assert_present("http", http_names(node))
        _assert_present("kafka", kafka_names(node))


@pytest.mark.medium
def test_custom_resources_and_chart_values():
    _assert_present("resource", resource_names(_ROOT))


@pytest.mark.medium
@pytest.mark.needs("javascript-client")
def test_javascript_exports_methods_arguments_and_options():
    _assert_present("javascript", javascript_names(_ROOT, implied=True))


_FLAG, _COMMAND, _OPTION = "flag `-oldFlag`", "sprawlctl `topic rm`", "sprawlctl `topic rm` `--yes`"


@pytest.mark.parametrize(
    ("steps", "unexplained"),
    [
        ("Remove `-oldFlag=true`. Replace `sprawlctl topic\n  rm`.", []),
        ("Remove `-oldFlag` and `--yes`.", [_COMMAND]),
        ("Remove `oldFlag`, `-oldFlags` and -oldFlag from `topic rm`.", [_FLAG]),
        ("None.\n\n## Changes\n\n`-oldFlag` and `topic rm` are gone.", [_FLAG, _COMMAND, _OPTION]),
    ],
)
def test_a_removal_needs_an_upgrade_step_with_the_name_as_users_type_it(steps, unexplained):
    pinned, changelog = [_FLAG, _COMMAND, _OPTION], f"# Title\n\n## Upgrading\n\n{steps}\n"
    assert unexplained_removals(pinned, [], changelog) == unexplained
    assert unexplained_removals(pinned, pinned, changelog) == []
