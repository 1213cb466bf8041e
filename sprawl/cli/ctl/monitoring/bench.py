"""``sprawlctl bench``: measure throughput and latency from the client side.

Exits with 1 on errors, lost messages or duplicates. Uses a temporary topic unless one is given.
"""

import asyncio
import secrets
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import click

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import Duration, Size, nodes_option, output_option
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.monitoring.bench_clients import (
    PAYLOAD_HEADER,
    DeliveryChecker,
    Plan,
    Receiver,
    Sender,
    Totals,
    Workers,
)
from sprawl.client import Client

_SETTLE_S = 5.0


@click.group()
def bench() -> None:
    """Measure throughput and latency (open loop with --rate)."""


def _bench_options[Command: Callable[..., Any]](*, rate: float) -> Callable[[Command], Command]:
    def decorate(command: Command) -> Command:
        for option in (
            nodes_option,
            output_option,
            click.option(
                "--topic", default=None, help="Use this topic instead of a temporary one."
            ),
            click.option(
                "--clients",
                type=click.IntRange(1, 1000),
                default=1,
                show_default=True,
                help="Concurrent clients.",
            ),
            click.option(
                "--size",
                type=Size(PAYLOAD_HEADER.size, 1024 * 1024),
                default=128,
                show_default=True,
                help="Payload size in bytes.",
            ),
            click.option(
                "--batch",
                type=click.IntRange(1, 10_000),
                default=1000 if not rate else 1,
                show_default=True,
                help="Messages per batch.",
            ),
            click.option(
                "--rate",
                type=click.FloatRange(0),
                default=rate,
                show_default=True,
                help="Total messages per second; 0 is unlimited.",
            ),
            click.option(
                "--duration",
                type=Duration(),
                default=10.0,
                show_default="10s",
                help="Measurement time.",
            ),
            click.option(
                "--warmup",
                type=Duration(),
                default=1.0,
                show_default="1s",
                help="Unmeasured warm-up time.",
            ),
            click.option(
                "--durability",
                type=str.lower,
                metavar="LEVEL",
                default=None,
                help="memory, disk, quorum, quorum-disk.",
            ),
            click.option("--json", "as_json", is_flag=True, help="Same as -o json."),
        ):
            command = option(command)
        return command

    return decorate


def _plan(topic: str | None, options: dict[str, Any]) -> Plan:
    return Plan(
        topic=topic or f"bench-{secrets.token_hex(4)}",
        run=secrets.randbits(64),
        clients=options["clients"],
        size=options["size"],
        batch=options["batch"],
        rate=options["rate"],
        duration_s=options["duration"],
        warmup_s=options["warmup"],
        durability=options["durability"],
    )


@bench.command("pub")
@_bench_options(rate=0)
def pub(nodes: tuple[str, ...], topic: str | None, **options: Any) -> None:
    """Benchmark publishing.

    Latency runs from the scheduled send time to the acknowledgement.
    """
    _run(nodes, topic, options, kind="pub")


@bench.command("sub")
@_bench_options(rate=0)
def sub(nodes: tuple[str, ...], topic: str | None, **options: Any) -> None:
    """Benchmark reading stored messages.

    Without --topic, a temporary topic is filled first.
    """
    _run(nodes, topic, options, kind="sub")


@bench.command("pubsub")
@_bench_options(rate=0)
def pubsub(nodes: tuple[str, ...], topic: str | None, **options: Any) -> None:
    """Benchmark concurrent publishing and reading.

    Checks that every acknowledged message arrives exactly once.
    """
    _run(nodes, topic, options, kind="pubsub")


@bench.command("queue")
@_bench_options(rate=0)
def queue(nodes: tuple[str, ...], topic: str | None, **options: Any) -> None:
    """Benchmark pulling and acknowledging on a shared subscription.

    By default, messages are published first and then consumed at full speed. With --rate, both run
    concurrently, and latency runs from the scheduled send time to delivery.
    """
    _run(nodes, topic, options, kind="queue")


@bench.command("latency")
@_bench_options(rate=1000)
def latency(nodes: tuple[str, ...], topic: str | None, **options: Any) -> None:
    """Measure end-to-end latency at a fixed publish rate.

    Latency runs from the scheduled send time to delivery.
    """
    _run(nodes, topic, options, kind="latency")


def _run(nodes: tuple[str, ...], topic: str | None, options: dict[str, Any], *, kind: str) -> None:
    form = "json" if options["as_json"] else options["output"]
    if kind == "latency" and not options["rate"]:
        raise click.UsageError("latency requires a --rate above 0")
    plan = _plan(topic, options)
    run(_Bench(nodes, plan, kind, form).run(keeps_topic=topic is not None), fast=True)


