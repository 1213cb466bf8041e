"""Confirmation and deletion logic shared by the topic and subscription commands."""

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Protocol

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_all
from sprawl.cli.ctl.common.previews import (
    preview,
    print_previews,
    print_warnings,
)
from sprawl.client import Client
from sprawl.client.effects import Effect
from sprawl.client.urls import path_segment


class Resources[Details](Protocol):
    """The client API for either topics or subscriptions."""

    def get(self, name: str, /) -> Coroutine[Any, Any, Details]:
        """Return the resource's details. Raise NotFound if it does not exist."""

    def delete(self, name: str, /) -> Coroutine[Any, Any, list[Effect] | None]:
        """Delete the resource, and return the effects if the node reports them."""


async def delete_all[Details](
    client: Client,
    resources: Resources[Details],
    names: Sequence[str],
    output: str,
    *,
    noun: str,
    fate: str,
    messages: Callable[[Details], int],
    yes: bool,
    dry_run: bool,
) -> None:
    """Delete the named resources after confirmation, and print a row for each.

    ``fate`` is the verb that the prompt uses for their messages, and ``messages`` counts them.
    NotFound and click.Abort from the lookup and prompt are raised before anything is deleted.
    """
    counts = [messages(await resources.get(name)) for name in names]
    paths = (f"/v1/{noun}s/{path_segment(name, f'{noun} name')}" for name in names)
    finders = [partial(preview, client, "DELETE", path) for path in paths]
    if dry_run:
        pairs = zip(names, counts, strict=True)
        rows = ({noun: name, f"would_{fate}_messages": count} for name, count in pairs)
        print_previews(
            [(row, await find()) for row, find in zip(rows, finders, strict=True)], output
        )
        return
    question = f"Delete {', '.join(names)} and {fate} the messages?"
    changes = await confirm_all(question, finders, yes=yes, always_asks=True)
    for name, change in zip(names, changes, strict=True):
        effects = await change.apply(partial(resources.delete, name))
        if yes:
            print_warnings(effects or ())
    out.rows([{noun: name, "status": "deleted"} for name in names], output)
