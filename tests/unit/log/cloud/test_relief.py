"""When a node without contact has others lead."""

from sprawl.clock import SECOND_NS
from sprawl.limits import CLOUD_ALONE_S
from sprawl.log.cloud.relief import Relief

LONG_NS = CLOUD_ALONE_S * SECOND_NS


def test_who_has_used_the_bucket_for_long_enough_relieves() -> None:
    relief = Relief()
    relief.learn("b", 0)
    relief.learn("bc", LONG_NS - 1)
    assert not relief.nodes
    relief.learn("bc", LONG_NS)
    assert relief.nodes == {"b"}


def test_a_store_that_was_away_for_all_is_no_reason_when_it_is_back_for_one() -> None:
    relief = Relief()
    relief.learn("b", 0)
    relief.learn("", LONG_NS)
    assert not relief.nodes
    relief.learn("b", 9 * LONG_NS)
    assert not relief.nodes
