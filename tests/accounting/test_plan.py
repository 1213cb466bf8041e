"""Plans follow from their seed, and overlapping operations respect their locks."""

from random import Random

import pytest

from tests.accounting.model import Message, Model, Subscription, Topic
from tests.accounting.operations import ENTRIES
from tests.accounting.operations.registry import Needs
from tests.accounting.plan import draw_plan
from tests.accounting.scheduler import Scheduler, Task


def test_a_seed_determines_its_plan_and_users():
    first, second = draw_plan(7, 60), draw_plan(7, 60)
    assert (first, first.draw_users()) == (second, second.draw_users())
    assert first.draw_users() != draw_plan(8, 60).draw_users()


def test_each_plan_omits_operations_and_all_are_drawn():
    drawn = [{step.operation for step in draw_plan(seed, 60).steps} for seed in range(200)]
    assert max(map(len, drawn)) < 0.7 * len(ENTRIES)
    assert set().union(*drawn) == ENTRIES.keys()


def test_a_plan_draws_only_what_its_deployment_supports():
    plan = draw_plan(1, 500, node_count=1, has_bucket=False, has_users=False)
    assert {ENTRIES[step.operation].needs for step in plan.steps[:-2]} == {Needs.NOTHING}


def interleave(seed, *locks):
    """Return the order in which tasks with these locks take twenty turns each."""
    scheduler, order = Scheduler(), []

    def task_of(number):
        def take_turns():
            for _ in range(20):
                scheduler.pause()
                with scheduler.uninterrupted():
                    order.append(number)
                    scheduler.pause()
                    order.append(number)

        return Task(take_turns, frozenset(locks[number]))

    scheduler.run([task_of(number) for number in range(len(locks))], Random(seed))
    assert order[::2] == order[1::2]
    return order[::2]


def test_tasks_overlap_unless_they_share_a_lock():
    order = interleave(1, "a", "b", "a")
    assert order == interleave(1, "a", "b", "a") != interleave(2, "a", "b", "a")
    assert [one for one in order if one != 1] == [0] * 20 + [2] * 20
    assert (first := [one for one in order if one != 2]) != sorted(first)


def test_an_error_in_a_task_ends_the_group():
    tasks = [Task(lambda: None, frozenset()), Task(lambda: 1 / 0, frozenset())]
    with pytest.raises(ZeroDivisionError):
        Scheduler().run(tasks, Random(0))


@pytest.mark.parametrize(("is_placed_by_key", "expected"), [(True, ["m0"]), (False, [])])
def test_key_order_spans_partitions_if_the_broker_chose_them(is_placed_by_key, expected):
    topic, work = Topic("t", "t", "t", False), Subscription("w", {"topics": ["t"], "order": "key"})
    model = Model([topic], [work])
    for at in range(2):
        model.publish(Message("id", f"m{at}", topic, at, 0, "k", is_placed_by_key=is_placed_by_key))
    assert [one.message.payload for one in work.predecessors(work.deliveries["m1"])] == expected
