"""Steps, waits, children and output, in the test harness, on one node and on four."""

import asyncio
import contextlib
import threading
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal

import pytest
from msgspec.structs import replace

from sprawl.client.job_batches import JobBatches
from sprawl.errors import Conflict, HandlerFailed, NotFound
from sprawl.limits import RESULT_BYTES_MAX
from sprawl.tasks import (
    App,
    ChildFailed,
    PermanentFailure,
    RetryAfter,
    SignalTimeout,
    current_job,
)
from sprawl.tasks.steps.connection import StepConnection
from sprawl.testing import TaskHarness
from tests.support.polling import TIMEOUT_S
from tests.tasks.systems import app, four_nodes, system

__all__ = ["app", "four_nodes", "system"]  # fixtures

DAY_S = 86_400
on_a_node = pytest.mark.parametrize(
    "system", [pytest.param("node", marks=pytest.mark.medium)], indirect=True
)


@dataclass
class Charge:
    amount: Decimal
    key: str


@pytest.fixture
def calls():
    return Counter()


def until_suspended(system, job):
    system.run_until(lambda: job.status().state == "delayed" and job.timeline())


def written(job):
    return [one.value if one.kind == "output" else one.state for one in job.output()]


def test_a_step_runs_once_and_resets_the_attempts(system, app, calls):
    def charge(number: int) -> Charge:
        calls[number] += 1
        return Charge(Decimal("1.10"), current_job().step_key)

    @app.task(max_attempts=2, retry=[0])
    async def order() -> list[Charge]:
        job, charges = current_job(), []
        for number in range(5):
            charges.append(await job.step("charge", charge, number))
            assert isinstance(charges[-1].amount, Decimal)
            if job.attempt == number + 1:
                raise OSError
        return charges

    system.start_worker()
    job = order.enqueue()
    keys = [one.key.partition("/")[2] for one in job.result()]
    assert keys == ["charge", "charge#2", "charge#3", "charge#4", "charge#5"]
    assert (set(calls.values()), job.status().attempts) == ({1}, 6)


def test_a_step_that_keeps_failing_uses_up_the_attempts(system, app, calls):
    def fail():
        calls["fail"] += 1
        raise OSError("no route")

    @app.task(max_attempts=3, retry=[0])
    def order():
        current_job().blocking.step("first", int)
        current_job().blocking.step("second", fail)

    system.start_worker()
    with pytest.raises(HandlerFailed, match="no route"):
        order.enqueue().result()
    assert calls == {"fail": 3}


def test_concurrent_steps_finish_before_a_suspension(system, app, calls):
    async def work(number: int) -> int:
        await asyncio.sleep(0.001 * number)
        calls[number] += 1
        return number

    @app.task
    async def fan_out() -> list[int | None]:
        job = current_job()
        steps = [job.step("work", work, number) for number in range(20)]
        return await asyncio.gather(*steps, job.sleep("nap", 0.1))

    system.start_worker()
    assert fan_out.enqueue().result() == [*range(20), None]
    assert set(calls.values()) == {1}


@pytest.mark.parametrize("is_async", [True, False], ids=["async", "plain"])
def test_a_signal_is_received_once_and_output_is_not_repeated(system, app, is_async):
    async def in_async() -> list[int]:
        job = current_job()
        job.write("start")
        first = await job.wait_for("vote", int)
        job.write(first)
        return [first, await job.wait_for("vote", int)]

    def in_thread() -> list[int]:
        job = current_job()
        job.write("start")
        first = job.blocking.wait_for("vote", int)
        job.write(first)
        return [first, job.blocking.wait_for("vote", int)]

    job = app.task(in_async if is_async else in_thread, max_attempts=1).enqueue()
    job.signal("vote", "not a number")
    for _ in range(2):
        job.signal("vote", 1, id="first")
    system.start_worker()
    until_suspended(system, job)
    job.signal("vote", 2)
    assert job.result() == [1, 2]
    assert written(job) == ["start", 1, "acknowledged"]
    assert [one.value for one in job.timeline() if one.kind == "signal"] == ["not a number", 1, 2]
    with pytest.raises(Conflict, match="has finished"):
        job.signal("vote", 3)


