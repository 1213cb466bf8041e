"""When a node without contact has others lead."""

from sprawl.clock import SECOND_NS
from sprawl.limits import CLOUD_ALONE_S
from sprawl.log.cloud.outage import HealthyPeers

LONG_NS = CLOUD_ALONE_S * SECOND_NS


def test_who_has_used_the_bucket_for_long_enough_relieves() -> None:
    peers = HealthyPeers()
    peers.update("b", 0)
    peers.update("bc", LONG_NS - 1)
    assert not peers.nodes
    peers.update("bc", LONG_NS)
    assert peers.nodes == {"b"}


def test_a_store_that_was_away_for_all_is_no_reason_when_it_is_back_for_one() -> None:
    peers = HealthyPeers()
    peers.update("b", 0)
    peers.update("", LONG_NS)
    assert not peers.nodes
    peers.update("b", 9 * LONG_NS)
    assert not peers.nodes
