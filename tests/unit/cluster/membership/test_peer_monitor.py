"""Among whom the balancer may choose."""

from sprawl.cluster.load import Load
from sprawl.cluster.membership.peer_monitor import Lookout
from sprawl.cluster.rates import Rates, encode_rates

IDLE = Load(0, 0, 0, 0, 0, 0, 0, 0, 0)


def _lookout(node_id: str, *, lacks_store: bool) -> Lookout:
    return Lookout(
        node_id,
        load=lambda: IDLE,
        reports=lambda: dict.fromkeys("ab", encode_rates(Rates())),
        is_log_stuck=lambda: False,
        lacks_store=lambda: lacks_store,
        now_ns=lambda: 0,
    )


async def test_who_lacks_the_object_store_is_given_no_slots_until_it_has_it_again() -> None:
    home = _lookout("a", lacks_store=False)
    for lacks_store, able in ((True, {"a"}), (False, {"a", "b"})):
        home.learn({"a": home.own(), "b": _lookout("b", lacks_store=lacks_store).own()})
        assert home.rates_of_able().keys() == able
        assert not home.stuck
