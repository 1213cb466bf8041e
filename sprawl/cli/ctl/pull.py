"""``sprawlctl pull``: take messages of a subscription.

In: its name. Out: messages. Invariant: a message is acknowledged after it was written out, and only
with ``--ack``; else it is given back.
"""

import asyncio

import click

from sprawl.cli.ctl.options import Duration, nodes_option, output_option
from sprawl.cli.ctl.run import run
from sprawl.cli.ctl.sub import Printer
from sprawl.client import Client


@click.command()
@click.argument("subscription")
@nodes_option
@click.option("--limit", type=click.IntRange(1), default=10, show_default=True)
@click.option(
    "--max-wait",
    "wait_s",
    type=Duration(),
    default=0.0,
    show_default="0",
    help="For the first one.",
)
@click.option(
    "--ack",
    is_flag=True,
    help="They are done. Without it they are given again, as if nobody had seen them.",
)
@output_option
def pull(
    subscription: str, nodes: tuple[str, ...], limit: int, wait_s: float, ack: bool, output: str
) -> None:
    """Take messages of SUBSCRIPTION and print them."""

    async def work() -> int:
        printer = Printer(output)
        async with Client(nodes) as client, client.subscription(subscription) as jobs:
            left, wait = limit, wait_s
            # Kept until the end: what is given back would come again at once.
            given = []
            try:
                while left and (messages := await jobs.fetch(left, wait)):
                    given += messages
                    for message in messages:
                        printer.show(message)
                    if ack:
                        await asyncio.gather(*(message.ack() for message in messages))
                        given.clear()
                    left, wait = left - len(messages), 0
            finally:
                printer.end()
                for message in given:
                    # One that no node takes back comes again when its time is over: no error to tell.
                    said = message.nack(untried=True)
                    said.add_done_callback(asyncio.Future.exception)
        return 0

    run(work())
