"""What a node does about its seeds: no socket, no clock."""

import pytest

from sprawl.clock import SECOND_NS
from sprawl.cluster.control.commands import Member
from sprawl.cluster.membership.bootstrap import Decision, Forming, JoinBy, Refuse, Serve
from sprawl.cluster.membership.join_protocol import VERSION, Answer

SEEDS = ("a:1", "b:1", "c:1")
FRESH = Answer(VERSION, seeds=SEEDS)
SETTLED = Answer(VERSION, cluster_id="c" * 32)


def forming(*, has_records: bool = False, seeds: tuple[str, ...] = SEEDS) -> Forming:
    return Forming("me", seeds, has_records, 0)


def decision(search: Forming) -> Decision | None:
    return search.take()[1]


def pass_time(search: Forming, seconds: float) -> None:
    search.tick(search.now_ns + round(seconds * SECOND_NS))


def test_each_seed_is_asked_again_and_again_and_once_at_a_time() -> None:
    search = forming()
    assert search.take() == (list(SEEDS), None)
    pass_time(search, 60)
    assert search.take() == ([], None)
    asked_s = []
    for _ in range(200):
        search.failed("b:1")
        search.tick(search.deadline_ns)
        asked_s.append(search.now_ns / SECOND_NS - 60)
        assert search.take() == (["b:1"], None)
    assert asked_s[:4] == pytest.approx([0.1, 0.3, 0.7, 1.5])
    assert asked_s[-1] - asked_s[-2] == pytest.approx(1)


def test_a_cluster_is_joined_whatever_else_is_known() -> None:
    search = forming()
    search.take()
    search.is_self("a:1")
    search.answered("b:1", FRESH)
    search.answered("c:1", SETTLED)
    assert decision(search) == JoinBy("c:1")
    search.failed("c:1")
    assert decision(search) is None


def test_a_node_whose_only_seed_is_itself_founds_a_cluster() -> None:
    search = forming(seeds=("a:1",))
    assert decision(search) is None
    search.is_self("a:1")
    assert decision(search) is None
    # Until then a cluster that knows it would have called.
    search.tick(search.deadline_ns)
    assert decision(search) == Serve()


def test_whoever_is_known_to_a_cluster_founds_none() -> None:
    search = forming(seeds=("a:1",))
    search.is_self("a:1")
    search.called("b:1")
    assert search.take() == (["b:1"], None)
    pass_time(search, 60)
    assert decision(search) is None
    search.answered("b:1", SETTLED)
    assert decision(search) == JoinBy("b:1")
    # It is to be removed first.
    search.refused("b:1")
    pass_time(search, 60)
    assert search.take() == (["b:1"], None)
    search.answered("b:1", SETTLED)
    assert decision(search) == JoinBy("b:1")


def test_the_wait_for_callers_begins_when_the_seed_leads_to_this_node() -> None:
    search = forming(seeds=("a:1",))
    pass_time(search, 60)
    search.is_self("a:1")
    assert decision(search) is None
    search.tick(search.deadline_ns)
    assert decision(search) == Serve()


@pytest.mark.parametrize("has_records", [False, True])
def test_an_awaited_caller_counts_until_it_says_that_it_has_no_cluster(has_records: bool) -> None:
    search = forming(has_records=has_records, seeds=("a:1",))
    search.is_self("a:1")
    search.called("b:1", is_awaited=True)
    for _ in range(2):
        assert search.take() == (["b:1"], None)
        search.failed("b:1")
        pass_time(search, 60)
    search.answered("b:1", FRESH)
    assert decision(search) == (Serve() if has_records else None)
    search.tick(search.deadline_ns)
    assert decision(search) == Serve()


def test_a_cluster_that_is_gone_is_waited_for_no_more() -> None:
    search = forming()
    search.take()
    search.is_self("a:1")
    for seed in ("b:1", "c:1"):
        search.answered(seed, FRESH)
    for gone in (lambda: search.failed("10.0.0.2:1"), lambda: search.answered("10.0.0.2:1", FRESH)):
        search.called("10.0.0.2:1")
        assert search.take() == (["10.0.0.2:1"], None)
        gone()
        assert decision(search) == Serve()


@pytest.mark.parametrize("own", SEEDS)
def test_of_nodes_with_one_list_the_first_founds(own: str) -> None:
    search = forming()
    search.take()
    search.is_self(own)
    for seed in SEEDS:
        if seed != own:
            assert decision(search) is None
            search.answered(seed, FRESH)
    assert decision(search) == (Serve() if own == "a:1" else None)


def test_the_order_of_the_list_does_not_matter() -> None:
    search = forming(seeds=("c:1", "a:1", "b:1"))
    search.is_self("a:1")
    for seed in ("b:1", "c:1"):
        search.answered(seed, FRESH)
    assert decision(search) == Serve()


