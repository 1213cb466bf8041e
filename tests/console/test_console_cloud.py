"""Messages that are only in the cloud tier, in Chromium."""

import pytest

from tests.console.api import Api
from tests.console.page import ENTER
from tests.support.cloud.tier import settings_of, to_cloud
from tests.support.nodes.process import NodeProcess

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


@pytest.fixture
def cloud_node(tmp_path):
    settings = settings_of(f"file://{tmp_path}/objects", "console")
    node = NodeProcess(tmp_path / "data", tmp_path / "node.log", settings)
    try:
        node.start()
        yield node
    finally:
        node.kill()


def test_uploaded_messages_are_browsed_searched_explained_and_purged(page, cloud_node):
    values = [f"order {n}." for n in range(120)]
    with Api(cloud_node) as api:
        api.publish("archive", [{"payload": value, "key": value} for value in values])
    to_cloud(cloud_node, "archive")
    page.open(cloud_node, "topics/archive")
    page.expect_values(values[:69:-1])
    page.expect("On disk\n0 B", ".stats div")
    assert not {"Only in cloud\n0 B", "Only in cloud\nOff"} & set(page.texts(".stats div"))
    page.fill(key="order 7." + ENTER)
    page.expect_values(["order 7."])
    page.click("order 7.")
    page.click("Explain")
    page.expect("Cloud", "dd")
    page.expect("order 7.", "pre")
    page.click("archive", "dd a")
    page.click("Purge")
    page.expect("120 messages", "dialog .notice")
    page.submit(confirm="archive")
    page.expect("This topic is empty")
    page.click("Overview")
    page.expect("Cloud", ".card")
    assert page.texts("[role=alert]") == []
