"""Failover and reassignment lose no acknowledged entry, however messages are delayed."""

from collections.abc import Iterable

import pytest

from sprawl.cluster.control.commands import TakeLeadership
from sprawl.cluster.replication.failover import Failover, Vacancy
from sprawl.cluster.replication.messages import LogPosition
from sprawl.limits import REPLICA_ELECTION_WAIT_TICKS
from tests.unit.cluster.replication.cluster import Cluster


def _run(seed: int, failover: Failover, *, is_imposed: bool = False) -> int:
    cluster = Cluster(seed, failover, is_imposed=is_imposed)
    for _ in range(600):
        cluster.step()
    cluster.heal()
    return len(cluster.acked)


@pytest.mark.long
def test_every_leader_has_all_acknowledged_entries() -> None:
    acked = [_run(seed, Failover()) for seed in range(200)]
    assert sum(acked) > 5 * len(acked)


class _MinorityFailover(Failover):
    """A buggy election that needs one report instead of a majority."""

    def record(self, node_id: str, positions: Iterable[LogPosition]) -> None:
        for position in positions:
            vacancy = self._vacant.get(position.slot)
            if vacancy and node_id in vacancy.replicas:
                # Assume that all other replicas are empty.
                for name in vacancy.replicas:
                    super().record(name, [position._replace(last_epoch=0, end=0)])
                super().record(node_id, [position])


@pytest.mark.parametrize(("failover", "is_imposed"), [(_MinorityFailover, False), (Failover, True)])
def test_model_detects_injected_bugs(failover: type[Failover], is_imposed: bool) -> None:
    def run() -> None:
        for seed in range(2_000):
            _run(seed, failover(), is_imposed=is_imposed)

    with pytest.raises(AssertionError, match=r"leads epoch \d+ without"):
        run()


def test_longest_log_wins_and_ties_go_to_the_first_replica() -> None:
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
def test_reports_from_other_epochs_and_non_replicas_are_ignored(
    report: tuple[str, LogPosition],
) -> None:
    failover = Failover()
    failover.set_vacancies({0: Vacancy(7, ("a", "b", "c"))})
    failover.record("a", [LogPosition(0, 7, 6, 3)])
    failover.record(report[0], [report[1]])
    assert failover.elect() == []


def test_election_waits_for_a_connected_preferred_replica() -> None:
    failover = Failover()
    failover.set_vacancies({0: Vacancy(7, ("c", "a", "b"))})
    for name in "ab":
        failover.record(name, [LogPosition(0, 7, 6, 10)])
    assert failover.elect({"a", "b", "c"}) == []
    failover.record("c", [LogPosition(0, 7, 6, 10)])
    assert failover.elect({"a", "b", "c"}) == [TakeLeadership("c", ((0, 7),))]


def test_election_does_not_wait_for_a_disconnected_replica() -> None:
    failover = Failover()
    failover.set_vacancies({0: Vacancy(7, ("c", "a", "b"))})
    for name in "ab":
        failover.record(name, [LogPosition(0, 7, 6, 10)])
    assert failover.elect({"a", "b"}) == [TakeLeadership("a", ((0, 7),))]


def test_crashed_replica_does_not_count_toward_a_clean_majority() -> None:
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
    # The third replica is dead, so the election is unclean.
    vacate(8)
    assert failover.elect((), "ab") == [TakeLeadership("a", ((0, 8),))]
    assert failover.unclean_slots == (0,)
    assert failover.elect() == []
    assert failover.unclean_slots == ()


def test_unclean_election_timeout_starts_with_the_vacancy() -> None:
    failover = Failover()
    vacancy = Vacancy(7, ("a", "b", "c"))
    failover.set_vacancies({0: vacancy}, 10)
    for name in "ab":
        failover.record(name, [LogPosition(0, 7, 6, 9, may_have_lost=name == "a")])
    # Another slot has changed.
    failover.set_vacancies({0: vacancy, 1: vacancy}, 40)
    assert failover.elect((), "abc", 9 + REPLICA_ELECTION_WAIT_TICKS) == []
    assert failover.elect((), "abc", 10 + REPLICA_ELECTION_WAIT_TICKS) == [
        TakeLeadership("a", ((0, 7),))
    ]
    assert failover.unclean_slots == (0,)


def test_unclean_election_with_volatile_logs_waits_for_all_replicas() -> None:
    failover = Failover(is_volatile=True)
    failover.set_vacancies({0: Vacancy(7, ("a", "b", "c"))})
    # The third replica is down, but may have all acknowledged entries.
    failover.record("a", [LogPosition(0, 7, 0, 0, may_have_lost=True)])
    failover.record("b", [LogPosition(0, 7, 6, 9)])
    assert failover.elect((), "ab", 100 * REPLICA_ELECTION_WAIT_TICKS) == []
    failover.record("c", [LogPosition(0, 7, 6, 10)])
    assert failover.elect((), "abc") == [TakeLeadership("c", ((0, 7),))]
    # All replicas have lost their logs.
    failover.set_vacancies({0: Vacancy(8, ("a", "b", "c"))})
    for name in "abc":
        assert failover.elect((), "abc") == []
        failover.record(name, [LogPosition(0, 8, 0, 0, may_have_lost=True)])
    assert failover.elect((), "abc") == [TakeLeadership("a", ((0, 8),))]
    assert failover.unclean_slots == (0,)


@pytest.mark.parametrize("is_pair", [True, False])
def test_one_intact_replica_of_an_in_sync_pair_makes_the_election_clean(is_pair: bool) -> None:
    failover = Failover()
    failover.set_vacancies({0: Vacancy(7, ("a", "b"), ("a", "b") if is_pair else ())})
    failover.record("a", [LogPosition(0, 7, 6, 9, may_have_lost=True)])
    assert failover.elect() == []
    failover.record("b", [LogPosition(0, 7, 6, 10)])
    assert failover.elect() == [TakeLeadership("b", ((0, 7),))]
    assert failover.unclean_slots == (() if is_pair else (0,))


def test_draining_replica_wins_only_with_the_longest_log() -> None:
    failover = Failover()
    failover.set_vacancies({slot: Vacancy(7, ("a", "b", "c")) for slot in range(3)})
    # The draining node is ahead in slot 2, but that must not win it the tie for slot 0.
    failover.record("a", [LogPosition(slot, 7, 6, 10) for slot in range(3)])
    assert failover.elect("ab", draining="a") == []
    failover.record("b", [LogPosition(slot, 7, 6, end) for slot, end in enumerate((10, 10, 9))])
    assert failover.elect("ab", draining="a") == [
        TakeLeadership("b", ((0, 7), (1, 7))),
        TakeLeadership("a", ((2, 7),)),
    ]
