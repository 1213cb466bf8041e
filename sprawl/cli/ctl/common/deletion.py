"""Confirmation and deletion logic shared by the topic and subscription commands."""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import confirm

_Details_co = TypeVar("_Details_co", covariant=True)
_Details = TypeVar("_Details")


class Resources(Protocol[_Details_co]):
    """The client API for either topics or subscriptions."""

    def get(self, name: str, /) -> Coroutine[Any, Any, _Details_co]:
        """Return the resource's details. Raise NotFound if it does not exist."""

    def delete(self, name: str, /) -> Coroutine[Any, Any, None]:
        """Delete the resource."""


async def delete_all(
    resources: Resources[_Details],
    names: Sequence[str],
    output: str,
    *,
    noun: str,
    fate: str,
    messages: Callable[[_Details], int],
    yes: bool,
    dry_run: bool,
) -> None:
    """Delete the named resources after confirmation, and print a row for each.

    ``fate`` is the verb that the prompt uses for their messages, and ``messages`` counts them.
    NotFound and click.Abort from the lookup and prompt are raised before anything is deleted.
    """
    counts = [messages(await resources.get(name)) for name in names]
    if dry_run:
        rows = zip(names, counts, strict=True)
        out.rows([{noun: name, f"would_{fate}_messages": count} for name, count in rows], output)
        return
    if not yes and not confirm(f"Delete {', '.join(names)} and {fate} {sum(counts)} messages?"):
        raise click.Abort
    for name in names:
        await resources.delete(name)
    out.rows([{noun: name, "status": "deleted"} for name in names], output)
