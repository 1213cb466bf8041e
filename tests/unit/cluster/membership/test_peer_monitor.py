"""Which nodes the balancer may give slots to."""

from sprawl.cluster.load import Load
from sprawl.cluster.membership.peer_monitor import PeerMonitor
from sprawl.cluster.rates import Rates, encode_rates

IDLE = Load(0, 0, 0, 0, 0, 0, 0, 0, 0)


def _monitor(node_id: str, *, is_store_unreachable: bool) -> PeerMonitor:
    return PeerMonitor(
        node_id,
        load=lambda: IDLE,
        reports=lambda: dict.fromkeys("ab", encode_rates(Rates())),
        is_log_stuck=lambda: False,
        is_store_unreachable=lambda: is_store_unreachable,
        now_ns=lambda: 0,
    )


async def test_node_is_ineligible_while_it_cannot_use_the_object_store() -> None:
    coordinator = _monitor("a", is_store_unreachable=False)
    for is_store_unreachable, eligible in ((True, {"a"}), (False, {"a", "b"})):
        coordinator.update(
            {
                "a": coordinator.local_load(),
                "b": _monitor("b", is_store_unreachable=is_store_unreachable).local_load(),
            }
        )
        assert coordinator.eligible_rates().keys() == eligible
        assert not coordinator.stuck
