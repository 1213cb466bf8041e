"""``sprawlctl help``: print the help of a command."""

import click

from sprawl.cli.ctl.command_lookup import resolve


@click.command("help")
@click.argument("path", nargs=-1)
@click.pass_context
def help_(ctx: click.Context, path: tuple[str, ...]) -> None:
    """Show help for a command."""
    click.echo(resolve(ctx.find_root().command, path).get_help())
