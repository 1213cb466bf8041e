"""Failover and changes of replicas lose nothing that was answered, whatever is late."""

from collections.abc import Iterable

import pytest

from sprawl.cluster.control.commands import TakeLeadership
from sprawl.cluster.replication import Failover, LogPosition, Vacancy
from sprawl.limits import REPLICA_DOUBT_TICKS
from tests.unit.cluster.replication.cluster import Cluster


def _live(seed: int, failover: Failover, *, is_imposed: bool = False) -> int:
    cluster = Cluster(seed, failover, is_imposed=is_imposed)
    for _ in range(600):
        cluster.step()
    cluster.heal()
    return len(cluster.answered)


def test_every_leader_has_what_was_answered() -> None:
    answered = [_live(seed, Failover()) for seed in range(200)]
    assert sum(answered) > 5 * len(answered)


class _Hasty(Failover):
    """Asks one replica instead of a majority."""

    def record(self, node_id: str, positions: Iterable[LogPosition]) -> None:
        for slot, vacancy in self._vacant.items():
            self._vacant = {**self._vacant, slot: vacancy._replace(replicas=(node_id,))}
        self._reports = {}
        super().record(node_id, positions)


@pytest.mark.parametrize(("failover", "is_imposed"), [(_Hasty, False), (Failover, True)])
def test_the_simulation_finds_what_breaks_the_rules(
    failover: type[Failover], is_imposed: bool
) -> None:
    def live() -> None:
        for seed in range(2_000):
            _live(seed, failover(), is_imposed=is_imposed)

    with pytest.raises(AssertionError, match="leads epoch"):
        live()


def test_all_slots_of_a_dead_node_go_in_one_round_and_of_equals_the_first_leads() -> None:
    failover = Failover()
    failover.set_vacancies({slot: Vacancy(7, ("a", "b", "c")) for slot in range(4)})
    failover.record("b", [LogPosition(slot, 7, 6, 10) for slot in range(4)])
    assert failover.elect() == []
    ends = (9, 10, 11, 2)
    epochs = (6, 6, 6, 7)
    failover.record("c", [LogPosition(slot, 7, epochs[slot], ends[slot]) for slot in range(4)])
    assert failover.elect() == [
        TakeLeadership("b", ((0, 7), (1, 7))),
        TakeLeadership("c", ((2, 7), (3, 7))),
    ]
    assert failover.elect() == []


@pytest.mark.parametrize("report", [("b", LogPosition(0, 6, 6, 9)), ("d", LogPosition(0, 7, 6, 9))])
def test_another_epoch_and_others_than_replicas_do_not_count(
    report: tuple[str, LogPosition],
) -> None:
    failover = Failover()
    failover.set_vacancies({0: Vacancy(7, ("a", "b", "c"))})
    failover.record("a", [LogPosition(0, 7, 6, 3)])
    failover.record(report[0], [report[1]])
    assert failover.elect() == []


def test_who_shall_lead_is_heard_first_where_it_can_be() -> None:
    failover = Failover()
    failover.set_vacancies({0: Vacancy(7, ("c", "a", "b"))})
    for name in "ab":
        failover.record(name, [LogPosition(0, 7, 6, 10)])
    assert failover.elect({"a", "b", "c"}) == []
    failover.record("c", [LogPosition(0, 7, 6, 10)])
    assert failover.elect({"a", "b", "c"}) == [TakeLeadership("c", ((0, 7),))]


def test_nobody_waits_for_who_cannot_be_heard() -> None:
    failover = Failover()
    failover.set_vacancies({0: Vacancy(7, ("c", "a", "b"))})
    for name in "ab":
        failover.record(name, [LogPosition(0, 7, 6, 10)])
    assert failover.elect({"a", "b"}) == [TakeLeadership("a", ((0, 7),))]


