"""The public methods of the Python client. A case's parameters after the client name its objects."""

import asyncio
import inspect
import time
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from bench.api_node import ApiNode
from bench.request_costs.objects import JOB, Objects
from bench.request_costs.timing import (
    NEEDS_REDRIVE,
    NEEDS_WORKER,
    Case,
    Interface,
    Send,
    select_cases,
)
from sprawl.client import Client, Job

_GROUPS: Final = ("topics", "subscriptions", "schedules", "job_batches", "dead_letters")
_JOB: Final = Job("t", json=0)
_NO_REQUEST: Final = "sends no request of its own"


async def _first(items: AsyncIterable[object]) -> None:
    async for _ in items:
        return


async def _all(items: AsyncIterable[object]) -> None:
    async for _ in items:
        pass


async def _transaction(client: Client) -> None:
    async with client.transaction() as transaction:
        for topic in "tq":
            transaction.publish(topic, json=0)


async def _produce(client: Client) -> None:
    async with client.producer() as producer:
        await producer.publish("t", json=0)


async def _consume(client: Client, subscription: str) -> None:
    async with client.subscription(subscription) as messages:
        await (await anext(aiter(messages))).ack()


_CALLS: Final[dict[str, Callable[..., Awaitable[Any]] | str]] = {
    "publish": lambda it: it.publish("t", json=0),
    "publish_batch": lambda it: it.publish_batch("t", [b"0"] * 10),
    "producer": _produce,
    "transaction": _transaction,
    "read": lambda it: _all(it.read("t", from_="earliest", follow=False, limit=1)),
    "subscription": _consume,
    "status": lambda it, job: it.status(job),
    "explain": lambda it, job: it.explain(job),
    "cancel": lambda it, job: it.cancel(job),
    "promote": lambda it, delayed_job: it.promote(delayed_job),
    "signal": lambda it, job: it.signal(job, "s"),
    "timeline": lambda it, job: it.timeline(job),
    "wait": lambda it, finished_job: it.wait(finished_job),
    "result": lambda it, finished_job: it.result(finished_job),
    "output": lambda it, finished_job: _all(it.output(finished_job)),
    "output_url": lambda it, job: it.output_url(job),
    "create_ticket": lambda it: it.create_ticket(["t"]),
    "submit_batch": lambda it, new: it.submit_batch(
        new, subscription="t", jobs=[_JOB] * 3, then=_JOB
    ),
    "job_batches.get": lambda it, batch: it.job_batches().get(batch),
    "job_batches.list": lambda it: _first(it.job_batches().list()),
    "job_batches.wait": lambda it, ended_batch: it.job_batches().wait(ended_batch),
    "job_batches.cancel": lambda it, batch: it.job_batches().cancel(batch),
    "job_batches.resume": lambda it, batch: it.job_batches().resume(batch),
    "job_batches.delete": lambda it, ended_batch: it.job_batches().delete(ended_batch),
    "topics.put": lambda it, new: it.topics().put(new),
    "topics.get": lambda it: it.topics().get("t"),
    "topics.list": lambda it: _first(it.topics().list()),
    "topics.purge": lambda it, topic: it.topics().purge(topic),
    "topics.delete": lambda it, topic: it.topics().delete(topic),
    "topics.undelete": lambda it, deleted_topic: it.topics().undelete(deleted_topic),
    "subscriptions.put": lambda it, new: it.subscriptions().put(new, topics=["unused"]),
    "subscriptions.get": lambda it: it.subscriptions().get("t"),
    "subscriptions.list": lambda it: _first(it.subscriptions().list()),
    "subscriptions.edit": lambda it, subscription: it.subscriptions().edit(
        subscription, max_attempts=3
    ),
    "subscriptions.patch": lambda it, subscription: it.subscriptions().patch(
        subscription, {"max_attempts": 3}
    ),
    "subscriptions.check_patch": lambda it: it.subscriptions().check_patch(
        "t", {"max_attempts": 3}
    ),
    "subscriptions.delete": lambda it, subscription: it.subscriptions().delete(subscription),
    "subscriptions.pause": lambda it, subscription: it.subscriptions().pause(subscription),
    "subscriptions.resume": lambda it, subscription: it.subscriptions().resume(subscription),
    "subscriptions.seek": lambda it, subscription: it.subscriptions().seek(subscription, "latest"),
    "subscriptions.messages": lambda it: _first(it.subscriptions().messages("t")),
    "subscriptions.workers": lambda it: it.subscriptions().workers("t"),
    "subscriptions.set_key": lambda it, new: it.subscriptions().set_key("t", new, paused=True),
    "subscriptions.reset_key": lambda it: it.subscriptions().reset_key("t", "k"),
    "subscriptions.list_keys": lambda it: _first(it.subscriptions().list_keys("t")),
    "schedules.put": lambda it, new: it.schedules().put(new, **JOB, cron="0 0 1 1 *"),
    "schedules.get": lambda it, schedule: it.schedules().get(schedule),
    "schedules.list": lambda it: _first(it.schedules().list()),
    "schedules.pause": lambda it, schedule: it.schedules().pause(schedule),
    "schedules.resume": lambda it, schedule: it.schedules().resume(schedule),
    "schedules.run": lambda it, schedule: it.schedules().run(schedule),
    "schedules.delete": lambda it, schedule: it.schedules().delete(schedule),
    "dead_letters.list": lambda it, failed_subscription: _first(
        it.dead_letters(failed_subscription).list()
    ),
    "dead_letters.redrive": lambda it, failed_subscription: it.dead_letters(
        failed_subscription
    ).redrive(),
    "dead_letters.purge": lambda it, failed_subscription: it.dead_letters(
        failed_subscription
    ).purge(),
    "dead_letters.status": lambda it, redriven_subscription: it.dead_letters(
        redriven_subscription
    ).status(),
    **dict.fromkeys(("dead_letters.cancel", "dead_letters.poll"), NEEDS_REDRIVE),
    **dict.fromkeys(("request", "worker"), NEEDS_WORKER),
    **dict.fromkeys(("get", "put", "post", "delete", "close", "from_env"), _NO_REQUEST),
    **dict.fromkeys(("subscriptions.preferring_history", "subscriptions.with_retry"), _NO_REQUEST),
}


@contextmanager
def interface(node: ApiNode) -> Iterator[Interface]:
    with asyncio.Runner() as runner:
        client = Client(f"http://127.0.0.1:{node.port}", token=node.token)

        def prepare(call: Callable[..., Awaitable[Any]], objects: Objects) -> Send:
            _, *names = inspect.signature(call).parameters
            return partial(
                runner.run, _time(partial(call, client, *(objects[one] for one in names)))
            )

        cases: dict[str, Case | str] = {
            name: call if isinstance(call, str) else partial(prepare, call)
            for name, call in _CALLS.items()
        }
        yield Interface("publish", select_cases(_public_methods(client), cases, "Python methods"))
        runner.run(client.close())


async def _time(call: Callable[[], Awaitable[Any]]) -> float:
    started_s = time.perf_counter()
    await call()
    return time.perf_counter() - started_s


def _public_methods(client: Client) -> list[str]:
    def methods_of(owner: object) -> list[str]:
        return [name for name, _ in inspect.getmembers(owner, inspect.ismethod) if name[0] != "_"]

    names = [one for one in methods_of(client) if one not in _GROUPS]
    for group in _GROUPS:
        owner = client.dead_letters("t") if group == "dead_letters" else getattr(client, group)()
        names += (f"{group}.{one}" for one in methods_of(owner))
    return names