def test_a_wait_times_out(system, app):
    @app.task
    async def approve():
        with contextlib.suppress(SignalTimeout):
            await current_job().wait_for("approved", timeout_s=0.1)
        await current_job().wait_for("approved", timeout_s=0)

    system.start_worker()
    with pytest.raises(HandlerFailed, match="SignalTimeout: the signal 'approved' has not"):
        (job := approve.enqueue()).result()
    assert job.status().attempts == 1


def test_a_retry_replaces_the_output_of_the_unfinished_step(system, app):
    async def stream(words: str, fails: bool) -> None:
        for word in words:
            current_job().write(f"{word}{current_job().attempt}")
        if fails:
            raise OSError

    @app.task(retry=[0])
    async def answer():
        job = current_job()
        job.write("before")
        await job.step("first", stream, "ab", fails=False)
        job.write(f"between{job.attempt}")
        await job.step("second", stream, "cd", fails=job.attempt == 1)

    system.start_worker()
    (job := answer.enqueue()).result()
    assert written(job) == ["before", "a1", "b1", "between2", "c2", "d2", "acknowledged"]


@pytest.mark.parametrize("ending", [OSError(), RetryAfter(0)], ids=["failed", "postponed"])
def test_a_retry_that_writes_nothing_discards_the_earlier_output(system, app, calls, ending):
    @app.task(retry=[0])
    async def answer():
        calls["runs"] += 1
        if calls["runs"] == 1:
            current_job().write("draft")
            raise ending

    system.start_worker()
    (job := answer.enqueue()).result()
    assert written(job) == ["acknowledged"]


@on_a_node
def test_a_stalled_discard_does_not_fail_a_retry(system, app, calls, monkeypatch):
    @app.task(retry=[0], max_attempts=3, timeout_s=2)
    async def flaky():
        calls["runs"] += 1
        return 1 // (calls["runs"] - 1)

    monkeypatch.setattr(StepConnection, "send", lambda *_: asyncio.Event().wait())
    system.start_worker()
    assert flaky.enqueue().result() == 1
    assert calls["runs"] == 2


def test_a_replay_has_all_steps_of_a_large_log(system, app, calls):
    def make(number: int) -> str:
        calls[number] += 1
        return str(number) * (RESULT_BYTES_MAX - 100)

    @app.task
    async def large():
        texts = [await current_job().step("make", make, number) for number in range(7)]
        await current_job().sleep("nap", 0.05)
        return [text[-1] for text in texts]

    system.start_worker()
    assert large.enqueue().result() == list("0123456")
    assert set(calls.values()) == {1}


def test_a_cursor_continues_a_loop(system, app, calls):
    @app.task(max_attempts=2, retry=[0])
    def export() -> int:
        job = current_job()
        page = job.blocking.cursor("page", 0)
        while page.value < 6:
            calls[page.value] += 1
            job.write(page.value)
            if page.value == 2 * job.attempt:
                raise OSError
            page.save(page.value + 1)
        return page.value

    system.start_worker()
    assert (job := export.enqueue()).result() == 6
    assert calls == {0: 1, 1: 1, 2: 2, 3: 1, 4: 2, 5: 1}
    assert written(job) == [*range(6), "acknowledged"]


def test_children_in_several_queues_return_in_order(system, app, calls):
    @app.task(queue="render")
    def render(number: int) -> Decimal:
        calls[number] += 1
        return Decimal(number)

    @app.task
    async def double(number: int) -> Decimal:
        assert current_job().key == "acme"
        return 2 * await current_job().run("render", render.call(-number))

    @app.task
    async def report(count: int) -> list[Decimal]:
        children = [(render if one % 2 else double).call(one) for one in range(1, count)]
        return await current_job().gather("parts", children)

    system.start_worker(concurrency=2)
    job = report.options(key="acme").enqueue(12)
    assert job.result() == [one if one % 2 else -2 * one for one in range(1, 12)]
    assert (set(calls.values()), job.status().attempts) == ({1}, 1)
    assert report.enqueue(1).result() == []


