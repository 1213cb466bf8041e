"""Which peers a node prefers as leaders while it cannot reach the bucket."""

from sprawl.cloud.connection.outage import HealthyPeers
from sprawl.limits import CLOUD_LOCAL_OUTAGE_S
from sprawl.system.clock import SECOND_NS

LONG_NS = CLOUD_LOCAL_OUTAGE_S * SECOND_NS


def test_peer_qualifies_after_staying_healthy_long_enough() -> None:
    peers = HealthyPeers()
    peers.update("b", 0)
    peers.update("bc", LONG_NS - 1)
    assert not peers.nodes
    peers.update("bc", LONG_NS)
    assert peers.nodes == {"b"}


def test_cluster_wide_outage_resets_the_timer() -> None:
    peers = HealthyPeers()
    peers.update("b", 0)
    peers.update("", LONG_NS)
    assert not peers.nodes
    peers.update("b", 9 * LONG_NS)
    assert not peers.nodes
