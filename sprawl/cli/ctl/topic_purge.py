"""``sprawlctl topic purge``."""

import click

from sprawl.cli.ctl import output as out
from sprawl.cli.ctl.options import confirm, nodes_option, output_option, yes_options
from sprawl.cli.ctl.run import run_with
from sprawl.client import Client


@click.command()
@click.argument("name")
@yes_options
@nodes_option
@output_option
def purge(name: str, nodes: tuple[str, ...], output: str, yes: bool, dry_run: bool) -> None:
    """Remove all messages of a topic permanently.

    The topic keeps its settings, offsets and subscriptions.
    """

    async def work(client: Client) -> None:
        count = (await client.topics().get(name)).messages
        if dry_run:
            out.record({"topic": name, "would_purge_messages": count}, output)
            return
        if not yes and not confirm(f"Permanently remove {count} messages from {name}?"):
            raise click.Abort
        left = (await client.topics().purge(name)).messages
        out.record({"topic": name, "messages_before": count, "messages": left}, output)

    run_with(nodes, work)
