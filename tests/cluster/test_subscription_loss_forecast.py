"""The loss forecast follows a message's own TTL after the message has left the memory tier."""

import pytest

from tests.support.api.calls import ask, call, store
from tests.support.api.subscriptions import respond, subscribe
from tests.support.api.tiers import partition, post
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.long

_TTLS_S = (3_600, 7_200)


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize("tier", ["disk", "cloud"])
def test_the_forecast_follows_the_ttl_of_the_oldest_message(nodes, tmp_path, size, tier):
    settings = settings_of(tmp_path / "objects") if tier == "cloud" else {}
    node = start_sharded(nodes, size, **settings)[-1]
    call(node, "PUT", "topics/t", partitions=1)
    for ttl_s in _TTLS_S:
        store(node, "t", "expires", headers={"Sprawl-TTL": str(ttl_s)})
    store(node, "t", "stays")
    until(lambda: post(node, "/store/tiers", {"topic": "t", "tier": tier}).is_success)
    until(lambda: partition(node, "t")["tiers"][tier]["messages"] == 3)
    subscribe(node, "t")

    def pull_one():
        return call(node, "POST", "subscriptions/work:pull", max=1, wait_s=1).json()["messages"]

    def time_to_loss_s():
        return ask(node, "/v1/subscriptions/work")["time_to_loss_s"]

    for ttl_s in _TTLS_S:
        until(lambda ttl_s=ttl_s: ttl_s - 600 < (time_to_loss_s() or 0) <= ttl_s + 1)
        respond(node, "ack", *until(pull_one))
    until(lambda: time_to_loss_s() is None)
