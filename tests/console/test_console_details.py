"""The console shows the details that tell similar states apart."""

import pytest

from sprawl.testing import Node
from tests.console.api import Api

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_a_tombstone_differs_from_an_empty_value(page, node, api):
    api.publish("state", [{"key": "a", "payload": ""}, {"key": "a", "tombstone": True}])
    page.open(node, "topics/state")
    page.expect_values(["tombstone", "empty"])
    page.click("tombstone")
    page.expect("0 B, tombstone")


def test_a_disk_problem_names_its_node(page, tmp_path):
    with Node(tmp_path, nodeId="small", diskMaxSize="16MiB") as node, Api(node) as api:
        for _ in range(27):
            api.publish("big", ["x" * (512 << 10)])
        page.open(node)
        page.expect("close to its size limit", ".notice")
        page.expect("small", ".notice")


def test_the_default_disk_limit_is_that_of_the_file_system(page, node, api):
    disk = api.ok("GET", "tiers")["tiers"][1]
    assert disk["capacity_bytes"] != 1 << 30
    page.open(node)
    page.expect("100 MiB", "td")
    assert "1 GiB" not in page.texts("td")