def test_who_may_have_forgotten_something_needs_the_word_of_others() -> None:
    failover = Failover()

    def vacate(epoch: int) -> None:
        failover.set_vacancies({0: Vacancy(epoch, ("a", "b", "c"))})
        failover.record("a", [LogPosition(0, epoch, 6, 9, may_have_lost=True)])
        failover.record("b", [LogPosition(0, epoch, 6, 9)])

    vacate(7)
    assert failover.elect((), "abc") == []
    failover.record("c", [LogPosition(0, 7, 6, 10)])
    assert failover.elect((), "abc") == [TakeLeadership("c", ((0, 7),))]
    assert failover.unclean_slots == ()
    # The third one is gone: what the others have on disk is all there is.
    vacate(8)
    assert failover.elect((), "ab") == [TakeLeadership("a", ((0, 8),))]
    assert failover.unclean_slots == (0,)
    assert failover.elect() == []
    assert failover.unclean_slots == ()


def test_who_may_have_more_is_waited_for_from_the_begin_of_the_vacancy() -> None:
    failover = Failover()
    vacancy = Vacancy(7, ("a", "b", "c"))
    failover.set_vacancies({0: vacancy}, 10)
    for name in "ab":
        failover.record(name, [LogPosition(0, 7, 6, 9, may_have_lost=name == "a")])
    # Another slot has changed.
    failover.set_vacancies({0: vacancy, 1: vacancy}, 40)
    assert failover.elect((), "abc", 9 + REPLICA_DOUBT_TICKS) == []
    assert failover.elect((), "abc", 10 + REPLICA_DOUBT_TICKS) == [TakeLeadership("a", ((0, 7),))]
    assert failover.unclean_slots == (0,)


def test_where_memory_is_all_there_is_everybody_is_waited_for() -> None:
    failover = Failover(is_volatile=True)
    failover.set_vacancies({0: Vacancy(7, ("a", "b", "c"))})
    # The third one may have all that was answered, and is gone for now.
    failover.record("a", [LogPosition(0, 7, 0, 0, may_have_lost=True)])
    failover.record("b", [LogPosition(0, 7, 6, 9)])
    assert failover.elect((), "ab", 100 * REPLICA_DOUBT_TICKS) == []
    failover.record("c", [LogPosition(0, 7, 6, 10)])
    assert failover.elect((), "abc") == [TakeLeadership("c", ((0, 7),))]
    # All have lost it.
    failover.set_vacancies({0: Vacancy(8, ("a", "b", "c"))})
    for name in "abc":
        assert failover.elect((), "abc") == []
        failover.record(name, [LogPosition(0, 8, 0, 0, may_have_lost=True)])
    assert failover.elect((), "abc") == [TakeLeadership("a", ((0, 8),))]
    assert failover.unclean_slots == (0,)


@pytest.mark.parametrize("is_pair", [True, False])
def test_either_of_two_that_have_all_is_enough(is_pair: bool) -> None:
    failover = Failover()
    failover.set_vacancies({0: Vacancy(7, ("a", "b"), is_pair)})
    failover.record("a", [LogPosition(0, 7, 6, 9, may_have_lost=True)])
    assert failover.elect() == []
    failover.record("b", [LogPosition(0, 7, 6, 10)])
    assert failover.elect() == [TakeLeadership("b", ((0, 7),))]
    assert failover.unclean_slots == (() if is_pair else (0,))


def test_who_drains_leads_only_what_nobody_else_has() -> None:
    failover = Failover()
    failover.set_vacancies({slot: Vacancy(7, ("a", "b", "c")) for slot in range(3)})
    # Of slot 2 the draining one has most. It could lead more than the others, which is no matter for slot 0.
    failover.record("a", [LogPosition(slot, 7, 6, 10) for slot in range(3)])
    assert failover.elect("ab", draining="a") == []
    failover.record("b", [LogPosition(slot, 7, 6, end) for slot, end in enumerate((10, 10, 9))])
    assert failover.elect("ab", draining="a") == [
        TakeLeadership("b", ((0, 7), (1, 7))),
        TakeLeadership("a", ((2, 7),)),
    ]
