"""Ask before a command destroys or stops something, and apply no more than the user has seen."""

import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import confirm
from sprawl.cli.ctl.common.previews import (
    Preview,
    is_interactive,
    print_warnings,
    read_preview,
    unknown_effects,
)
from sprawl.client.caller import CONFIRMATION
from sprawl.client.effects import Effect
from sprawl.errors import SprawlError

FindEffects = Callable[[], Awaitable[Preview]]

_UNCHECKED: Final = Effect(
    "unknown",
    "node",
    "the node runs release 0.7.0 and cannot stop these effects from growing before you confirm",
)
_MAY_BE_APPLIED: Final = (
    "the change may have been applied: its response was lost, and the retry found that the preview "
    "is outdated; check the current state before you confirm again"
)


@dataclass(slots=True)
class ConfirmedChange:
    """A change that may be applied. ``seen`` is its preview, or None if it is not held to one."""

    find_effects: FindEffects
    seen: Preview | None = None

    async def apply[T](self, send: Callable[[], Awaitable[T]]) -> T:
        """Call ``send``, which makes the change. If that has outgrown its preview, ask again.

        Raises click.Abort if the user declines.
        """
        while True:
            if self.seen is not None and self.seen.confirmation is None:
                await self._repeat_preview(self.seen)
            confirmation = None if self.seen is None else self.seen.confirmation
            try:
                with CONFIRMATION.set(confirmation):
                    return await send()
            except SprawlError as error:
                if error.code == "preview_outdated":
                    self.seen = read_preview(error.members)
                    _ask_again(_MAY_BE_APPLIED if error.may_be_done else error.detail, self.seen)
                elif self.seen is not None and is_unknown_parameter(error, "confirm"):
                    # During a rolling upgrade, the leader has changed to an older node.
                    self.seen.confirmation = None
                else:
                    raise

    async def _repeat_preview(self, seen: Preview) -> None:
        """Compare the effects here, because a node of 0.7.0 does not."""
        self.seen = current = await self.find_effects()
        if not {one.text for one in current} <= {one.text for one in seen}:
            if current.confirmation is None:
                self.seen = None
                current.append(_UNCHECKED)
            _ask_again("the effects have changed since the preview", current)


async def confirm_effects(
    question: str,
    find_effects: FindEffects,
    *,
    yes: bool,
    always_asks: bool = False,
    asks_if_redirected: bool = False,
) -> ConfirmedChange:
    """Print the effects and ask, if there are any and this is a terminal. Raise click.Abort on no.

    With ``always_asks``, it also asks without effects, and a script needs ``--yes``. With
    ``asks_if_redirected``, a terminal on stdin is enough.
    """
    if asks_if_redirected and sys.stdin.isatty() and not yes:
        return (await _ask(question, [find_effects], always_asks=always_asks))[0]
    return (await confirm_all(question, [find_effects], yes=yes, always_asks=always_asks))[0]


async def confirm_all(
    question: str, changes: Sequence[FindEffects], *, yes: bool, always_asks: bool = False
) -> list[ConfirmedChange]:
    """Like ``confirm_effects``, with one question for several changes."""
    if yes or not (always_asks or is_interactive()):
        return [ConfirmedChange(one) for one in changes]
    return await _ask(question, changes, always_asks=always_asks)


def is_unknown_parameter(error: SprawlError, name: str) -> bool:
    """Return whether a node has rejected a request because it lacks a query parameter."""
    return error.code == "invalid_parameter" and f"unknown parameter {name!r}" in error.detail


async def _ask(
    question: str, changes: Sequence[FindEffects], *, always_asks: bool
) -> list[ConfirmedChange]:
    confirmed, effects = [ConfirmedChange(one) for one in changes], list[Effect]()
    for change in confirmed:
        try:
            change.seen = await change.find_effects()
            effects += change.seen
        except SprawlError as error:
            if not error.retryable:
                raise
            effects += unknown_effects(error.detail)
    print_warnings(effects)
    if (effects or always_asks) and not confirm(question):
        raise click.Abort
    return confirmed


def _ask_again(reason: str, effects: Sequence[Effect]) -> None:
    out.print_stderr(f"sprawlctl: {reason}")
    print_warnings(effects)
    if not confirm("Apply the change anyway?"):
        raise click.Abort