class _Bench:
    def __init__(self, nodes: tuple[str, ...], plan: Plan, kind: str, form: str) -> None:
        self._nodes = nodes
        self._plan = plan
        self._kind = kind
        self._form = form
        self._totals = Totals()
        self._elapsed_s = plan.duration_s

    async def run(self, *, keeps_topic: bool) -> int:
        """Run the benchmark and return its exit status.

        Creates the topic and deletes it afterwards, unless ``keeps_topic`` is set.
        """
        async with Client(self._nodes) as client:
            if not keeps_topic:
                await client.topics().put(self._plan.topic)
            try:
                if self._kind == "sub":
                    await self._read_stored(is_filled=keeps_topic)
                elif self._kind == "queue":
                    await self._consume_queue()
                else:
                    await self._publish(client)
            finally:
                if not keeps_topic:
                    await client.topics().delete(self._plan.topic)
        self._report()
        is_bad = self._totals.errors or self._totals.lost or self._totals.duplicates
        return exits.FAILED if is_bad else exits.OK

    async def _publish(self, client: Client) -> None:
        """Publish, and read concurrently unless only publishing is measured."""
        receiver: Receiver | None = None
        if self._kind != "pub":
            receiver = Receiver(client, self._plan, self._totals, "latest")
            await receiver.start()
        async with _run_in_background(receiver), self._progress_bar():
            await self._send_all(receiver)
            if receiver is not None:
                await receiver.settle(_SETTLE_S)

    async def _consume_queue(self) -> None:
        """Consume a subscription, during publishing if a rate is set and afterwards if not."""
        workers = Workers(self._nodes, self._plan, self._totals)
        await workers.start()
        try:
            if self._plan.rate:
                async with _run_in_background(workers), self._progress_bar():
                    await self._send_all(workers)
                    await workers.settle(_SETTLE_S)
                return
            await self._send_all(workers)
            start_ns = time.monotonic_ns()
            async with _run_in_background(workers), self._progress_bar():
                await workers.settle(_SETTLE_S)
                self._elapsed_s = (time.monotonic_ns() - start_ns) / 1e9
            self._totals.received_measured = self._totals.received
        finally:
            await workers.end()

    async def _send_all(self, receiver: DeliveryChecker | None) -> None:
        clients = [Client(self._nodes) for _ in range(self._plan.clients)]
        start_ns = time.monotonic_ns()
        if receiver is not None:
            receiver.start_ns = start_ns
        try:
            async with asyncio.TaskGroup() as group:
                for number, client in enumerate(clients):
                    sender = Sender(client, self._plan, number, self._totals)
                    group.create_task(sender.run(start_ns, track_loss=receiver is not None))
        finally:
            for client in clients:
                await client.close()

    async def _read_stored(self, *, is_filled: bool) -> None:
        """Read the topic from the start, repeatedly, until the duration has elapsed.

        Publishes the test messages first, unless the topic already has them (``is_filled``).
        """
        if not is_filled:
            await self._send_all(None)
        readers = [Client(self._nodes) for _ in range(self._plan.clients)]
        counts = [0] * len(readers)
        start_ns = time.monotonic_ns()
        end_ns = start_ns + int(self._plan.duration_s * 1e9)

        async def read(number: int, reader: Client) -> None:
            while time.monotonic_ns() < end_ns:
                found = 0
                async for page in reader.read(self._plan.topic, follow=False).pages():
                    found += len(page)
                    counts[number] += len(page)
                    if time.monotonic_ns() >= end_ns:
                        return
                if not found:
                    return

        try:
            async with self._progress_bar(), asyncio.TaskGroup() as group:
                for number, reader in enumerate(readers):
                    group.create_task(read(number, reader))
        finally:
            for reader in readers:
                await reader.close()
        self._elapsed_s = (time.monotonic_ns() - start_ns) / 1e9
        self._totals.received = self._totals.received_measured = sum(counts)

    @asynccontextmanager
    async def _progress_bar(self) -> AsyncIterator[None]:
        """Show a progress bar if stderr is a terminal."""
        if not sys.stderr.isatty():
            yield
            return
        task = asyncio.get_running_loop().create_task(
            self._draw_progress_bar(), name="progress bar"
        )
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def _draw_progress_bar(self) -> None:
        from rich.console import Console
        from rich.progress import Progress

        total_s = self._plan.duration_s + self._plan.warmup_s
        with Progress(console=Console(stderr=True), transient=True) as progress:
            bar = progress.add_task(self._kind, total=total_s)
            start_s = time.monotonic()
            while True:
                count = self._totals.acknowledged or self._totals.received
                done_s = min(time.monotonic() - start_s, total_s)
                progress.update(bar, completed=done_s, description=f"{self._kind} {count:,}")
                await asyncio.sleep(0.1)

    def _report(self) -> None:
        totals, plan = self._totals, self._plan
        is_read = self._kind == "sub" or (self._kind == "queue" and not plan.rate)
        count = totals.received_measured if is_read else totals.measured
        latencies = totals.acks if self._kind == "pub" else totals.end_to_end
        row: dict[str, object] = {
            "bench": self._kind,
            "messages_per_s": round(count / self._elapsed_s),
            "megabytes_per_s": round(
                count * max(plan.size, PAYLOAD_HEADER.size) / self._elapsed_s / 1e6, 2
            ),
            "messages": count,
            "seconds": round(self._elapsed_s, 3),
            "clients": plan.clients,
            "size": plan.size,
            "batch": plan.batch,
            "rate": plan.rate,
            "durability": plan.durability or "default",
            "latency_ms": None if is_read else latencies.milliseconds(),
            "errors": totals.errors,
            "duplicates": totals.duplicates,
            "lost": None if self._kind in {"pub", "sub"} else totals.lost,
        }
        if totals.first_error:
            row["first_error"] = totals.first_error
        out.record(row, self._form)


@asynccontextmanager
async def _run_in_background(receiver: Receiver | Workers | None) -> AsyncIterator[None]:
    """Run ``receiver`` in the background. If it fails, the enclosed block is cancelled."""
    if receiver is None:
        yield
        return
    async with asyncio.TaskGroup() as group:
        task = group.create_task(receiver.run())
        yield
        task.cancel()
