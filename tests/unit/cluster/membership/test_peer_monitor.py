"""Which nodes the balancer may give slots to."""

from sprawl.cluster.load import Load
from sprawl.cluster.membership.peer_monitor import PeerMonitor
from sprawl.cluster.rates import Rates, encode_rates

IDLE = Load(0, 0, 0, 0, 0, 0, 0, 0, 0)


def _monitor(node_id: str, *, lacks_store: bool) -> PeerMonitor:
    return PeerMonitor(
        node_id,
        load=lambda: IDLE,
        reports=lambda: dict.fromkeys("ab", encode_rates(Rates())),
        is_log_stuck=lambda: False,
        lacks_store=lambda: lacks_store,
        now_ns=lambda: 0,
    )


async def test_node_is_ineligible_while_it_cannot_use_the_object_store() -> None:
    coordinator = _monitor("a", lacks_store=False)
    for lacks_store, eligible in ((True, {"a"}), (False, {"a", "b"})):
        coordinator.update(
            {
                "a": coordinator.local_load(),
                "b": _monitor("b", lacks_store=lacks_store).local_load(),
            }
        )
        assert coordinator.eligible_rates().keys() == eligible
        assert not coordinator.stuck
