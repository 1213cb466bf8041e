"""Ids, keys, names and timestamps that need escaping, in Chromium."""

from urllib.parse import quote

import pytest

from sprawl.client.sync import Client
from tests.support.awkward_values import IDS, KEYS, TIMESTAMPS, produce
from tests.support.kafka.deployment import deploy

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


@pytest.fixture(scope="module")
def sprawl(tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("names"), 1) as deployment:
        yield deployment


def test_find_a_message_by_any_id(page, sprawl):
    (node,) = sprawl.nodes
    with Client(node.url) as client:
        ids = {name: client.publish("jobs", "x", idempotency_key=name).id for name in IDS}
    for name, message_id in ids.items():
        page.open(node, f"messages/{quote(name, safe='')}")
        page.wait(lambda message_id=message_id: message_id in page.texts("code"))
    page.fill(id=" a b+c ")
    page.click("Explain")
    page.wait(lambda: ids[" a b+c "] in page.texts("code"))


def test_filter_by_any_key(page, sprawl):
    topic = sprawl.topic()
    produce(sprawl, topic, [(key, 0) for key in KEYS])
    for text, key in [("a/b %+&#", KEYS[1]), ("base64:+/8=", b"\xfb\xff"), ("%" * 4096, KEYS[5])]:
        page.open(sprawl.nodes[0], f"topics/{topic}/messages?key={quote(text, safe='')}")
        page.wait(lambda key=key: page.texts("td.number.mono") == [str(KEYS.index(key))])


def test_show_any_timestamp(page, sprawl):
    topic = sprawl.topic()
    produce(sprawl, topic, [(None, timestamp_ms) for timestamp_ms in TIMESTAMPS])
    page.open(sprawl.nodes[0], f"topics/{topic}/messages")
    page.expect_values(["value"] * len(TIMESTAMPS))
    assert "NaN" not in page.text()
    page.click("value")
    page.expect("9999-12-31T23:59:59.999Z", "code")


def test_open_any_group(page, sprawl):
    topic = sprawl.topic()
    for name, expected in [("100% a?b#c:é", topic), ("..", "sprawlctl group show ..")]:
        sprawl.commit(name, topic, 0, 0)
        page.open(sprawl.nodes[0], "groups")
        page.click(name)
        page.expect(name, "h1")
        page.expect(expected)
