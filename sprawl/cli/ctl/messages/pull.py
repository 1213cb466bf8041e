"""``sprawlctl pull``: fetch messages from a subscription.

With ``--ack``, a message is acknowledged after it is printed, or nacked if it cannot be decrypted.
Without it, messages are released.
"""

import asyncio

import click

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.encryption import MessageDecoder, decrypt_options
from sprawl.cli.ctl.common.options import Duration, nodes_option, output_option
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.messages.sub import Printer
from sprawl.client import Client
from sprawl.client.bounds import RECONNECT_S_MAX
from sprawl.client.encryption import Encryption
from sprawl.errors import DecryptionFailed


@click.command()
@click.argument("subscription")
@nodes_option
@click.option(
    "--limit",
    "--count",
    type=click.IntRange(1),
    default=10,
    show_default=True,
    help="Maximum messages to fetch.",
)
@click.option(
    "--max-wait",
    "wait_s",
    type=Duration(),
    default=0.0,
    show_default="0",
    help="How long to wait for the first message.",
)
@click.option(
    "--ack",
    is_flag=True,
    help="Acknowledge the messages. By default they are released without counting an attempt.",
)
@decrypt_options
@output_option
def pull(
    subscription: str,
    nodes: tuple[str, ...],
    limit: int,
    wait_s: float,
    ack: bool,
    encryption: Encryption | None,
    output: str,
) -> None:
    """Fetch and print messages from SUBSCRIPTION."""

    async def work() -> int:
        printer = Printer(output)
        decoder = MessageDecoder(encryption, requires_key=ack)
        async with (
            Client(nodes) as client,
            client.subscription(subscription, outage_timeout_s=RECONNECT_S_MAX) as jobs,
        ):
            if encryption is not None:
                details = await client.subscriptions().get(subscription)
                encryption.check_consumer(details.config.ack)
            left, wait = limit, wait_s
            # Release only at the end, or the next fetch would return the same messages.
            leased = []
            try:
                while left and (messages := await jobs.fetch(left, wait)):
                    leased += messages
                    printed = []
                    for message in messages:
                        decoded = decoder.decode(message)
                        if not isinstance(decoded, DecryptionFailed):
                            printer.show(decoded)
                            printed.append(message)
                        elif ack:
                            await message.nack(reason=decoded.detail)
                    if ack:
                        await asyncio.gather(*(message.ack() for message in printed))
                        leased.clear()
                    left, wait = left - len(messages), 0
            finally:
                printer.end()
                for message in leased:
                    # Ignore failures: the message is redelivered when its lease expires.
                    released = message.nack(untried=True)
                    released.add_done_callback(asyncio.Future.exception)
        if not printer.count and decoder.status == exits.OK:
            out.print_hint(
                f"no messages are ready in {subscription}; wait with --max-wait 30s, or see "
                f"`sprawlctl subscription show {subscription}`"
            )
        return decoder.status

    run(work())
