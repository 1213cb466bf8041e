"""Show what a command would destroy or stop.

The node computes the effects. Without a terminal, the client prints those of the real response as
warnings.
"""

import logging
import sys
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, Literal

import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.responses import read
from sprawl.client import Client
from sprawl.client.effects import Effect

_WARNING_PREFIX: Final = "Sprawl warning: "


class _DryRun(msgspec.Struct):
    dry_run: Literal[True]
    """Required, because a response without effects would make the change look harmless."""


class Preview(list[Effect]):
    """The effects of a change. ``confirmation`` holds the change to them, if the node has one."""

    confirmation: str | None = None


class _Confirmable(msgspec.Struct):
    effects: list[Effect]
    confirmation: str | None = None


def read_preview(fields: object) -> Preview:
    """Return the preview in the response to a dry run, or in a ``preview_outdated`` error."""
    found = read(fields, _Confirmable)
    effects = Preview(found.effects)
    effects.confirmation = found.confirmation
    return effects


def unknown_effects(reason: str) -> list[Effect]:
    """Return the effects of a change that could not be previewed."""
    return [Effect("unknown", "cluster", f"the effects are unknown: {reason}")]


async def preview(client: Client, method: str, path: str, body: object = None) -> Preview:
    """Send a request as a dry run, and return its effects."""
    target = f"{path}{'&' if '?' in path else '?'}dry_run=true"
    # The public API has no PATCH, and discards the response to a DELETE.
    return await effects_of(client._caller.call_json(method, target, body, object))  # noqa: SLF001


async def effects_of(dry_run: Awaitable[object]) -> Preview:
    """Await a dry run and return its effects."""
    with _captured_warnings() as warnings:
        read(fields := msgspec.to_builtins(await dry_run), _DryRun)
    effects = read_preview(fields)
    texts = {one.text for one in effects}
    for warning in warnings:
        if warning not in texts and not warning.endswith(" more effects"):
            out.print_stderr(_WARNING_PREFIX + warning)
    return effects


@contextmanager
def _captured_warnings() -> Iterator[list[str]]:
    """Collect the client's warnings. It logs each only once, so the real request repeats none."""
    logger, warnings = logging.getLogger("sprawl.client.node_warnings"), list[str]()

    def capture(record: logging.LogRecord) -> bool:
        warnings.append(record.getMessage().removeprefix(_WARNING_PREFIX))
        return False

    logger.addFilter(capture)
    try:
        yield warnings
    finally:
        logger.removeFilter(capture)


def is_interactive() -> bool:
    """Return True if a user can see and answer a prompt.

    A script inherits the terminal as stdin, and would hang at a prompt that it has redirected.
    """
    return sys.stdin.isatty() and sys.stderr.isatty()


def print_warnings(effects: Sequence[Effect]) -> None:
    """Print effects to stderr."""
    for one in effects:
        out.print_stderr(_WARNING_PREFIX + one.text)


def print_preview(row: out.Row, effects: Sequence[Effect], output: str) -> None:
    """Print the result of ``--dry-run`` as a record."""
    out.record(_with_effects(row, effects, output), output)
    _print_texts(effects, output)


def print_previews(previews: Sequence[tuple[out.Row, Sequence[Effect]]], output: str) -> None:
    """Print the result of ``--dry-run`` as one row for each resource."""
    out.rows([_with_effects(row, effects, output) for row, effects in previews], output)
    _print_texts([one for _, effects in previews for one in effects], output)


def drop_preview_fields(row: dict[str, Any], output: str) -> None:
    """Remove the fields of a preview from a resource, except real effects in the JSON formats."""
    row.pop("dry_run", None)
    if output == "table" or not row.get("effects"):
        row.pop("effects", None)


def _with_effects(row: out.Row, effects: Sequence[Effect], output: str) -> out.Row:
    return row if output == "table" else {**row, "effects": msgspec.to_builtins(effects)}


def _print_texts(effects: Sequence[Effect], output: str) -> None:
    if output == "raw":
        print_warnings(effects)
    elif output == "table":
        out.line("\nEffects:" if effects else "\nEffects: none")
        for one in effects:
            out.line(f"  {escape_line(one.text)}")