def test_a_majority_founds_without_the_rest_after_a_second() -> None:
    search = forming()
    search.take()
    search.is_self("a:1")
    search.answered("b:1", FRESH)
    assert decision(search) is None
    pass_time(search, 0.9)
    assert decision(search) is None
    pass_time(search, 0.1)
    assert decision(search) == Serve()


def test_a_node_alone_never_founds_while_another_seed_is_silent() -> None:
    search = forming()
    search.is_self("a:1")
    for _ in range(1000):
        pass_time(search, 10)
        seeds, decided = search.take()
        assert decided is None
        for seed in seeds:
            search.failed(seed)


def test_another_list_is_no_agreement() -> None:
    search = forming()
    search.is_self("a:1")
    for seed in ("b:1", "c:1"):
        search.answered(seed, replace_seeds("b:1", "c:1"))
    pass_time(search, 60)
    assert decision(search) is None


def test_a_node_that_is_in_no_list_founds_nothing() -> None:
    search = forming()
    for seed in SEEDS:
        search.answered(seed, FRESH)
    pass_time(search, 60)
    assert decision(search) is None


def test_whoever_has_records_is_waited_for() -> None:
    search = forming()
    search.is_self("a:1")
    search.answered("b:1", FRESH)
    search.answered("c:1", Answer(VERSION, seeds=SEEDS, has_records=True))
    pass_time(search, 60)
    assert decision(search) is None
    search.answered("c:1", SETTLED)
    assert decision(search) == JoinBy("c:1")


def test_a_node_with_records_refuses_another_cluster() -> None:
    search = forming(has_records=True)
    search.answered("b:1", SETTLED)
    assert decision(search) == Refuse("b:1")


def test_a_node_with_records_serves_when_nobody_has_a_cluster() -> None:
    search = forming(has_records=True, seeds=("b:1", "c:1"))
    search.answered("b:1", FRESH)
    assert decision(search) is None
    search.answered("c:1", FRESH)
    assert decision(search) == Serve()


def test_a_node_with_records_waits_two_seconds_for_silent_seeds() -> None:
    search = forming(has_records=True)
    for _ in range(5):
        for seed in search.take()[0]:
            search.failed(seed)
        assert decision(search) is None
        search.tick(search.deadline_ns)
    assert search.now_ns == 2 * SECOND_NS
    assert decision(search) == Serve()


def test_a_node_with_records_waits_longer_for_a_seed_that_is_asked() -> None:
    search = forming(has_records=True, seeds=("b:1",))
    search.take()
    pass_time(search, 4)
    assert decision(search) is None
    search.answered("b:1", SETTLED)
    assert decision(search) == Refuse("b:1")


@pytest.mark.parametrize(
    "lists",
    [
        {"a": "b", "b": "a"},
        {"a": "bc", "b": "ac", "c": "ab"},
        {"a": "abc", "b": "ac", "c": "ab"},
        {"a": "ab", "b": "a"},
        {"a": "abc", "b": "abc", "c": "abc"},
        {"a": "ab", "b": "ab", "c": "ab"},
    ],
    ids=str,
)
@pytest.mark.parametrize("order", [1, -1])
def test_one_of_those_who_name_each_other_founds_whether_it_names_itself_or_not(
    lists: dict[str, str], order: int
) -> None:
    searches = {
        name: Forming(name, seeds, has_records=False, now_ns=0) for name, seeds in lists.items()
    }
    founded = set[str]()
    for _ in range(40):
        for name in list(lists)[::order]:
            search = searches[name]
            search.tick(search.now_ns + SECOND_NS // 10)
            seeds, decided = search.take()
            if name not in founded and decided == Serve():
                founded.add(name)
            for seed in seeds:
                if seed == name:
                    search.is_self(seed)
                    continue
                found = tuple(sorted(searches[seed].named))
                me = Member(seed, "host", 1, 1, 1)
                has = "c" * 32 if seed in founded else ""
                search.answered(
                    seed, Answer(VERSION, has, tuple(lists[seed]), members=(me,), voters=found)
                )
    assert len(founded) == 1
    assert all(isinstance(decision(searches[name]), JoinBy) for name in lists.keys() - founded)


def test_who_names_others_founds_nothing_while_one_of_them_names_more() -> None:
    search = forming(seeds=("b:1",))
    for found in ((), ("me", "b", "c")):
        answer = Answer(
            VERSION, seeds=("a:1", "c:1"), members=(Member("b", "host", 1, 1, 1),), voters=found
        )
        search.answered("b:1", answer)
        pass_time(search, 60)
        assert decision(search) is None


def replace_seeds(*seeds: str) -> Answer:
    return Answer(VERSION, seeds=seeds)


def test_who_was_a_member_founds_no_cluster() -> None:
    search = Forming("me", SEEDS, has_records=False, now_ns=0, was_member=True)
    search.take()
    search.is_self("a:1")
    search.answered("b:1", FRESH)
    search.answered("c:1", FRESH)
    pass_time(search, 60)
    assert decision(search) is None
    search.answered("c:1", SETTLED)
    assert decision(search) == JoinBy("c:1")
