"""Failure reporting and shutdown of background tasks."""

import asyncio

import pytest

from sprawl.errors import TaskFailed
from sprawl.node.tasks import Tasks


async def test_a_task_that_fails_is_reported_with_its_name_and_cause() -> None:
    heard: asyncio.Future[TaskFailed] = asyncio.get_running_loop().create_future()
    tasks = Tasks(heard.set_result)

    async def broken() -> None:
        raise ValueError("boom")

    tasks.start("component.broken", broken())
    failure = await asyncio.wait_for(heard, 60)
    assert failure.detail == "component.broken ended: ValueError: boom"
    assert isinstance(failure.__cause__, ValueError)
    assert tasks.names == ()


async def test_stop_cancels_and_awaits_tasks_newest_first() -> None:
    ended: list[str] = []
    tasks = Tasks(lambda failure: pytest.fail(failure.detail))

    async def life(name: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(name)

    for name in ("a", "b"):
        tasks.start(name, life(name))
    await asyncio.sleep(0)
    assert tasks.names == ("a", "b")
    await tasks.stop()
    assert ended == ["b", "a"]
    assert tasks.names == ()


async def test_no_task_starts_while_the_node_stops() -> None:
    tasks = Tasks(lambda failure: pytest.fail(failure.detail))
    await tasks.stop()

    async def late() -> None:
        return

    with pytest.raises(TaskFailed, match=r"component\.late started while the node stops"):
        tasks.start("component.late", late())


async def test_finished_task_is_removed() -> None:
    tasks = Tasks(lambda failure: pytest.fail(failure.detail))

    async def short() -> None:
        return

    await tasks.start("short", short())
    await tasks.start("short", short())
    assert tasks.names == ()
