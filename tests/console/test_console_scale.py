"""The console during a node failure, with many topics, and with a fast topic."""

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from sprawl.client import Client
from sprawl.testing import Cluster, Node
from tests.console.api import Api

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_the_console_survives_the_death_of_a_leader(page, tmp_path):
    cluster = Cluster(tmp_path, enableAi=True)
    nodes = dict(zip(("n1", "n2", "n3"), cluster.nodes, strict=True))
    for name, node in nodes.items():
        node.settings["nodeId"] = name

    def publish(node, value):
        request = {"content": value, "headers": {"Idempotency-Key": uuid.uuid4().hex}}
        with Api(node) as api:
            page.wait(lambda: api.post("/v1/topics/events/messages", **request).is_success)

    with cluster, Api(nodes["n1"]) as api:
        publish(nodes["n1"], "before")
        api.ok("PUT", "subscriptions/audit", topics=["events"], **{"from": "earliest"})
        page.open(nodes["n1"], "topics/events/partitions")
        page.expect("3 of 3")
        leader = api.ok("GET", "topics/events")["partitions"][0]["leader"]
        serving, other = sorted(set(nodes) - {leader})
        with Api(nodes[serving]) as follower:
            assert follower.ok("GET", "node/history")["node_id"] == serving
        page.open(nodes[serving], "topics/events/tail")
        page.expect_values(["before"])

        nodes[leader].kill()
        publish(nodes[other], "after")
        page.expect_values(["after", "before"])
        page.click("Subscriptions")
        page.wait(lambda: page.texts("td.number")[:1] == ["2"])
        page.click("Overview")
        page.expect("2 of 3", ".stats")
        page.expect("Down", ".badge")
        page.expect(leader, ".notice")

        nodes[serving].kill()
        page.expect("Lost the connection")
        page.click(other, ".notice a")
        page.wait(lambda: page.browser.current_url.startswith(nodes[other].url))
        page.expect("1 of 3", ".stats")
        page.expect("Critical", ".badge")
        cluster.start()
        page.expect("3 of 3", ".stats")


async def create_topics(url, count):
    numbers = iter(range(count))

    async def create(client):
        for number in numbers:
            await client.publish(f"device.{number}.events", "x", durability="memory")

    async with Client(url) as client:
        await asyncio.gather(*(create(client) for _ in range(32)))


def test_100_000_topics_are_paged_and_searched_on_the_node(page, tmp_path):
    with Node(tmp_path) as node:
        asyncio.run(create_topics(node.url, 100_000))
        page.open(node)
        page.expect("100,000", ".stats")
        page.click("Topics")
        first = page.wait(lambda: page.texts("td.name"))
        assert len(first) == 50
        page.click("Next page")
        page.wait(lambda: len({*first, *page.texts("td.name")}) == 100)
        page.find("[type=search]").send_keys("99999")
        page.click("device.99999.events")
        page.expect_values(["x"])
        sizes = page.script("return performance.getEntries().map(e => e.transferSize ?? 0)")
        assert sum(sizes) < 2_000_000


def test_a_fast_tail_stays_bounded_and_reaches_the_end(page, node, api):
    api.ok("PUT", "topics/fast", partitions=4)
    page.open(node, "topics/fast/tail")
    page.expect("Live", ".badge")
    with ThreadPoolExecutor(1) as pool:
        batches = [pool.submit(api.publish, "fast", ["tick"] * 5000) for _ in range(60)]
        page.expect("Skipped messages to keep up")
        page.click("Pause")
        page.expect("Paused", ".badge")
        assert 0 < len(page.values()) <= 100
        assert all(batch.result() for batch in batches)
    api.publish("fast", ["last"])
    page.click("Resume")
    page.wait(lambda: page.values()[0] == "last")
