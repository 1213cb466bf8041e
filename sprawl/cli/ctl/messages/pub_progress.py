"""Count the results of ``sprawlctl pub`` and report them on standard error."""

import os
import stat
import sys
import time
from typing import Final

import click

from sprawl.cli.ctl.common import output

_TERMINAL_INTERVAL_S: Final = 0.2
_LOG_INTERVAL_S: Final = 10.0


class Progress:
    """On a terminal, each progress line replaces the previous one."""

    def __init__(self, topic: str, *, is_dry_run: bool) -> None:
        self.published_count = 0
        self.duplicates_count = 0
        self.skipped_count = 0
        self.omitted_count = 0
        self._topic = topic
        self._verb = "would publish" if is_dry_run else "published"
        self._is_terminal = sys.stderr.isatty()
        self._next_update_s = time.monotonic() + (0 if self._is_terminal else _LOG_INTERVAL_S)
        self._line_width = 0

    def summarize(self) -> str:
        """Describe the results so far."""
        plural = "" if self.published_count == 1 else "s"
        text = f"{self._verb} {self.published_count:,} message{plural} to {self._topic}"
        if self.duplicates_count:
            text += f", deduplicated {self.duplicates_count:,}"
        if self.skipped_count:
            text += f", skipped {self.skipped_count:,}"
        if self.omitted_count:
            text += f", {self.omitted_count:,} already imported"
        return text

    def update(self, descriptor: int) -> None:
        """Print the progress if it is due, with a percentage if the input is a file."""
        if (now_s := time.monotonic()) < self._next_update_s:
            return
        text = f"{self._verb} {self.published_count:,}"
        status = os.fstat(descriptor)
        if stat.S_ISREG(status.st_mode) and status.st_size:
            text += f" ({100 * os.lseek(descriptor, 0, os.SEEK_CUR) // status.st_size}%)"
        if self._is_terminal:
            click.echo(f"\r{text:<{self._line_width}}", err=True, nl=False)
            self._line_width = len(text)
            self._next_update_s = now_s + _TERMINAL_INTERVAL_S
        else:
            output.print_stderr(text)
            self._next_update_s = now_s + _LOG_INTERVAL_S

    def print_line(self, text: str) -> None:
        """Erase the progress line and print a permanent one."""
        if self._line_width:
            click.echo(f"\r{' ' * self._line_width}\r", err=True, nl=False)
            self._line_width = 0
        output.print_stderr(text)
