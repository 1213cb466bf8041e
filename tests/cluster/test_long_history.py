"""The cloud catalogue counts towards the disk limit, and uploads cannot free it."""

import httpx
import pytest

from bench.history.generator import History, write_bucket
from sprawl.limits import MIB
from tests.support.api.tiers import ask, post, publish, tiers
from tests.support.cloud.tier import restored
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
LIMIT_BYTES = 16 * MIB


def test_a_catalogue_larger_than_the_disk_limit_stops_publishes_until_it_is_raised(nodes, tmp_path):
    history = History(days=100, topics=1_000, batches_per_day=1, leaders=1)
    cloud = write_bucket(tmp_path / "bucket", history).settings
    node = nodes.make("n0", **cloud, SPRAWL_STORAGE_DISK_MAX_SIZE=str(LIMIT_BYTES))
    restored(cloud, node.directory, node.bind_port)
    node.start()
    assert (node.directory / "log/data.mdb").stat().st_size > LIMIT_BYTES
    assert httpx.post(f"{node.url}/v1/topics/t0/messages", content="m").status_code == 507
    (message,) = ask(node, "/v1/topics/t999/messages?from=offset:601&limit=1")["messages"]
    assert message["offset"] == 601
    assert node.stop() == 0
    node.settings["SPRAWL_STORAGE_DISK_MAX_SIZE"] = str(3 * LIMIT_BYTES)
    node.start()
    expected = 100 * 1_000 * 12
    for _ in range(3):
        publish(node, "t0", 100, 10_000)
        expected += 100
        post(node, "/store/tiers", {"topic": "t0", "tier": "cloud"})
        until(lambda count=expected: tiers(node)["cloud"]["messages"] == count)