def test_a_failed_child_is_raised_or_listed(system, app):
    @app.task
    def check(number: int) -> int:
        if number == 1:
            raise PermanentFailure("out of stock")
        return number

    @app.task
    def order():
        job, children = current_job(), [check.call(one) for one in range(3)]
        first, failure, last = job.blocking.gather("listed", children, return_failures=True)
        assert (first, type(failure), failure.index, last) == (0, ChildFailed, 1, 2)
        job.blocking.run("raised", check.call(1))

    system.start_worker()
    with pytest.raises(HandlerFailed, match=r"ChildFailed: child 0 of 'raised' .*out of stock"):
        order.enqueue().result()


def test_cancelling_a_job_cancels_its_descendants(system, app):
    @app.task
    async def descend(depth: int):
        if depth == 3:
            await current_job().wait_for("never")
        await current_job().run("next", descend.options(id=f"level-{depth + 1}").call(depth + 1))

    system.start_worker()
    top = descend.options(id="level-0").enqueue(0)
    for depth in range(4):
        until_suspended(system, app.job(f"level-{depth}"))
    assert top.cancel()
    levels = [app.job(f"level-{depth}") for depth in range(4)]
    system.run_until(lambda: {one.status().state for one in levels} == {"cancelled"})


def test_a_swallowed_suspension_does_not_finish_the_job(system, app, calls, caplog):
    @app.task
    async def careless():
        with contextlib.suppress(BaseException):
            await current_job().wait_for("go")
            calls["continued"] += 1
        return dict(calls)

    system.start_worker()
    job = careless.enqueue()
    system.run_until(lambda: "has caught JobSuspended" in caplog.text)
    job.signal("go")
    assert job.result() == {"continued": 1}


def test_a_replay_repeats_no_output_after_an_entry_that_is_missing(system, app):
    @app.task
    async def report():
        job = current_job()
        await job.cursor("unsaved", 0)
        with contextlib.suppress(ValueError):
            await job.step("fails", int, "x")
        await (await job.cursor("nap", 0)).save(1)
        job.write("once")
        await job.sleep("nap", 0.1)
        job.write("last")

    system.start_worker()
    (job := report.enqueue()).result()
    assert written(job) == ["once", "last", "acknowledged"]


def test_a_cursor_that_is_opened_again_has_its_saved_value(system, app):
    @app.task
    async def count() -> int:
        await (await current_job().cursor("page", 0)).save(7)
        return (await current_job().cursor("page", 0)).value

    system.start_worker()
    assert count.enqueue().result() == 7


def test_a_child_that_rejects_its_message_has_no_result(system, app):
    @app.task
    async def child():
        current_job().message.term("unwanted")

    @app.task
    async def parent():
        await current_job().run("child", child.call())

    system.start_worker()
    with pytest.raises(HandlerFailed, match="ChildFailed"):
        parent.enqueue().result()


@on_a_node
def test_a_step_in_a_thread_finishes_before_a_suspension(system, app, calls):
    has_started, is_waiting = threading.Event(), threading.Event()

    def work():
        calls["work"] += 1
        has_started.set()
        is_waiting.wait(TIMEOUT_S)

    @app.task
    async def mixed():
        job = current_job()
        step = asyncio.create_task(asyncio.to_thread(job.blocking.step, "work", work))
        await asyncio.to_thread(has_started.wait, TIMEOUT_S)
        asyncio.get_running_loop().call_later(0.2, is_waiting.set)
        await asyncio.gather(step, job.sleep("nap", 0.1))

    system.start_worker()
    mixed.enqueue().result()
    assert calls == {"work": 1}


