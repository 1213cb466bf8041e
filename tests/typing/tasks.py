"""The types of tasks. A type checker must reject exactly the lines that end in ``# rejected``."""

from dataclasses import dataclass
from typing import assert_type

from sprawl.tasks import App, JobHandle, current_job

app = App("shop")


@dataclass
class Report:
    pages: int


@app.task
def render(text: str, *, copies: int = 1) -> Report:
    assert_type(current_job().attempt, int)
    return Report(len(text) * copies)


@app.task(max_attempts=3)
async def ask(prompt: str) -> str:
    return prompt


@app.task(queue="sums")
def add(left: int, right: int) -> int:
    return left + right


@app.task
async def ping() -> bool:
    return True


async def accepted() -> None:
    assert_type(render("text"), Report)
    assert_type(await ask("why?"), str)
    assert_type(render.enqueue("text", copies=2).result(), Report)
    assert_type(ask.options(id="a", delay_s=5).enqueue("why?").result(), str)
    assert_type(await (await ping.enqueue_async()).result_async(), bool)
    assert_type(add.job("a").result(), int)
    assert_type(app.enqueue_many(add.call(n, n) for n in range(3)), list[JobHandle[int]])
    app.enqueue_many([add.call(1, 2), ask.call("why?")])


async def mistakes() -> None:
    render.enqueue(1)  # rejected
    render.enqueue()  # rejected
    render.enqueue("text", copy=2)  # rejected
    ask.options(id="a").enqueue(None)  # rejected
    await ask.enqueue_async(prompt=1)  # rejected
    await ping.enqueue_async(1)  # rejected
    add.call(1, "2")  # rejected
    add(1, "2")  # rejected
    add.options(delay_s="soon")  # rejected
    add.options(countdown=1)  # rejected
    len(add.enqueue(1, 2).result())  # rejected
    app.task(max_attempts="3")  # rejected
