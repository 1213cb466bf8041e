"""``sprawlctl``, the command-line client and administration tool.

Results go to stdout; errors and progress go to stderr. Destructive commands require confirmation or
``--yes``. ``app`` builds the command tree, ``arguments`` normalizes legacy option syntax, and
``common`` has what the commands share. The other packages follow the sections of ``--help``.
"""

from sprawl.cli.ctl.app import main

__all__ = ["main"]