@on_a_node
def test_children_do_not_run_again_after_their_job_batch_is_deleted(system, app, calls):
    @app.task
    def child():
        calls["child"] += 1
        raise PermanentFailure

    @app.task
    async def parent():
        job = current_job()
        children = job.gather("child", [child.call()], return_failures=True)
        await asyncio.gather(children, job.wait_for("go"))

    async def never_waits(*_, **__):
        await asyncio.Event().wait()

    system.start_worker()
    # The other wait comes first, and suspends the job.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sprawl.tasks.steps.children._await_children", never_waits)
        until_suspended(system, job := parent.enqueue())
    batches, batch_id = app.connection.client.job_batches(), job.timeline()[0].job_batch
    batches.wait(batch_id)
    batches.delete(batch_id)
    job.signal("go")
    job.result()
    assert calls == {"child": 1}


@on_a_node
def test_a_parent_continues_while_its_final_job_is_being_published(system, app, monkeypatch):
    async def get(self, batch_id, get=JobBatches.get):
        status = await get(self, batch_id)
        return replace(status, state="publishing") if status.state == "completed" else status

    @app.task
    def child():
        raise PermanentFailure

    @app.task
    async def parent():
        await current_job().run("child", child.call())

    monkeypatch.setattr(JobBatches, "get", get)
    system.start_worker()
    with pytest.raises(HandlerFailed, match="ChildFailed"):
        parent.enqueue().result()


@on_a_node
def test_a_forged_child_sends_no_signal_to_another_job(system, app):
    @app.task
    async def approve():
        await current_job().wait_for("approved")

    @app.task
    def large() -> str:
        return "x" * 1000

    system.start_worker()
    until_suspended(system, victim := approve.enqueue())
    client, queue, token = app.connection.client, app.subscription_of("default"), "0" * 32
    for task in ("large", "sprawl.resume"):
        headers = {"sprawl-task": task, "sprawl-parent": f"{queue} {victim.status().id} {token} 0"}
        assert client.wait(client.publish(queue, "{}", headers=headers)).state == "acknowledged"
    assert [one.kind for one in victim.timeline()] == ["wait"]
    with pytest.raises(NotFound, match="is reserved"):
        victim.signal(f"sprawl.result.{token}")


async def nested(job):
    await job.step("outer", lambda: job.sleep("inner", 1))


async def repeated_after_cursor(job):
    await job.cursor("page", 0)
    for _ in range(2):
        await job.step("fetch", int)


@pytest.mark.parametrize(
    ("misuse", "cause"),
    [
        (nested, "'inner' is inside the step 'outer'"),
        (repeated_after_cursor, "include the cursor's position in the name"),
        (lambda job: job.step("a#2", int), 'without "#"'),
        (lambda job: job.step("big", lambda: "x" * RESULT_BYTES_MAX), "exceeds the limit"),
        (lambda job: job.step("nan", float, "nan"), "cannot store the result of the step 'nan'"),
        (lambda job: job.gather("all", [1]), r"needs task.call\(...\), not int"),
    ],
    ids=["nested", "cursor", "name", "size", "nan", "calls"],
)
def test_a_misuse_is_a_dead_letter_at_once(system, app, misuse, cause):
    @app.task
    async def wrong():
        await misuse(current_job())

    system.start_worker()
    with pytest.raises(HandlerFailed, match=f"StepError: .*{cause}"):
        (job := wrong.enqueue()).result()
    assert job.status().attempts == 1


def test_the_harness_sleeps_for_days():
    app = App("shop")

    @app.task
    async def remind():
        for day in range(3):
            await current_job().sleep("day", DAY_S)
            current_job().write(day)

    with TaskHarness(app) as harness:
        job = remind.enqueue()
        harness.advance(2.5 * DAY_S)
        assert written(job) == [0, 1]
        harness.advance(0.5 * DAY_S)
        assert written(job) == [0, 1, 2, "acknowledged"]
